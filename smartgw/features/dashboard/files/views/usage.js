// Requests, bytes, tokens and cost by day, for all apps or for one app.
import { get, getOrNull, path } from "../core/api.js";
import { count, percent } from "../core/format.js";
import { href, setQuery } from "../core/router.js";
import { seesSeveralTenants } from "../core/session.js";
import {
  button,
  card,
  cli,
  command,
  emptyState,
  html,
  loadStyles,
  nothing,
  notice,
  page,
  paginate,
  segmented,
  stat,
  stats,
  table,
  tenantFilter,
} from "../ui/index.js";
import { dailyChart } from "./usage/daily-chart.js";
import { downloadCsv, searchedText } from "./usage/export.js";
import { daysOf, periodOf, periodPicker } from "./usage/period.js";

loadStyles(new URL("./usage/usage.css", import.meta.url));

/** @typedef {import("../core/router.js").Route} Route */

/**
 * @typedef {object} Report
 * @property {import("./usage/period.js").Period} period
 * @property {string} by The dimension of `breakdown`.
 * @property {{app?: string, tenant?: string, from: string, to: string}} filters
 * @property {any} daily
 * @property {any} breakdown
 */

/** @type {Record<string, {label: string, field: string}>} */
const DIMENSIONS = {
  app: { label: "App", field: "app_id" },
  hostname: { label: "Hostname", field: "hostname" },
  caller: { label: "Caller", field: "caller" },
  model: { label: "Model", field: "model" },
  tenant: { label: "Tenant", field: "tenant" },
  day: { label: "Day", field: "day" },
};

/** @param {any} row */
const tokensOf = (row) => row.input + row.output;

/** @param {number} value */
function compact(value) {
  return value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
}

/**
 * Formats bytes in decimal units, as bandwidth is usually billed.
 * @param {number} value
 */
function bytes(value) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const exponent = units.findLastIndex((_, index) => index === 0 || value >= 1000 ** index);
  const size = (value / 1000 ** exponent).toLocaleString("en", { maximumSignificantDigits: 3 });
  return `${size} ${units[exponent]}`;
}

/**
 * Formats a cost. It has no symbol, because prices can be in any currency.
 * @param {number} value
 */
function cost(value) {
  const isSmall = value > 0 && value < 0.1;
  const digits = { minimumFractionDigits: 2, maximumFractionDigits: 2 };
  return value.toLocaleString("en", isSmall ? { maximumSignificantDigits: 2 } : digits);
}

/** @type {Record<string, import("./usage/daily-chart.js").Measure>} */
const MEASURES = {
  calls: { label: "Calls", valueOf: (row) => row.calls, format: count, formatAxis: compact },
  sent: { label: "Data sent", valueOf: (row) => row.bytes_sent, format: bytes, formatAxis: bytes },
  received: {
    label: "Data received",
    valueOf: (row) => row.bytes_received,
    format: bytes,
    formatAxis: bytes,
  },
  tokens: { label: "Tokens", valueOf: tokensOf, format: count, formatAxis: compact },
  cost: { label: "Cost", valueOf: (row) => row.cost, format: cost, formatAxis: compact },
};

/**
 * Returns the requested choice if it is valid, or else the first choice.
 * @param {string | undefined} requested
 * @param {string[]} choices
 */
function chosen(requested, choices) {
  return choices.find((choice) => choice === requested) ?? choices[0];
}

/** @param {Route} route */
function dimensionsFor(route) {
  return Object.keys(DIMENSIONS).filter((name) => {
    if (name === "tenant") return seesSeveralTenants() && !route.params.app && !route.query.tenant;
    return name !== "app" || !route.params.app;
  });
}

/**
 * @param {Route} route
 * @returns {Promise<Report>}
 */
async function load(route) {
  const period = periodOf(route.query);
  const { app } = route.params;
  // The app's name may have belonged to another tenant before.
  const tenant = app ? (await getOrNull(path`apps/${app}`))?.tenant : route.query.tenant;
  const filters = { app, tenant: tenant || undefined, from: period.from, to: period.to };
  const daily = await get("usage", { ...filters, group_by: "day" });
  const preferred = tokensOf(daily.total) ? "model" : undefined;
  const by = chosen(route.query.by ?? preferred, dimensionsFor(route));
  const breakdown = by === "day" ? daily : await get("usage", { ...filters, group_by: by });
  return { period, by, filters, daily, breakdown };
}

/** @param {any} total */
function costHint(total) {
  if (!total.cost) return "No prices are set for these calls";
  return total.estimated
    ? `Estimated for ${count(total.estimated)} of the calls`
    : "At your prices";
}

/** @param {any} total */
export function totals(total) {
  const cached = total.cached ? `${percent(total.cached / total.input)} cached` : "None cached";
  const failed = total.failures ? `${count(total.failures)} of them failed, ` : "";
  const refused = total.refusals ? `${count(total.refusals)} more refused` : "0 refused";
  const callsHint = `${failed}${refused}`;
  const traffic = [
    stat({ label: "Calls", value: count(total.calls), hint: callsHint }),
    stat({ label: "Data sent", value: bytes(total.bytes_sent), hint: "To clients" }),
    stat({ label: "Data received", value: bytes(total.bytes_received), hint: "From clients" }),
  ];
  if (!tokensOf(total) && !total.cost) return stats(traffic);
  return stats([
    ...traffic,
    stat({ label: "Input tokens", value: compact(total.input), hint: cached }),
    stat({ label: "Output tokens", value: compact(total.output), hint: "As reported by hosts" }),
    stat({ label: "Cost", value: total.cost ? cost(total.cost) : "–", hint: costHint(total) }),
  ]);
}

/**
 * @param {Report} report
 * @param {Route} route
 */
function dailyCard({ period, daily }, route) {
  const names = Object.keys(MEASURES).filter(
    (name) => name === "calls" || MEASURES[name].valueOf(daily.total) > 0,
  );
  const name = chosen(route.query.measure, names);
  const picker = segmented({
    label: "Measure",
    options: names.map((value) => ({ value, label: MEASURES[value].label })),
    value: name,
    onChange: (measure) => setQuery({ measure }),
  });
  return card(
    { title: `${MEASURES[name].label} per day`, actions: names.length > 1 && picker },
    dailyChart(daysOf(period), daily.usage, MEASURES[name]),
  );
}

/**
 * @param {string} by
 * @param {any} row
 * @param {Route} route
 */
function nameCell(by, row, { query: { days, from, to } }) {
  const name = row[DIMENSIONS[by].field];
  if (row.caller_name)
    return html`<div class="fw-medium usage-name">${row.caller_name}</div><code>${name}</code>`;
  if (!name) return html`<span class="text-muted">No ${by}</span>`;
  // Names such as "(other)" and "(anonymous)" stand for groups.
  if (name.startsWith("(")) return html`<span class="text-muted">${name}</span>`;
  if (by === "app")
    return html`<a href=${href("apps", name, "usage", { days, from, to })}>${name}</a>`;
  if (by === "tenant")
    return html`<a href=${href("usage", { tenant: name, days, from, to })}>${name}</a>`;
  return html`<span class="usage-name">${name}</span>`;
}

/**
 * @param {string} title
 * @param {string} name
 * @param {(value: number) => string} [format]
 */
function amountColumn(title, name, format = count) {
  return {
    title,
    sort: name,
    numeric: true,
    cell: (/** @type {any} */ row) => format(row[name]),
  };
}

/**
 * @param {Report} report
 * @param {Route} route
 */
function breakdownTable({ by, breakdown }, route) {
  const { label, field: name } = DIMENSIONS[by];
  const rows = [...breakdown.usage];
  if (by !== "day") rows.sort((left, right) => right.calls - left.calls);
  const columns = [
    { title: label, sort: name, cell: (/** @type {any} */ row) => nameCell(by, row, route) },
    amountColumn("Calls", "calls"),
    ...(breakdown.total.failures ? [amountColumn("Failed", "failures")] : []),
    amountColumn("Refused", "refusals"),
    amountColumn("Sent", "bytes_sent", bytes),
    amountColumn("Received", "bytes_received", bytes),
  ];
  if (tokensOf(breakdown.total))
    columns.push(amountColumn("Input tokens", "input"), amountColumn("Output tokens", "output"));
  if (breakdown.total.cost) columns.push(amountColumn("Cost", "cost", cost));
  if (rows.some((row) => Number.isInteger(row.budget_remaining))) {
    const units = (/** @type {number | null} */ left) => (left === null ? "–" : count(left));
    columns.push(amountColumn("Budget left", "budget_remaining", units));
  }
  return table({
    label: `Usage by ${by}`,
    columns,
    ...paginate(rows, route, { text: (row) => searchedText(row, name) }),
    key: (row) => row[name],
    search: `Search ${by}s`,
    toolbar: segmented({
      label: "Group by",
      options: dimensionsFor(route).map((value) => ({
        value,
        label: `By ${value}`,
      })),
      value: by,
      onChange: (value) => setQuery({ by: value, match: "", sort: "", offset: "" }),
    }),
  });
}

/**
 * @param {Report} report
 * @param {Route} route
 */
function noUsage({ period, filters }, route) {
  const whose = filters.tenant && !route.params.app ? ` of ${filters.tenant}` : "";
  const { from, to, length } = period;
  return card(
    { flush: true },
    emptyState({
      icon: "bar-chart",
      title: `No usage${whose} ${length ? `in the last ${length} days` : `from ${from} to ${to}`}`,
      text: "Requests appear here within about 15 seconds.",
    }),
  );
}

/**
 * @param {Report} report
 * @param {Route} route
 */
function details(report, route) {
  const { by, filters, breakdown } = report;
  const app = filters.app ? ["--app", filters.app] : [];
  const tenant = filters.tenant ? ["--tenant", filters.tenant] : [];
  const period = ["--from", filters.from, "--to", filters.to];
  const truncated = "This table is cut off. Choose a shorter period, or export the data as CSV.";
  return html`
    ${totals(report.daily.total)}
    ${dailyCard(report, route)}
    ${breakdown.complete ? nothing : notice("warning", truncated)}
    ${breakdownTable(report, route)}
    ${cli(command("usage", ...tenant, ...app, ...period, "--by", by))}
  `;
}

/**
 * @param {Report} report
 * @param {Route} route
 */
function render(report, route) {
  const hasUsage = report.daily.usage.length > 0;
  const exportTable = () => downloadCsv(report.filters, report.by, route.query.match ?? "");
  const actions = html`
    ${tenantFilter({ allowsDeleted: true })}
    ${periodPicker(report.period)}
    ${button({ label: "Export CSV", disabled: !hasUsage, onClick: exportTable })}
  `;
  return page(
    {
      title: "Usage",
      subtitle: "Requests, data, tokens and cost in all clusters. Days are in UTC.",
      actions,
    },
    hasUsage ? details(report, route) : noUsage(report, route),
  );
}

/** @type {import("../core/router.js").View} */
export default { title: "Usage", load, render, interval: 15_000 };
