import { html } from "../core/lit.js";
import { ICONS } from "../vendor/bootstrap-icons/icons.js";

/** @typedef {keyof typeof ICONS} IconName To add one, see infra/dashboard/vendor.js. */

/**
 * A decorative icon in the color and size of the surrounding text.
 * @param {IconName} name
 */
export function icon(name) {
  return html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true">${ICONS[name]}</svg>`;
}
