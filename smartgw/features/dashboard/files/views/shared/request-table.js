// The table of requests, and the dialog that explains one of them.
import { dateTime, millis } from "../../core/format.js";
import { href } from "../../core/router.js";
import { isOperator } from "../../core/session.js";
import {
  badge,
  button,
  command,
  copyable,
  details,
  dialog,
  emptyState,
  html,
  nothing,
  notice,
  table,
  time,
} from "../../ui/index.js";
import { appLink, hostLink, optional } from "./common.js";
import { explanation, loadExplanation } from "./explanation.js";
import { inlineMarkdown, loadHelp } from "./help.js";

/** @import { Reason } from "./help.js" */
/** @import { RecentRequest } from "./types.js" */

/** @type {Record<string, string>} Advice for the requests that the gateway itself did not fail. */
const APP_ADVICE = {
  app_error: "The response came from the app. Search the app's log for the request ID.",
  app_refused: "The response came from the app. Search the app's log for the request ID.",
  rule_refused: "No host received the request. Review the app's rules and access settings.",
  slow: "Search the app's log for the request ID, or add hosts if the app is overloaded.",
};

/** @param {RecentRequest} request */
export function requestBadge({ status }) {
  if (status >= 500) return badge("critical", status);
  if (status >= 400) return badge("warning", status);
  return badge("neutral", status || "No response");
}

/**
 * @param {RecentRequest} request
 * @param {Reason | undefined} reason
 */
function advice(request, reason) {
  if (APP_ADVICE[request.reason]) return APP_ADVICE[request.reason];
  // The documented fixes refer to settings and commands that tenants cannot use.
  if (!reason || !isOperator()) return null;
  // Only the client gets the `detail` of an error response.
  const sentences = reason.fix.split(/(?<=\.) /).filter((text) => !text.includes("`detail`"));
  return sentences.length > 0 && inlineMarkdown(sentences.join(" "));
}

/**
 * @param {RecentRequest} request
 * @param {Reason | undefined} reason
 */
export function requestFacts(request, reason) {
  return details([
    ["Response", html`${requestBadge(request)} <code>${request.reason}</code>`],
    ["What happened", request.message],
    ["What to do", advice(request, reason)],
    ["Request", html`<code>${request.method} ${request.hostname}${request.path}</code>`],
    ["Request ID", copyable(request.request_id)],
    ["Time", `${dateTime(request.time)}, took ${millis(1000 * request.duration_seconds)}`],
    ["Client", request.client_ip],
    ["Caller", request.caller],
    ["App", request.app_id && appLink(request.app_id)],
    ["Route", request.route],
    ["Upstream", request.upstream],
    ["Host", request.host_id && hostLink(request.host_id, request.cluster)],
    ["Gateway", request.gateway],
    ["Forwarded from", request.from_cluster],
    ["Attempts", request.attempts > 1 && request.attempts],
  ]);
}

/**
 * A verdict for another route would say nothing about the request.
 * @param {RecentRequest} request
 * @param {any} current The explanation of its URL, without its query and headers.
 */
function currentHandling({ route }, current) {
  const isModel = current.steps.some((/** @type {any} */ { step }) => step === "model");
  const other = current.route?.name ?? (current.reason === "no_route" ? "" : route);
  if (!route || isModel || other === route) return explanation(current);
  const now = other ? `takes route ${other}` : "has no route";
  return notice(
    "info",
    `Without the request's query and headers, which are not recorded, this URL ${now}. ` +
      `Either route ${route} depends on them, or the rules have changed.`,
  );
}

/** @param {RecentRequest} request */
async function openRequest(request) {
  const scheme = request.reason === "https_required" ? "http://" : "";
  const url = scheme + request.hostname + request.path;
  const client = isOperator() ? request.client_ip : undefined;
  const options = ["--method", request.method, ...(client ? ["--client", client] : [])];
  const heading = `How a request from ${client ?? "your address"} would be handled now`;
  // A malformed request may have no hostname that could be explained.
  const [help, current] = await Promise.all([
    loadHelp(),
    request.hostname ? optional(loadExplanation(url, request.method, client)) : null,
  ]);
  dialog({
    title: request.status
      ? `Why this request got ${request.status}`
      : "Why this request got no response",
    wide: true,
    body: html`${requestFacts(request, help.errors[request.reason])}
    ${current ? html`<h3>${heading}</h3>${currentHandling(request, current)}` : nothing}`,
    command: current ? command("explain", url, ...options) : undefined,
  });
}

/** @param {RecentRequest} request */
function requestCell({ method, path, hostname }) {
  return html`<span class="request-line" title=${path}>${method} ${path}</span>
    <span class="cell-note request-line">${hostname}</span>`;
}

/** @param {RecentRequest} request */
function explainButton(request) {
  return button({ label: "Explain", small: true, onClick: () => openRequest(request) });
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Request", cell: requestCell },
  { title: "Status", cell: requestBadge },
  { title: "Reason", cell: (request) => request.message },
  { title: "Duration", numeric: true, cell: (request) => millis(1000 * request.duration_seconds) },
  { title: "Time", numeric: true, cell: (request) => time(request.time) },
  { title: "Actions", actions: true, cell: explainButton },
];

/** @param {RecentRequest} request */
function appFilterCell({ app_id: app }) {
  if (!app) return nothing;
  return html`<a href=${href("requests", { app })} title="Show only this app">${app}</a>`;
}

/**
 * @param {string | null} text
 * @param {string | null} note
 */
function notedCell(text, note) {
  return html`${text}<span class="cell-note">${note}</span>`;
}

/** @param {RecentRequest} request */
function statusCell(request) {
  const note = request.sampled ? `${request.reason} (sampled)` : request.reason;
  return html`${requestBadge(request)}<span class="cell-note">${note}</span>`;
}

/** @type {import("../../ui/table.js").Column[]} The columns for requests of any status. */
export const LIVE_COLUMNS = [
  { title: "Request", cell: requestCell },
  { title: "Status", cell: statusCell },
  { title: "App", cell: appFilterCell },
  { title: "Client", cell: (request) => notedCell(request.client_ip, request.caller) },
  { title: "Answered by", cell: (request) => notedCell(request.host_id, request.cluster) },
  ...COLUMNS.slice(-3),
];

/** @param {Partial<import("../../ui/table.js").TableOptions> & {rows: RecentRequest[]}} options */
export function requestTable(options) {
  return table({
    label: "Failed requests",
    columns: COLUMNS,
    key: (request) => request.record_id,
    empty: emptyState({
      icon: "check-lg",
      title: "No failed requests",
      text: "Requests that fail, are rejected or take more than a second appear here.",
    }),
    ...options,
  });
}
