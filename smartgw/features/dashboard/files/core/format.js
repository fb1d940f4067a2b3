// Formats numbers and times. Missing values appear as a dash.
const MISSING = "–";
const MAX_CLOCK_SKEW_MS = 5000;
const DAY_SECONDS = 86_400;
const UNITS = [
  { name: "h", seconds: 3600 },
  { name: "min", seconds: 60 },
];

/** @typedef {number | null | undefined} MaybeNumber */
/** @typedef {string | number | null | undefined} MaybeTime RFC 3339 text or Unix seconds. */

let clockOffset = 0;

/**
 * Adopts the gateway's clock if the browser's clock is wrong.
 * @param {string | null} dateHeader
 */
export function syncClock(dateHeader) {
  const offset = Date.parse(dateHeader ?? "") - Date.now();
  if (!Number.isNaN(offset)) clockOffset = Math.abs(offset) > MAX_CLOCK_SKEW_MS ? offset : 0;
}

/** Returns the gateway's time in Unix milliseconds. */
export function now() {
  return Date.now() + clockOffset;
}

/**
 * Rounds to fewer decimals as the value grows.
 * @param {number} value
 */
function rounded(value) {
  if (value > 0 && value < 0.01) return "<0.01";
  const decimals = value < 1 ? 2 : 1;
  return value.toLocaleString("en", { maximumFractionDigits: value < 100 ? decimals : 0 });
}

/** @param {MaybeNumber} value */
export function count(value) {
  return typeof value === "number" ? value.toLocaleString("en") : MISSING;
}

/** @param {MaybeNumber} perSecond */
export function rate(perSecond) {
  return typeof perSecond === "number" ? `${rounded(perSecond)}/s` : MISSING;
}

/** @param {MaybeNumber} ratio From 0 to 1. */
export function percent(ratio) {
  return typeof ratio === "number" ? `${rounded(100 * ratio)}%` : MISSING;
}

/** @param {MaybeNumber} milliseconds */
export function millis(milliseconds) {
  if (typeof milliseconds !== "number") return MISSING;
  return milliseconds < 1000 ? `${rounded(milliseconds)} ms` : `${rounded(milliseconds / 1000)} s`;
}

/**
 * @param {number} value
 * @param {string} noun In the singular.
 */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {MaybeNumber} seconds */
export function duration(seconds) {
  if (typeof seconds !== "number") return MISSING;
  if (seconds >= DAY_SECONDS) return plural(Math.floor(seconds / DAY_SECONDS), "day");
  const unit = UNITS.find((candidate) => seconds >= candidate.seconds);
  return unit ? `${Math.floor(seconds / unit.seconds)} ${unit.name}` : `${Math.floor(seconds)} s`;
}

/** @param {string | number} time */
function toDate(time) {
  return new Date(typeof time === "number" ? 1000 * time : time);
}

/**
 * Returns "3 min ago", or "in 3 min" for a future time.
 * @param {MaybeTime} time
 */
export function ago(time) {
  if (!time) return MISSING;
  const seconds = (now() - toDate(time).getTime()) / 1000;
  if (Math.abs(seconds) < 2) return "just now";
  return seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

/**
 * Returns the time in UTC, as in the log and on the command line.
 * @param {MaybeTime} time
 */
export function dateTime(time) {
  return time ? `${toDate(time).toISOString().slice(0, 19).replace("T", " ")} UTC` : MISSING;
}

/**
 * Turns an identifier such as "rolled_back" into "Rolled back".
 * @param {string} identifier
 */
export function humanize(identifier) {
  return identifier.charAt(0).toUpperCase() + identifier.slice(1).replaceAll("_", " ");
}

/**
 * Capitalizes a message from the API and ends it with a period. A name at its start, such as
 * "shop.example.com", keeps its spelling.
 * @param {string} text
 */
export function sentence(text) {
  const capitalized = text.replace(/^[a-z]+ /, (word) => humanize(word));
  return /[.?!]$/.test(text) ? capitalized : `${capitalized}.`;
}
