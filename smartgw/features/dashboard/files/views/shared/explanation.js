// Shows how the gateway would handle a request now, step by step.
import { get } from "../../core/api.js";
import { humanize, plural } from "../../core/format.js";
import { details, html, nothing, notice } from "../../ui/index.js";
import { appLink, hostLink, hostReason } from "./common.js";

/** @type {Record<string, string>} */
const VERDICT_TONES = { ok: "ok", at_risk: "warning", fails: "critical" };

/**
 * @param {string} url A URL, a hostname or an app's ID.
 * @param {string} [method]
 * @param {string} [client] An IP address, which only operators may set. Defaults to the user's own.
 */
export function loadExplanation(url, method = "GET", client = undefined) {
  return get("explain", { url, method, client });
}

/** @param {any} attempt */
function destination({ cluster, hosts, hosts_total, circuit_open }) {
  /** @type {{host_id: string}[]} */
  const named = hosts;
  const links = named.map((host, index) => [index ? ", " : ": ", hostLink(host.host_id, cluster)]);
  const hostCount = !named.length && hosts_total !== null ? `: ${plural(hosts_total, "host")}` : "";
  return html`<div>
    Cluster ${cluster}${links}${hostCount}${circuit_open ? " (skipped after repeated failures)" : nothing}
  </div>`;
}

/** @param {any} result A response of `explain`. */
export function explanation(result) {
  /** @type {{step: string, result: string}[]} */
  const steps = result.steps;
  /** @type {{host_id: string, condition?: string, reason: string}[]} */
  const unrouted = result.unrouted;
  const unavailable = unrouted.map(({ host_id, condition, reason }) => {
    const cause = condition === "revoked" ? condition : reason;
    return html`<div>${hostLink(host_id)}: ${hostReason(cause)}</div>`;
  });
  return html`${notice(VERDICT_TONES[result.verdict.state] ?? "info", result.verdict.message)}
    ${details([
      ["App", result.app_id && appLink(result.app_id)],
      ...steps.map((step) => [humanize(step.step), step.result]),
      ["Tried in order", result.attempts.length > 0 && result.attempts.map(destination)],
      ["Unavailable hosts", unavailable.length > 0 && unavailable],
    ])}`;
}
