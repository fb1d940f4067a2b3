// Form fields. They keep what the user has typed when the view is drawn again.
import { ApiError } from "../core/api.js";
import { html, nothing, ref, render } from "../core/lit.js";

/**
 * @typedef {object} FieldOptions
 * @property {string} name Also selects the API errors that appear at this field.
 * @property {string} [apiName] Selects those errors instead, if the API uses another name.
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
 * @property {(text: string) => Promise<string[]>} [suggest] Returns completions for the text.
 * @property {Check} [check] Runs before the form is submitted.
 */

/** @typedef {(input: HTMLInputElement) => Promise<unknown>} Check Returns an error, or "". */

/** @type {WeakMap<Element, Check>} By the element around the field. */
const checks = new WeakMap();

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
 * @param {unknown} message Text or a template. Empty to clear the error.
 */
function setError(input, message) {
  const output = input.closest(".field")?.querySelector(".field-error");
  if (output instanceof HTMLElement) render(message || nothing, output);
  input.setAttribute("aria-invalid", String(Boolean(message)));
  if (message) input.closest("details")?.setAttribute("open", "");
}

/**
 * Returns what is wrong with a field, or "".
 * @param {HTMLInputElement} input
 */
async function errorOf(input) {
  const isBlank = input.type !== "password" && !input.value.trim() && !input.validity.badInput;
  if (input.required && isBlank) return "This field is required.";
  if (input.validity.rangeUnderflow) return `Enter ${input.min} or more.`;
  if (input.validity.rangeOverflow) return `Enter ${input.max} or less.`;
  const check = checks.get(/** @type {Element} */ (input.closest(".field")));
  return input.validationMessage || ((await check?.(input)) ?? "");
}

/**
 * Shows each field's error, and returns whether there are none. The form needs `novalidate`,
 * because the browser's own validation says nothing about a field in a collapsed section.
 * @param {HTMLFormElement} form
 */
export async function checkFields(form) {
  const inputs = /** @type {HTMLInputElement[]} */ ([...form.querySelectorAll(".field [name]")]);
  const errors = await Promise.all(inputs.map(errorOf));
  for (const [index, input] of inputs.entries()) setError(input, errors[index]);
  const invalid = inputs.find((_, index) => errors[index]);
  invalid?.focus();
  return !invalid;
}

/**
 * Returns an error to throw from a form, which then appears at the field with this name.
 * @param {string} name
 * @param {string} message
 */
export function fieldError(name, message) {
  return new ApiError(400, { reason: "bad_parameter", message, parameter: name });
}

/**
 * Shows an API error at the field that it refers to. Returns false if the form has no such field.
 * @param {HTMLFormElement} form
 * @param {unknown} error
 */
export function showFieldError(form, error) {
  if (!(error instanceof ApiError)) return false;
  const location = error.pointer || error.details.parameter || "";
  const names = location.split("/").filter(Boolean);
  const input = [names.slice(0, 2).join("."), ...names]
    .map((name) => form.querySelector(`.field[data-api-name="${CSS.escape(name)}"] [name]`))
    .find(Boolean);
  if (!(input instanceof HTMLElement)) return false;
  const message = error.message.replace(`${location}: `, "");
  // A message that starts with a name, such as "co.uk is ...", must keep its spelling.
  const isSentence = /^(must|is|input|string|list|enter|a|the|there) /.test(message);
  setError(input, isSentence ? message[0].toUpperCase() + message.slice(1) : message);
  input.focus();
  return true;
}

/**
 * @param {HTMLInputElement} input
 * @param {NonNullable<FieldOptions["suggest"]>} suggest
 */
async function showSuggestions(input, suggest) {
  const text = input.value;
  const values = await suggest(text);
  // Responses can arrive out of order.
  if (input.value !== text) return;
  input.list?.replaceChildren(...values.map((value) => new Option("", value)));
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
    placeholder=${placeholder ?? nothing} list=${rest.suggest ? `${id}-list` : nothing}
    ?required=${required} .value=${value ?? ""}>
    ${rest.suggest ? html`<datalist id="${id}-list"></datalist>` : nothing}`;
}

/** @param {FieldOptions} options */
export function field(options) {
  const id = `field-${options.name}`;
  const { name, apiName = name, type = "text", suggest, check } = options;
  /** @param {Event} event */
  const updateSuggestions = ({ target }) => {
    if (suggest && target instanceof HTMLInputElement) showSuggestions(target, suggest);
  };
  /** @param {Event} event */
  const onInput = (event) => {
    const input = /** @type {HTMLInputElement} */ (event.target);
    setError(input, "");
    updateSuggestions(event);
    options.onInput?.(inputValue(input));
  };
  /** @param {Element | undefined} element */
  const register = (element) => element && check && checks.set(element, check);
  return html`<div class="field field-${type}" data-api-name=${apiName} ${ref(register)}
    @input=${onInput} @focusin=${updateSuggestions}>
    <label for=${id}>${options.label}</label>
    ${control(id, options)}
    <div class="field-notes" id="${id}-notes">
      <div class="field-error" role="alert"></div>
      ${options.help ? html`<div class="form-text">${options.help}</div>` : nothing}
    </div>
  </div>`;
}
