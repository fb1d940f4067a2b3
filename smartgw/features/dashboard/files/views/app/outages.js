// The outages of an app or a tenant, on a timeline that zooms to one of them and in a table.
import { get } from "../../core/api.js";
import { count, dateTime, duration, now } from "../../core/format.js";
import { href, readLocation, route, setQuery } from "../../core/router.js";
import {
  button,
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
import { statusTone } from "../../ui/status.js";
import { optional, UNAVAILABLE, viewAll } from "../shared/common.js";
import { requestTable } from "../shared/request-table.js";

/** @import { Route } from "../../core/router.js" */

/**
 * @typedef {object} Outage
 * @property {string} scope
 * @property {string | null} app_id
 * @property {string | null} hostname
 * @property {string} start
 * @property {string | null} end
 * @property {number} duration_seconds
 * @property {string} state
 * @property {boolean} chosen
 * @property {string} message
 * @property {number | null} failed_requests
 * @property {number | null} abandoned_requests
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

/** @typedef {{since: number, until: number}} Span In milliseconds. */
/** @typedef {Span & {range: string, day: string}} Period */

loadStyles(new URL("./outages.css", import.meta.url));

const DAY_MS = 86_400_000;
/** @type {Record<string, number>} */
const RANGE_DAYS = { "1h": 1 / 24, "24h": 1, "7d": 7, "30d": 30, "90d": 90 };
const DEFAULT_RANGE = "7d";
const LANES = { app: "Apps", hostname: "Hostnames", gateway: "Gateways" };
const MAX_DRAWN = 400;
const MAX_LISTED = 10;
const MAX_REQUESTS = 5;
const MAX_AGE_MS = 10_000;
const FRESH_MS = 3_600_000;
const MIN_MARGIN_MS = 10_000;
const REQUEST_MARGIN_MS = 2000;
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
 * Returns the outage that the URL selects. Without any choice, that is one that lasts or is fresh.
 * @param {Outage[]} outages
 * @param {Route["query"]} query
 */
function selectedOutage(outages, { outage, outages: range, day }) {
  if (outage) {
    const exact = outages.find((item) => keyOf(item) === outage);
    // Later reports from other gateways can move an outage's start.
    const [, start, subject] = /^(\S*) (.*)/.exec(outage) ?? [];
    return (
      exact ??
      outages.find(
        (item) =>
          affected(item) === subject && item.start <= start && endOf(item) >= Date.parse(start),
      )
    );
  }
  if (range || day) return undefined;
  return outages.find(({ end }) => !end) ?? outages.find((item) => now() - endOf(item) < FRESH_MS);
}

/** @param {Outage} outage */
function keyOf(outage) {
  return `${outage.start} ${affected(outage)}`;
}

/** @param {Outage} outage */
function endOf({ end }) {
  return end ? Date.parse(end) : now();
}

/**
 * Returns the filter for an outage's requests, which may have begun a little before it was noticed.
 * @param {Outage} outage
 */
function requestFilter(outage) {
  const since = new Date(Date.parse(outage.start) - REQUEST_MARGIN_MS).toISOString();
  return { app: outage.app_id, match: outage.hostname?.replace("*", ""), since, until: outage.end };
}

/**
 * Loads the outages less often than the traffic, to stay within the API's rate limit.
 * @param {Route} route
 * @param {{app: string} | {tenant: string}} filter
 */
export async function loadOutages({ query }, filter) {
  const period = periodOf(query);
  const key = JSON.stringify([filter, period.range, period.day, query.outage, query.outages]);
  if (cached?.key === key && Date.now() - cached.loadedAt < MAX_AGE_MS) return cached.data;
  const since = new Date(period.since).toISOString();
  const until = period.day && new Date(period.until).toISOString();
  const list = await optional(get("outages", { ...filter, since, until, limit: MAX_DRAWN }));
  const selected = selectedOutage(list?.outages ?? [], query);
  // The gateways themselves answer the visitors of a paused domain.
  const hasRequests = selected && (selected.scope === "app" || selected.chosen);
  const failures = hasRequests ? await loadFailures(selected) : null;
  cached = { key, loadedAt: Date.now(), data: list && { ...list, period, selected, failures } };
  return cached.data;
}

/** @param {Outage} outage */
async function loadFailures(outage) {
  // Refusals and slow requests would crowd out the errors, but an abandoned request has no status.
  const isHanging = 2 * (outage.abandoned_requests ?? 0) > (outage.failed_requests ?? 0);
  const query = { ...requestFilter(outage), failed: true, status: isHanging ? "" : "5xx" };
  const list = await optional(get("requests", { ...query, limit: MAX_REQUESTS }));
  return { requests: list?.requests, kind: isHanging ? "failed" : "5xx" };
}

/**
 * Returns the times around an outage.
 * @param {Outage} outage
 * @returns {Span}
 */
function zoomedTo(outage) {
  const start = Date.parse(outage.start);
  const margin = Math.max(MIN_MARGIN_MS, (endOf(outage) - start) / 2);
  return { since: start - margin, until: Math.min(now(), endOf(outage) + margin) };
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
 * @param {Span} span
 * @param {number} time
 */
function position({ since, until }, time) {
  return Math.min(100, Math.max(0, (100 * (time - since)) / (until - since)));
}

/**
 * @param {Outage} outage
 * @param {Span} span
 */
function bar(outage, span) {
  const left = Math.min(position(span, Date.parse(outage.start)), 100 - MIN_WIDTH);
  const width = Math.max(MIN_WIDTH, position(span, endOf(outage)) - left);
  const label = `${dateTime(outage.start)}, ${exactDuration(outage.duration_seconds)}: ${outage.message}`;
  return svg`<rect class="outage tone-${statusTone(outage)}" x="${left}%" width="${width}%" height="100%"
    @click=${() => setQuery({ outage: keyOf(outage) })}><title>${label}</title></rect>`;
}

/**
 * @param {{outages: Outage[], recorded_since: string | null}} history
 * @param {Span} period
 */
function timeline({ outages, recorded_since }, period) {
  const visible = outages.filter(
    (item) => Date.parse(item.start) <= period.until && endOf(item) >= period.since,
  );
  const isCritical = (/** @type {Outage} */ outage) => Number(statusTone(outage) === "critical");
  const knownFrom = position(period, recorded_since ? Date.parse(recorded_since) : now());
  const knownTo = position(period, now());
  const lanes = Object.entries(LANES).map(([scope, label]) => {
    // The worst are drawn last, so that nothing covers them.
    const own = visible
      .filter((outage) => outage.scope === scope)
      .sort((a, b) => isCritical(a) - isCritical(b));
    return html`<span>${label}</span>
      <svg class="lane lane-${scope}" role="img" aria-label="${label}: ${count(own.length)} in this period">
        <rect class="recorded" x="${knownFrom}%" width="${Math.max(0, knownTo - knownFrom)}%" height="100%"></rect>
        ${own.map((outage) => bar(outage, period))}
      </svg>`;
  });
  const length = period.until - period.since;
  const isOneDay = length < 2 * DAY_MS;
  const ticks = [0, 0.25, 0.5, 0.75, 1].map((share) => {
    const time = new Date(Math.ceil(period.since + share * (period.until + 1 - period.since)));
    const text = isOneDay
      ? time.toISOString().slice(11, length < 600_000 ? 19 : 16)
      : time.toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
    return html`<span>${text}</span>`;
  });
  return html`<div class="timeline">${lanes}<span>UTC</span><div class="ticks">${ticks}</div></div>`;
}

/** @param {Outage} outage */
function affected({ scope, app_id, hostname, gateways }) {
  return scope === "gateway" ? `Gateway ${gateways.join(", ")}`.trim() : (hostname ?? app_id);
}

/** @param {Outage} outage */
function startCell(outage) {
  /** @param {Event} event Following the link would scroll to the top of the page. */
  const onClick = (event) => {
    event.preventDefault();
    setQuery({ outage: keyOf(outage) });
  };
  const target = href(...readLocation().segments, { ...route.query, outage: keyOf(outage) });
  return html`<a class="text-nowrap" href=${target} @click=${onClick}>${dateTime(outage.start)}</a>`;
}

/** @typedef {{requests: any[] | undefined, kind: string} | null} Failures */

/**
 * @param {Outage} outage
 * @param {Failures} failures
 */
function whyNoRequests({ failed_requests }, failures) {
  if (!failures) return "Its requests did not reach the gateways, so none was recorded.";
  if (!failures.requests) return "Its requests could not be loaded.";
  if (failed_requests === 0) return "No request failed.";
  return failed_requests
    ? "The gateways no longer keep its requests. The access log has them."
    : "It has no recent requests. The access log has any earlier ones.";
}

/**
 * @param {Outage} outage
 * @param {Failures} failures
 */
function outageDetails(outage, failures) {
  const heading = html`<h3>${affected(outage)}, from ${dateTime(outage.start)}, for ${exactDuration(outage.duration_seconds)}</h3>`;
  if (!failures?.requests?.length)
    return html`${heading}<p class="text-muted">${whyNoRequests(outage, failures)}</p>`;
  const target = href("requests", { ...requestFilter(outage), kind: failures.kind });
  return html`<div class="page-heading">${heading}${viewAll("requests of this outage", target)}</div>
    ${requestTable({ label: "Requests of this outage", rows: failures.requests })}`;
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Start", cell: startCell },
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

/** @param {Outage[]} outages */
function hostnameNote(outages) {
  if (!outages.some(({ scope }) => scope === "hostname")) return nothing;
  return html`<p class="text-muted">Requests for a hostname that is paused or down are not counted,
    and don't affect the availability of its app.</p>`;
}

/** @param {Period} period */
function periodPicker({ range, day }) {
  /** @param {Event} event */
  const onDay = (event) =>
    setQuery({ outage: "", day: /** @type {HTMLInputElement} */ (event.target).value });
  return html`<label class="visually-hidden" for="outage-day">Day</label>
    <input id="outage-day" class="form-control form-control-sm outage-day" type="date"
      .value=${day} @change=${onDay}>
    ${segmented({
      label: "Period of outages",
      options: Object.keys(RANGE_DAYS).map((value) => ({ value, label: value })),
      value: range,
      onChange: (outages) => setQuery({ outages, day: "", outage: "" }),
    })}`;
}

/** @param {any} history The result of `loadOutages`. */
export function outagesCard(history) {
  if (!history) return card({ title: "Outages" }, html`<p class="text-muted">${UNAVAILABLE}</p>`);
  const { outages, summary, period, selected, recorded_since, truncated, coverage } = history;
  const rows = period.day ? outages : outages.slice(0, MAX_LISTED);
  const notes = [
    selected &&
      `The timeline is zoomed to one outage. The figures and the table cover ${period.day || `the last ${period.range}`}.`,
    outages.length === 0 && !truncated && "No outages in this period.",
    Date.parse(recorded_since) > period.since &&
      `The history begins at ${dateTime(recorded_since)}.`,
    truncated && "Older outages are not shown.",
    rows.some((/** @type {any} */ row) => row.served_requests) &&
      "Served requests include the seconds in which an outage began and ended.",
    rows.length < outages.length &&
      `The table has the newest ${MAX_LISTED}. Choose a day for more.`,
  ];
  const onClick = () => setQuery({ outage: "", outages: period.range });
  const zoomOut = selected ? button({ label: "Zoom out", small: true, onClick }) : nothing;
  const subtitle = notes.filter(Boolean).join(" ");
  return card(
    {
      title: "Outages",
      subtitle,
      actions: [zoomOut, periodPicker(selected ? { ...period, range: "" } : period)],
    },
    html`${coverageNote(coverage)} ${figures(summary)} ${hostnameNote(history.outages)}
    ${timeline(history, selected ? zoomedTo(selected) : period)}
    ${rows.length ? table({ label: "Outages", columns: COLUMNS, rows }) : nothing}
    ${selected ? outageDetails(selected, history.failures) : nothing}`,
  );
}
