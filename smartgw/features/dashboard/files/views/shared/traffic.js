// The traffic figures and charts of the installation or of one app.
import { get } from "../../core/api.js";
import { count, millis, percent, rate } from "../../core/format.js";
import { href } from "../../core/router.js";
import { chart } from "../../ui/chart.js";
import { html, nothing, notice, stat } from "../../ui/index.js";
import { selectedRange } from "../../ui/segmented.js";
import { optional } from "./common.js";

/** @import { Route } from "../../core/router.js" */
/** @import { Change, ChangeList, Series, Stats } from "./types.js" */

const MAX_MARKERS = 50;
/** Changes to credentials and webhooks are frequent and rarely explain a change in traffic. */
const UNMARKED_ACTIONS = /^(token|join_token|key|session|webhook)\.|^app\.(sign_in|deny)$/;

/**
 * @param {Route} route
 * @returns {Promise<{series: Series, history: ChangeList | null}>}
 */
export async function loadTraffic({ params, query }) {
  const [series, history] = await Promise.all([
    get("traffic/history", { range: selectedRange(query), app: params.app }),
    optional(get("changes", { app: params.app, limit: MAX_MARKERS })),
  ]);
  return { series, history };
}

/** @param {Change} change */
export function describeChange({ summary, status }) {
  return status === "aborted" || status === "undone" ? `${summary} (${status})` : summary;
}

/** @param {Stats} stats */
export function trafficStats(stats) {
  return [
    stat({
      label: "Requests",
      value: rate(stats.rate),
      hint: `${count(stats.requests)} in the last minute`,
    }),
    stat({
      label: "Errors (5xx)",
      value: percent(stats.error_ratio),
      hint: `${count(stats.failed)} in the last minute`,
    }),
    stat({
      label: "Latency (p95)",
      value: millis(stats.p95_ms),
      hint: stats.p50_ms === null ? "No responses from apps" : `Median ${millis(stats.p50_ms)}`,
    }),
  ];
}

/** @param {{series: Series, history: ChangeList | null}} traffic */
export function trafficCharts({ series, history }) {
  const changes = history?.changes ?? [];
  const marked = changes.filter(({ action }) => !UNMARKED_ACTIONS.test(action));
  const markers = marked.map((change) => ({
    time: Date.parse(change.time) / 1000,
    label: describeChange(change),
    href: href("changes", change.request_id),
  }));
  const requests = [
    { label: "All", values: series.rate },
    { label: "Errors", values: series.error_rate, tone: "critical" },
  ];
  const latency = [
    { label: "p95", values: series.p95_ms },
    { label: "Median", values: series.p50_ms },
  ];
  // Requests that a gateway answers by itself are counted, but not timed.
  const empty = "No responses from apps in this period";
  const partial =
    "Part of this history is missing, because gateways keep it only for their busiest apps.";
  return html`<div class="two-columns">
      ${chart({ title: "Requests per second", unit: "/s", times: series.times, series: requests, markers })}
      ${chart({ title: "Latency", unit: "ms", times: series.times, series: latency, markers, empty })}
    </div>
    ${series.partial ? notice("info", partial) : nothing}`;
}
