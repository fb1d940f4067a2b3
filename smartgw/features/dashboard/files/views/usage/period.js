// The days that a usage report covers: the last few, a calendar month, or any range in the URL.
import { now } from "../../core/format.js";
import { setQuery } from "../../core/router.js";
import { field, html, keyed, segmented } from "../../ui/index.js";

const DAY_MS = 86_400_000;
const LENGTHS = ["7", "30", "90"];
/** With the current one, the months for which all usage is still kept. */
const MONTHS = 13;

/**
 * @typedef {object} Period
 * @property {string} from As YYYY-MM-DD, in UTC.
 * @property {string} to
 * @property {string} length The number of days if the period follows today, or else "".
 */

/** @param {number} time */
const dayOf = (time) => new Date(time).toISOString().slice(0, 10);

/**
 * Returns the period in the URL. The API checks a range.
 * @param {Record<string, string>} query
 * @returns {Period}
 */
export function periodOf({ from, to, days }) {
  if (from) return { from, to: to || dayOf(now()), length: "" };
  const length = LENGTHS.includes(days) ? days : LENGTHS[0];
  const last = Date.parse(to) || now();
  const first = last - (Number(length) - 1) * DAY_MS;
  return { from: dayOf(first), to: to || dayOf(last), length: to ? "" : length };
}

/**
 * Returns every day of a valid period, oldest first.
 * @param {Period} period
 */
export function daysOf({ from, to }) {
  const first = Date.parse(from);
  const length = (Date.parse(to) - first) / DAY_MS + 1;
  return Array.from({ length }, (_, index) => dayOf(first + index * DAY_MS));
}

/** Returns the options for whole months, newest first. */
function months() {
  const today = new Date(now());
  /** @type {(ago: number, day: number) => number} */
  const at = (ago, day) => Date.UTC(today.getUTCFullYear(), today.getUTCMonth() - ago, day);
  return Array.from({ length: MONTHS }, (_, ago) => ({
    value: `${dayOf(at(ago, 1))} ${dayOf(at(ago - 1, 0))}`,
    label: new Date(at(ago, 1)).toLocaleDateString("en", {
      month: "long",
      year: "numeric",
      timeZone: "UTC",
    }),
  }));
}

/** @param {Period} period */
export function periodPicker({ from, to, length }) {
  const value = length ? "" : `${from} ${to}`;
  const options = [{ value: "", label: "Last days" }, ...months()];
  if (!options.some((option) => option.value === value))
    options.push({ value, label: `${from} to ${to}` });
  /** @param {string} range */
  const onInput = (range) => {
    const [first, last = ""] = range.split(" ");
    setQuery({ from: first, to: last, offset: "" });
  };
  // A select that the user has changed ignores its options' attributes, so it is replaced.
  const month = keyed(length, field({ name: "month", label: "Month", options, value, onInput }));
  return html`
    <div class="filter">${month}</div>
    ${segmented({
      label: "Period",
      options: LENGTHS.map((days) => ({ value: days, label: `${days} days` })),
      value: length,
      onChange: (days) => setQuery({ days, from: "", to: "", offset: "" }),
    })}
  `;
}
