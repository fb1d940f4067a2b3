// The columns of host tables.
import { humanize } from "../../core/format.js";
import { badge, html, nothing, time } from "../../ui/index.js";
import { appLink, hostLink, TRAFFIC_COLUMNS } from "../shared/common.js";
import { drainButton } from "./drain.js";

/** @import { Column } from "../../ui/table.js" */
/** @import { Host } from "../shared/types.js" */

const MAX_NAMED_APPS = 2;

/** @type {Record<string, string>} */
const HOST_TONES = {
  healthy: "ok",
  unhealthy: "critical",
  provisional: "info",
  drained: "neutral",
};

/**
 * A host that was revoked or has left on purpose, as in a deploy, needs no attention.
 * @param {Pick<Host, "state" | "reason">} host
 */
export function hostState({ state, reason }) {
  if (reason === "left") return { tone: "neutral", label: "Stopped" };
  if (state === "unhealthy" && reason === "not_enrolled")
    return { tone: "neutral", label: "Revoked" };
  return { tone: HOST_TONES[state] ?? "neutral", label: humanize(state) };
}

/** @param {Host} host */
export function hostBadge(host) {
  if (host.avoided.length > 0) return badge("warning", "Avoided");
  const { tone, label } = hostState(host);
  return badge(tone, label);
}

/**
 * A tunnel host connects to the gateways, so it has no address of its own.
 * @param {Host} host
 */
export function connection({ tunnel, address }) {
  return tunnel ? "Tunnel" : (address ?? "Direct");
}

/** @param {Host} host */
function nameCell(host) {
  const version = host.version ? ` · version ${host.version}` : "";
  return html`${hostLink(host.host_id, host.cluster)}
    <span class="cell-note">${connection(host)}${version}</span>`;
}

/** @param {Host} host */
function stateCell(host) {
  const causes = [...new Set(host.avoided.map(({ message }) => message))].join(", ");
  if (causes) return html`${hostBadge(host)}<span class="cell-note">${humanize(causes)}</span>`;
  const note = html`<span class="cell-note">${humanize(host.reason)}, ${time(host.since)}</span>`;
  return html`${hostBadge(host)}${["healthy", "drained"].includes(host.state) ? nothing : note}`;
}

/** @param {Host} host */
function appsCell({ apps }) {
  const links = apps
    .slice(0, MAX_NAMED_APPS)
    .map((app, index) => [index ? ", " : "", appLink(app)]);
  const hidden = apps.length - links.length;
  return html`${links}${hidden ? html` <span class="text-muted">and ${hidden} more</span>` : nothing}`;
}

/**
 * @param {{withApps: boolean}} options
 * @returns {Column[]}
 */
export function hostColumns({ withApps }) {
  return [
    { title: "Host", sort: "host_id", cell: nameCell },
    { title: "State", sort: "state", cell: stateCell },
    { title: "Cluster", cell: (host) => host.cluster },
    ...(withApps ? [{ title: "Apps", cell: appsCell }] : []),
    ...TRAFFIC_COLUMNS,
    { title: "Actions", actions: true, cell: (host) => drainButton(host, { small: true }) },
  ];
}

/** @param {Host} host */
export function hostKey({ cluster, host_id }) {
  return `${cluster}/${host_id}`;
}
