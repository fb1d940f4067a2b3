// A modal form or confirmation, with the equivalent CLI command.
import { ApiError, Declined, errorMessage } from "../core/api.js";
import { html, nothing, render } from "../core/lit.js";
import { refresh, routerEvents } from "../core/router.js";
import { button, iconButton } from "./button.js";
import { cli } from "./copy.js";
import { checkFields, formValues, showFieldError } from "./field.js";
import { notice } from "./status.js";
import { toast } from "./toast.js";

/** @typedef {Record<string, any>} Values The form's values by field name. */

/**
 * @typedef {object} DialogOptions
 * @property {string} title
 * @property {object | string | ((values: Values) => unknown)} [body]
 *   A function is called again after each input and each load.
 * @property {string} [submitLabel]
 * @property {boolean} [danger]
 * @property {boolean} [wide]
 * @property {string | ((values: Values) => string)} [command]
 * @property {(values: Values) => unknown} [onSubmit] Throws to show an error, returns a template
 *   to show it as the result, or returns false to stay open. Otherwise the dialog closes. A result
 *   can be a secret, so it appears even if the dialog was closed, and only its buttons dismiss it.
 * @property {string} [success] A toast to show after submitting.
 * @property {() => unknown} [onReload] Fetches the latest version after a concurrent edit, so that
 *   the user can submit again. By default, reloading closes the dialog.
 * @property {(values: Values) => void} [onInput]
 * @property {() => void} [onClose]
 */

/** @type {Set<Dialog>} From the bottom to the top. */
const openDialogs = new Set();

class Dialog {
  #options;
  #element = document.createElement("dialog");
  /** @type {Values} */
  #values = {};
  /** @type {unknown} */
  #error = null;
  /** @type {unknown} */
  #result = null;
  #isSubmitting = false;

  /** @param {DialogOptions} options */
  constructor(options) {
    this.#options = options;
    this.#element.className = options.wide ? "dialog dialog-wide" : "dialog";
    this.#element.setAttribute("aria-label", options.title);
    // The event is delayed, so a result may have reopened the dialog since.
    this.#element.addEventListener("close", () => this.#element.open || this.close());
    this.#element.addEventListener("keydown", (event) => {
      if (event.key === "Escape" && this.hasResult) event.preventDefault();
    });
    // The command depends on the values, which can be read only after the fields exist.
    render(this.#template(undefined), this.#element);
    this.#readValues();
    this.#show();
  }

  get hasResult() {
    return this.#result !== null;
  }

  get command() {
    const { command } = this.#options;
    return typeof command === "function" ? command(this.#values) : command;
  }

  #show() {
    if (!this.#element.isConnected) document.body.append(this.#element);
    if (!this.#element.open) this.#element.showModal();
    openDialogs.add(this);
    this.#focusFirstControl();
  }

  get #form() {
    return /** @type {HTMLFormElement} */ (this.#element.querySelector("form"));
  }

  close() {
    if (!this.#element.isConnected) return;
    this.#element.close();
    this.#element.remove();
    openDialogs.delete(this);
    this.#options.onClose?.();
  }

  draw() {
    render(this.#template(this.command), this.#element);
  }

  /** Focuses the first field, or else Cancel, so that Enter never confirms by accident. */
  #focusFirstControl() {
    const control = this.#element.querySelector("input, select, textarea, .dialog-footer button");
    if (control instanceof HTMLElement) control.focus({ preventScroll: true });
  }

  #readValues() {
    this.#values = formValues(this.#form);
    this.draw();
  }

  #onInput() {
    this.#readValues();
    this.#options.onInput?.(this.#values);
  }

  /** @param {Event} event */
  async #submit(event) {
    event.preventDefault();
    if (this.#isSubmitting || !this.#options.onSubmit) return;
    this.#isSubmitting = true;
    this.#error = null;
    this.#readValues();
    try {
      // The user can cancel while names are being checked.
      if ((await checkFields(this.#form)) && this.#element.open) {
        this.#readValues();
        this.#finish(await this.#options.onSubmit(this.#values));
      }
    } catch (error) {
      if (!this.#element.isConnected) toast(errorMessage(error), "critical");
      else if (!showFieldError(this.#form, error)) this.#error = error;
    }
    this.#isSubmitting = false;
    this.draw();
    // The error is below the fields, which can be out of sight in a long form.
    if (this.#error) this.#element.scrollTop = this.#element.scrollHeight;
  }

  /** @param {unknown} outcome What `onSubmit` returned. */
  #finish(outcome) {
    if (outcome === false) return;
    refresh();
    if (this.#options.success) toast(this.#options.success);
    if (typeof outcome === "object" && outcome !== null && "_$litType$" in outcome) {
      this.#result = outcome;
      this.draw();
      this.#show();
    } else {
      this.close();
    }
  }

  async #reload() {
    if (this.#options.onReload) await this.#options.onReload();
    else this.close();
    this.#error = null;
    this.draw();
    // Drawing puts the reloaded values into the fields.
    this.#readValues();
    refresh();
  }

  #errorNotice() {
    const error = this.#error;
    if (!error || error instanceof Declined) return nothing;
    if (!(error instanceof ApiError) || error.status !== 412) {
      return notice("critical", errorMessage(error));
    }
    return notice(
      "critical",
      html`<p>Someone else changed this in the meantime, so nothing was saved.</p>
        ${button({ label: "Reload", small: true, onClick: () => this.#reload() })}`,
    );
  }

  /** @param {string | undefined} commandText */
  #body(commandText) {
    const { body } = this.#options;
    const content = typeof body === "function" ? body(this.#values) : body;
    return html`
      ${typeof content === "string" ? html`<p>${content}</p>` : content}
      ${this.#errorNotice()}
      ${commandText ? html`<div><div class="cli-label">CLI equivalent</div>${cli(commandText)}</div>` : nothing}
    `;
  }

  #buttons() {
    const { onSubmit, submitLabel = "Save", danger } = this.#options;
    const onClick = () => this.close();
    if (this.#result) return button({ label: "Done", kind: "primary", onClick });
    if (!onSubmit) return button({ label: "Close", onClick });
    return html`
      ${button({ label: "Cancel", onClick })}
      <button type="submit" class="btn ${danger ? "btn-danger" : "btn-primary"}"
        aria-busy=${this.#isSubmitting ? "true" : nothing}>${submitLabel}</button>
    `;
  }

  /** @param {string | undefined} commandText */
  #template(commandText) {
    return html`<form
      novalidate
      @submit=${(/** @type {Event} */ event) => this.#submit(event)}
      @input=${() => this.#onInput()}
    >
      <div class="dialog-heading">
        <h2>${this.#options.title}</h2>
        ${iconButton({ label: "Dismiss", icon: "x-lg", onClick: () => this.close() })}
      </div>
      <div class="dialog-body stack">${this.#result ?? this.#body(commandText)}</div>
      <div class="dialog-footer">${this.#buttons()}</div>
    </form>`;
  }
}

/** Closes the open dialogs, except for a result that the user has not dismissed. */
export function closeDialog() {
  for (const item of openDialogs) if (!item.hasResult) item.close();
}

/** Returns the CLI equivalent of the topmost dialog. */
export function currentCommand() {
  return [...openDialogs].at(-1)?.command;
}

/**
 * Opens a dialog above any that is open.
 * @param {DialogOptions} options
 * @returns {{close(): void, draw(): void}}
 */
export function stackDialog(options) {
  return new Dialog(options);
}

/**
 * Opens a dialog in place of any that is open.
 * @param {DialogOptions} options
 */
export function dialog(options) {
  closeDialog();
  return stackDialog(options);
}

routerEvents.addEventListener("redraw", () => {
  for (const item of openDialogs) item.draw();
});
