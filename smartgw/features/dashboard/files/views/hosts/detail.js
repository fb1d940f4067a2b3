// One host: its state and the reason for it, its traffic, its tunnels and its failed requests.
import { get, path } from "../../core/api.js";
import { millis, plural } from "../../core/format.js";
import { href } from "../../core/router.js";
import {
  button,
  card,
  cli,
  command,
  copyable,
  details,
  emptyState,
  html,
  nothing,
  notice,
  page,
  stats,
  table,
  time,
} from "../../ui/index.js";
import { appLink, hostReason, optional } from "../shared/common.js";
import { inlineMarkdown, loadHelp } from "../shared/help.js";
import { loadProblems, problemList, problemsAbout } from "../shared/problems.js";
import { requestTable } from "../shared/request-table.js";
import { trafficStats } from "../shared/traffic.js";
import { connection, hostBadge, hostState } from "./columns.js";
import { drainButton } from "./drain.js";
import { revokeButton } from "./revoke.js";

/** @import { Help } from "../shared/help.js" */
/** @import { RecentRequest, Host } from "../shared/types.js" */

const MAX_ROWS = 200;
const MAX_REQUESTS = 10;
const MAX_UNFOLDED_APPS = 20;

/** @param {string[]} apps */
function appList(apps) {
  const links = apps.map((app, index) => [index ? ", " : "", appLink(app)]);
  if (apps.length <= MAX_UNFOLDED_APPS) return links;
  return html`<details><summary>${plural(apps.length, "app")}</summary>${links}</details>`;
}

/** @type {import("../../ui/table.js").Column[]} */
const TUNNEL_COLUMNS = [
  { title: "Gateway process", cell: (tunnel) => html`<code>${tunnel.replica}</code>` },
  { title: "Opened", cell: (tunnel) => time(tunnel.since) },
  {
    title: "Round trip",
    numeric: true,
    cell: ({ rtt_seconds }) => millis(rtt_seconds === null ? null : 1000 * rtt_seconds),
  },
];

/**
 * Returns the complete record, which only operators can read.
 * @param {Host} host
 */
function loadRecord({ host_id, gateway }) {
  return gateway && optional(get(path`hosts/${host_id}`, { gateway }));
}

/**
 * @param {Host} host
 * @param {Help} help
 * @param {any} record
 */
function stateNotice(host, help, record) {
  if (host.state === "drained")
    return notice("neutral", "This host is drained, so it receives no new requests.");
  if (host.state === "healthy") return nothing;
  if (host.state === "unknown")
    return notice(
      "warning",
      `The state is unknown, because cluster ${host.cluster} does not respond.`,
    );
  if (host.condition === "revoked")
    return notice("neutral", "This host was revoked. To replace it, add a new host to its app.");
  const reason = help.hosts[host.reason.split(":")[0]];
  const detail = record?.detail ? ` (${record.detail})` : "";
  const hasFix = reason && !host.reason.startsWith("verification");
  return notice(
    hostState(host).tone,
    html`<p><strong>${hostReason(host.reason)}${detail}.</strong> ${reason ? inlineMarkdown(reason.meaning) : nothing}</p>
      ${hasFix ? html`<p>${inlineMarkdown(reason.fix)}</p>` : nothing}`,
  );
}

/**
 * @param {Host} host
 * @param {any} record
 */
function enrollCommand(host, record) {
  if (record?.reason !== "not_enrolled" || host.condition === "revoked") return nothing;
  if (!record.apps.length) return nothing;
  const apps = record.apps.flatMap((/** @type {string} */ app) => ["--app", app]);
  return cli(
    command(
      "hosts",
      "enroll",
      record.host_id,
      "--key",
      record.key,
      "--cluster",
      host.cluster,
      ...apps,
    ),
  );
}

/**
 * @param {Host} host
 * @param {any} record
 */
function properties(host, record) {
  /** @type {{app_id: string, reason: string}[]} */
  const rejected = record?.refused_apps ?? [];
  const avoided = host.avoided.map(({ app_id, message }) => `${app_id} (${message})`).join(", ");
  const isDated = !avoided && host.state !== "unknown";
  return details([
    ["State", isDated ? html`${hostBadge(host)} since ${time(host.since)}` : hostBadge(host)],
    ["Avoided for", avoided],
    ["Cluster", host.cluster],
    ["Connection", connection(host)],
    ["Apps", host.apps.length > 0 && appList(host.apps)],
    ["Rejected apps", rejected.map(({ app_id, reason }) => `${app_id} (${reason})`).join(", ")],
    ["Version", host.version],
    ["Region", record?.region],
    ["Weight", record?.weight],
    ["Last verified", record?.verified_at && time(record.verified_at)],
    ["Last tunnel closed", record?.last_tunnel_end],
    [
      "Pending address",
      record?.pending_address && `${record.pending_address}: ${record.pending_reason}`,
    ],
    ["Key", record && copyable(record.key)],
  ]);
}

/** @param {any} record */
function tunnelsCard(record) {
  if (!record?.tunnels.length) return nothing;
  return card(
    { title: "Tunnels" },
    table({ label: "Tunnels", columns: TUNNEL_COLUMNS, rows: record.tunnels }),
  );
}

/** @type {import("../../core/router.js").View} */
export default {
  title: ({ params }) => params.id,

  async load({ params, query }) {
    const [{ hosts, note }, { requests }, problems, help] = await Promise.all([
      get("hosts", { id: params.id, cluster: query.cluster }),
      get("requests", { host: params.id, failed: "true", limit: MAX_ROWS }),
      loadProblems(),
      loadHelp(),
    ]);
    const [host] = hosts;
    return {
      host,
      note,
      help,
      record: host && (await loadRecord(host)),
      problems: problemsAbout(problems.active, "host", params.id),
      requests: requests.filter(
        (/** @type {RecentRequest} */ request) =>
          (request.cluster ?? host?.cluster) === host?.cluster,
      ),
    };
  },

  render({ host, note, help, record, problems, requests }, { params }) {
    const allHosts = button({ label: "All hosts", icon: "arrow-left", href: href("hosts") });
    if (!host) {
      const text =
        note ??
        "No gateway knows this host. Gateways forget a host some time after it has stopped.";
      const missing = emptyState({
        icon: "hdd-stack",
        title: note ? "The state of this host is unknown" : "Host not found",
        text,
        action: allHosts,
      });
      return page({ title: params.id }, html`${problemList(problems)}${missing}`);
    }
    return page(
      { title: host.host_id, actions: html`${allHosts}${drainButton(host)}${revokeButton(host)}` },
      html`${problemList(problems)} ${stateNotice(host, help, record)} ${enrollCommand(host, record)}
      ${host.state === "unknown" ? nothing : stats(trafficStats(host.stats))} ${card({ title: "Details" }, properties(host, record))}
      ${tunnelsCard(record)}
      ${card({ title: "Recent failed requests" }, requestTable({ rows: requests.slice(0, MAX_REQUESTS) }))}`,
    );
  },
};
