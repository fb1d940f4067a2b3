// The columns of host tables.
import { humanize } from "../../core/format.js";
import { badge, html, nothing, stat, time } from "../../ui/index.js";
import {
  appLink,
  healthyOfTotal,
  hostLink,
  hostReason,
  TRAFFIC_COLUMNS,
} from "../shared/common.js";
import { drainButton } from "./drain.js";

/** @import { Column } from "../../ui/table.js" */
/** @import { Host, HostCounts } from "../shared/types.js" */

const MAX_NAMED_APPS = 2;

/** @type {Record<string, string>} */
const HOST_TONES = {
  healthy: "ok",
  unhealthy: "critical",
  avoided: "warning",
  unknown: "warning",
  provisional: "info",
};

/** @param {Host} host */
export function hostState({ condition }) {
  return { tone: HOST_TONES[condition] ?? "neutral", label: humanize(condition) };
}

/** @param {Host} host */
export function hostBadge(host) {
  const { tone, label } = hostState(host);
  return badge(tone, label);
}

/**
 * A tunnel host connects to the gateways, so it has no address of its own.
 * @param {Host} host
 */
export function connection({ tunnel, address }) {
  if (address === "") return "Connection unknown";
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
  if (["healthy", "drained"].includes(host.state)) return hostBadge(host);
  const cause = hostReason(host.reason);
  const repeatsBadge = host.condition === "revoked" || cause === hostState(host).label;
  const parts = [!repeatsBadge && cause, host.state !== "unknown" && time(host.since)];
  const note = parts.filter(Boolean).map((part, index) => [index ? ", " : "", part]);
  return html`${hostBadge(host)}<span class="cell-note">${note}</span>`;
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

/** @param {{hosts: HostCounts, hosts_message: string}} owner The installation or an app. */
export function hostsStat({ hosts, hosts_message }) {
  return stat({ label: "Healthy hosts", value: healthyOfTotal(hosts), hint: hosts_message });
}
