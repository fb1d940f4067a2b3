import { html } from "../core/lit.js";
import { route, setQuery } from "../core/router.js";

const RANGES = ["15m", "1h", "6h", "24h", "7d"];
const DEFAULT_RANGE = "1h";

/**
 * A row of buttons of which one is selected.
 * @param {object} options
 * @param {string} options.label
 * @param {{value: string, label: string}[]} options.options
 * @param {string} options.value
 * @param {(value: string) => void} options.onChange
 */
export function segmented({ label, options, value, onChange }) {
  const buttons = options.map(
    (option) => html`<button
      type="button"
      aria-pressed=${option.value === value}
      @click=${() => onChange(option.value)}
    >${option.label}</button>`,
  );
  return html`<div class="segmented" role="group" aria-label=${label}>${buttons}</div>`;
}

/**
 * Returns the time range in a URL's query, or the default if the picker has no such range.
 * @param {Record<string, string>} query
 */
export function selectedRange({ range }) {
  return RANGES.includes(range) ? range : DEFAULT_RANGE;
}

/** Chooses the time range of charts, which is stored in the `range` query parameter. */
export function rangePicker() {
  return segmented({
    label: "Time range",
    options: RANGES.map((range) => ({ value: range, label: range })),
    value: selectedRange(route.query),
    onChange: (range) => setQuery({ range }),
  });
}
