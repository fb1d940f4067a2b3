// An app's outages on a timeline and in a table.
import { get } from "../../core/api.js";
import { count, dateTime, duration, now } from "../../core/format.js";
import { setQuery } from "../../core/router.js";
import {
  card,
  coverageNote,
  details,
  html,
  loadStyles,
  nothing,
  segmented,
  statusBadge,
  svg,
  table,
} from "../../ui/index.js";
import { optional } from "../shared/common.js";

/** @import { Route } from "../../core/router.js" */

/**
 * @typedef {object} Outage
 * @property {string} scope
 * @property {string | null} hostname
 * @property {string} start
 * @property {string | null} end
 * @property {number} duration_seconds
 * @property {string} state
 * @property {string} message
 * @property {number | null} failed_requests
 * @property {string[]} gateways
 */

/**
 * @typedef {object} Summary
 * @property {string} since
 * @property {number | null} availability
 * @property {number} unavailable_seconds
 * @property {number} failed_requests
 * @property {number} abandoned_requests
 */

/** @typedef {{since: number, until: number, range: string, day: string}} Period In milliseconds. */

loadStyles(new URL("./outages.css", import.meta.url));

const DAY_MS = 86_400_000;
/** @type {Record<string, number>} */
const RANGE_DAYS = { "1h": 1 / 24, "24h": 1, "7d": 7, "30d": 30, "90d": 90 };
const DEFAULT_RANGE = "7d";
const LANES = { app: "App", hostname: "Hostnames", gateway: "Gateways" };
const MAX_DRAWN = 400;
const MAX_LISTED = 10;
const MAX_AGE_MS = 10_000;
/** A shorter outage is drawn this wide, in percent, or it would be invisible. */
const MIN_WIDTH = 0.5;

/** @type {{key: string, loadedAt: number, data: any} | null} */
let cached = null;

/**
 * @param {Route["query"]} query
 * @returns {Period}
 */
function periodOf({ outages, day = "" }) {
  const midnight = Date.parse(`${day}T00:00:00Z`);
  if (midnight > 0) return { since: midnight, until: midnight + DAY_MS - 1, range: "", day };
  const range = Object.hasOwn(RANGE_DAYS, outages) ? outages : DEFAULT_RANGE;
  return { since: now() - RANGE_DAYS[range] * DAY_MS, until: now(), range, day: "" };
}

/**
 * Loads the outages less often than the traffic, to stay within the API's rate limit.
 * @param {Route} route
 */
export async function loadOutages({ params, query }) {
  const period = periodOf(query);
  const key = JSON.stringify([params.app, period.range, period.day]);
  if (cached?.key === key && Date.now() - cached.loadedAt < MAX_AGE_MS) return cached.data;
  const since = new Date(period.since).toISOString();
  const until = period.day && new Date(period.until).toISOString();
  const list = await optional(get("outages", { app: params.app, since, until, limit: MAX_DRAWN }));
  cached = { key, loadedAt: Date.now(), data: list && { ...list, period } };
  return cached.data;
}

/**
 * Unlike `duration`, this tells 75 seconds from 100.
 * @param {number} seconds
 */
function exactDuration(seconds) {
  const unit = [DAY_MS / 1000, 3600, 60].find((size) => seconds >= size);
  const rest = unit ? Math.floor(seconds % unit) : 0;
  return rest ? `${duration(seconds)} ${duration(rest)}` : duration(seconds);
}

/**
 * Returns a time's position on the timeline, in percent.
 * @param {Period} period
 * @param {number} time
 */
function position({ since, until }, time) {
  return Math.min(100, Math.max(0, (100 * (time - since)) / (until - since)));
}

/**
 * @param {Outage} outage
 * @param {Period} period
 */
function bar(outage, period) {
  const left = Math.min(position(period, Date.parse(outage.start)), 100 - MIN_WIDTH);
  const right = position(period, outage.end ? Date.parse(outage.end) : now());
  const label = `${dateTime(outage.start)}, ${exactDuration(outage.duration_seconds)}: ${outage.message}`;
  return svg`<rect class="outage outage-${outage.state}" x="${left}%" height="100%"
    width="${Math.max(MIN_WIDTH, right - left)}%"><title>${label}</title></rect>`;
}

/** @param {{outages: Outage[], period: Period, recorded_since: string | null}} history */
function timeline({ outages, period, recorded_since }) {
  const knownFrom = position(period, recorded_since ? Date.parse(recorded_since) : now());
  const knownTo = position(period, now());
  const lanes = Object.entries(LANES).map(([scope, label]) => {
    // The worst are drawn last, so that nothing covers them.
    const own = outages
      .filter((outage) => outage.scope === scope)
      .sort((a, b) => Number(a.state === "down") - Number(b.state === "down"));
    return html`<span>${label}</span>
      <svg class="lane lane-${scope}" role="img" aria-label="${label}: ${count(own.length)} in this period">
        <rect class="recorded" x="${knownFrom}%" width="${Math.max(0, knownTo - knownFrom)}%" height="100%"></rect>
        ${own.map((outage) => bar(outage, period))}
      </svg>`;
  });
  const isOneDay = period.until - period.since < 2 * DAY_MS;
  const ticks = [0, 0.25, 0.5, 0.75, 1].map((share) => {
    const time = new Date(Math.ceil(period.since + share * (period.until + 1 - period.since)));
    const text = isOneDay
      ? time.toISOString().slice(11, 16)
      : time.toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
    return html`<span>${text}</span>`;
  });
  return html`<div class="timeline">${lanes}<span>UTC</span><div class="ticks">${ticks}</div></div>`;
}

/** @param {Outage} outage */
function affected({ scope, hostname, gateways }) {
  return scope === "gateway" ? `Gateway ${gateways.join(", ")}` : (hostname ?? "App");
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Start", cell: (row) => html`<span class="text-nowrap">${dateTime(row.start)}</span>` },
  {
    title: "Duration",
    cell: (row) =>
      html`<span class="text-nowrap" title=${row.end ? `Until ${dateTime(row.end)}` : nothing}
        >${exactDuration(row.duration_seconds)}${row.end ? "" : ", ongoing"}</span>`,
  },
  { title: "State", cell: statusBadge },
  { title: "Affected", cell: affected },
  { title: "Reason", cell: (row) => row.message },
  { title: "Failed requests", numeric: true, cell: (row) => count(row.failed_requests) },
  { title: "Served", numeric: true, cell: (row) => count(row.served_requests) },
];

/** @param {Summary} summary */
function figures(summary) {
  if (summary.availability === null) return nothing;
  return details([
    ["Availability", `${Number((100 * summary.availability).toFixed(4))}%`],
    ["Measured from", dateTime(summary.since)],
    ["Unavailable for", exactDuration(summary.unavailable_seconds)],
    ["Failed requests", count(summary.failed_requests)],
    ["Of these, abandoned", summary.abandoned_requests > 0 && count(summary.abandoned_requests)],
  ]);
}

/** @param {Period} period */
function periodPicker({ range, day }) {
  /** @param {Event} event */
  const onDay = (event) => setQuery({ day: /** @type {HTMLInputElement} */ (event.target).value });
  return html`<label class="visually-hidden" for="outage-day">Day</label>
    <input id="outage-day" class="form-control form-control-sm outage-day" type="date"
      .value=${day} @change=${onDay}>
    ${segmented({
      label: "Period of outages",
      options: Object.keys(RANGE_DAYS).map((value) => ({ value, label: value })),
      value: range,
      onChange: (outages) => setQuery({ outages, day: "" }),
    })}`;
}

/** @param {any} history The result of `loadOutages`. */
export function outagesCard(history) {
  if (!history) return nothing;
  const { outages, summary, period, recorded_since, truncated, coverage } = history;
  const rows = period.day ? outages : outages.slice(0, MAX_LISTED);
  const notes = [
    outages.length === 0 && !truncated && "No outages in this period.",
    Date.parse(recorded_since) > period.since &&
      `The history begins at ${dateTime(recorded_since)}.`,
    truncated && "Older outages are not shown.",
    rows.some((/** @type {any} */ row) => row.served_requests) &&
      "Served requests include the seconds in which an outage began and ended.",
    rows.length < outages.length &&
      `The table has the newest ${MAX_LISTED}. Choose a day for more.`,
  ];
  return card(
    { title: "Outages", subtitle: notes.filter(Boolean).join(" "), actions: periodPicker(period) },
    html`${coverageNote(coverage)} ${figures(summary)} ${timeline(history)}
    ${rows.length ? table({ label: "Outages", columns: COLUMNS, rows }) : nothing}`,
  );
}
