// Shows how the gateway would handle a request now, step by step.
import { get } from "../../core/api.js";
import { humanize, plural } from "../../core/format.js";
import { details, html, nothing, notice } from "../../ui/index.js";
import { appLink, hostLink } from "./common.js";

const URL_PARTS = /^(?:([a-z][\w+.-]*):\/\/|\/\/)?(?:[^/?#]*@)?([^/?#]*)([^#]*)/i;

/**
 * @param {string} url The scheme and the path are optional.
 * @param {string} [method]
 * @param {string} [client] An IP address, which only operators may set. Defaults to the user's own.
 */
export function loadExplanation(url, method = "GET", client = undefined) {
  const [, scheme, host, target] = URL_PARTS.exec(url.trim()) ?? [];
  const path = target.startsWith("/") ? target : `/${target}`;
  return get("explain", {
    scheme: scheme?.toLowerCase().replace(/^ws/, "http"),
    host: host || "-",
    path: path.replace(/[^!-~]+/g, encodeURIComponent),
    method,
    client,
  });
}

/** @param {any} result */
function verdict({ outcome, status, reason, detail, attempts, depends_on }) {
  switch (outcome) {
    case "served":
      return notice("ok", "A host serves this request.");
    case "forwarded":
      return notice("ok", `The request is forwarded to cluster ${attempts[0]?.cluster}.`);
    case "preflight":
      return notice("ok", "The gateway responds with 204, because this is a CORS preflight.");
    case "depends":
      return notice("info", `The result depends on ${depends_on.join(", and on ")}.`);
    case "api":
      return notice("info", "The gateway's API serves this request.");
    case "answered":
      return notice("info", `The app's rules respond with ${status}.`);
    default:
      return notice(
        "warning",
        `The gateway responds with ${status} ${reason}${detail ? `: ${detail}` : "."}`,
      );
  }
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
  /** @type {{host_id: string, reason: string}[]} */
  const unrouted = result.unrouted;
  const unavailable = unrouted.map(
    (host) => html`<div>${hostLink(host.host_id)}: ${humanize(host.reason)}</div>`,
  );
  return html`${verdict(result)}
    ${details([
      ["App", result.app_id && appLink(result.app_id)],
      ...steps.map((step) => [humanize(step.step), step.result]),
      ["Tried in order", result.attempts.length > 0 && result.attempts.map(destination)],
      ["Unavailable hosts", unavailable.length > 0 && unavailable],
    ])}`;
}
