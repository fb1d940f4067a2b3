import { Declined, errorMessage } from "../core/api.js";
import { html, nothing } from "../core/lit.js";
import { can } from "../core/session.js";
import { icon } from "./icon.js";
import { toast } from "./toast.js";

/** @type {Record<string, string>} */
const KINDS = { primary: "btn-primary", danger: "btn-default btn-destructive", plain: "btn-plain" };

/**
 * @typedef {object} ButtonOptions
 * @property {string} label
 * @property {(event: Event) => unknown} [onClick] If it throws, the error appears in a toast.
 * @property {string} [href] Makes the button a link.
 * @property {import("./icon.js").IconName} [icon]
 * @property {string} [right] The permission without which the button is not shown.
 * @property {string} [kind] "primary", "danger" or "plain".
 * @property {boolean} [small]
 * @property {boolean} [disabled] Only where the reason is visible next to the button.
 * @property {string | false} [unavailable] Why the action is impossible now. A click shows it.
 * @property {string} [ariaLabel] Distinguishes buttons with the same label. Must contain the label.
 */

/**
 * Runs a click handler, and ignores further clicks until it has finished.
 * @param {Event} event
 * @param {ButtonOptions["onClick"]} onClick
 */
async function runAction(event, onClick) {
  const element = /** @type {HTMLElement} */ (event.currentTarget);
  if (element.hasAttribute("aria-busy")) return;
  element.setAttribute("aria-busy", "true");
  try {
    await onClick?.(event);
  } catch (error) {
    if (!(error instanceof Declined)) toast(errorMessage(error), "critical");
  } finally {
    element.removeAttribute("aria-busy");
  }
}

/** @param {ButtonOptions} options */
export function button(options) {
  const { label, href, right, kind = "", small, disabled, unavailable, ariaLabel } = options;
  // A disabled button gets neither focus nor taps, so only a mouse could reveal the reason.
  const onClick = unavailable ? () => toast(unavailable, "info") : options.onClick;
  if (right && !can(right)) return nothing;
  const classes = `btn ${KINDS[kind] ?? "btn-default"} ${small ? "btn-sm" : ""}`;
  const content = html`${options.icon ? icon(options.icon) : nothing}${label}`;
  if (href) {
    return html`<a class=${classes} href=${href} aria-label=${ariaLabel ?? nothing}>${content}</a>`;
  }
  return html`<button
    type="button"
    class=${classes}
    aria-label=${ariaLabel ?? nothing}
    ?disabled=${disabled}
    aria-disabled=${unavailable ? "true" : nothing}
    title=${unavailable || nothing}
    @click=${(/** @type {Event} */ event) => runAction(event, onClick)}
  >${content}</button>`;
}

/**
 * A button that shows only an icon.
 * @param {{label: string, icon: import("./icon.js").IconName, onClick: ButtonOptions["onClick"]}} options
 */
export function iconButton(options) {
  return html`<button
    type="button"
    class="icon-button"
    title=${options.label}
    aria-label=${options.label}
    @click=${(/** @type {Event} */ event) => runAction(event, options.onClick)}
  >${icon(options.icon)}</button>`;
}
