// Form fields. They keep what the user has typed when the view is drawn again.
import { ApiError, errorMessage } from "../core/api.js";
import { html, nothing } from "../core/lit.js";

/**
 * @typedef {object} FieldOptions
 * @property {string} name Also selects the API errors that appear at this field.
 * @property {string} label
 * @property {string} [type] An input type, or "textarea". Fields with `options` are selects.
 * @property {string | number | boolean | null} [value]
 * @property {unknown} [help]
 * @property {(string | {value: string, label: string})[]} [options]
 * @property {string} [placeholder]
 * @property {boolean} [required]
 * @property {number} [min]
 * @property {number} [max]
 * @property {number} [step]
 * @property {number} [rows]
 * @property {(value: any) => void} [onInput]
 */

/** @param {HTMLInputElement} input */
function inputValue(input) {
  return input.type === "checkbox" ? input.checked : input.value;
}

/**
 * Returns a form's values by name: booleans for checkboxes, and strings otherwise.
 * @param {HTMLFormElement} form
 * @returns {Record<string, any>}
 */
export function formValues(form) {
  const inputs = /** @type {HTMLInputElement[]} */ ([...form.querySelectorAll("[name]")]);
  const chosen = inputs.filter((input) => input.type !== "radio" || input.checked);
  return Object.fromEntries(chosen.map((input) => [input.name, inputValue(input)]));
}

/**
 * @param {Element} input
 * @param {string} message Empty to clear the error.
 */
function setError(input, message) {
  const output = input.closest(".field")?.querySelector(".field-error");
  if (output) output.textContent = message;
  input.setAttribute("aria-invalid", String(Boolean(message)));
}

/**
 * Shows an API error at the field that it refers to. Returns false if the form has no such field.
 * @param {HTMLFormElement} form
 * @param {unknown} error
 */
export function showFieldError(form, error) {
  if (!(error instanceof ApiError)) return false;
  const [name, child] = error.pointer?.split("/").slice(1) ?? [error.details.parameter];
  const input = [`${name}.${child}`, name]
    .map((candidate) => form.querySelector(`.field [name="${CSS.escape(candidate)}"]`))
    .find(Boolean);
  if (!(input instanceof HTMLElement)) return false;
  setError(input, errorMessage(error).replace(`${error.pointer}: `, ""));
  input.closest("details")?.setAttribute("open", "");
  input.focus();
  return true;
}

/**
 * @param {string} id
 * @param {FieldOptions} options
 */
function control(id, { name, type = "text", value, options, placeholder, required, ...rest }) {
  const notes = `${id}-notes`;
  if (options) {
    const choices = options
      .map((option) => (typeof option === "string" ? { value: option, label: option } : option))
      .map(
        (option) =>
          html`<option value=${option.value} ?selected=${option.value === value}>${option.label}</option>`,
      );
    return html`<select class="form-select" id=${id} name=${name} aria-describedby=${notes}
      ?required=${required}>${choices}</select>`;
  }
  if (type === "checkbox") {
    return html`<input type="checkbox" id=${id} name=${name} aria-describedby=${notes}
      .checked=${Boolean(value)} ?required=${required}>`;
  }
  if (type === "textarea") {
    return html`<textarea class="form-control font-monospace" id=${id} name=${name}
      aria-describedby=${notes} rows=${rest.rows ?? 6} spellcheck="false"
      placeholder=${placeholder ?? nothing} ?required=${required} .value=${value ?? ""}></textarea>`;
  }
  return html`<input class="form-control" id=${id} name=${name} type=${type}
    aria-describedby=${notes} autocomplete="off" autocapitalize="off" spellcheck="false"
    min=${rest.min ?? nothing} max=${rest.max ?? nothing} step=${rest.step ?? nothing}
    placeholder=${placeholder ?? nothing}
    ?required=${required} .value=${value ?? ""}>`;
}

/** @param {FieldOptions} options */
export function field(options) {
  const id = `field-${options.name}`;
  /** @param {Event} event */
  const onInput = (event) => {
    const input = /** @type {HTMLInputElement} */ (event.target);
    setError(input, "");
    options.onInput?.(inputValue(input));
  };
  return html`<div class="field field-${options.type ?? "text"}" @input=${onInput}>
    <label for=${id}>${options.label}</label>
    ${control(id, options)}
    <div class="field-notes" id="${id}-notes">
      <div class="field-error" role="alert"></div>
      ${options.help ? html`<div class="form-text">${options.help}</div>` : nothing}
    </div>
  </div>`;
}
