// Dashboard views. Each view lists the API paths it subscribes to and renders their responses.
import { html, nothing } from "./lit-html/lit-html.js";
import {
  advice, counts, formatDuration, clock, link, list, badge, formatTimestamp, pick, plural, problems, since, state, table,
} from "./parts.js";
import { MAX_ROWS, route, show, to } from "./route.js";
import { traffic } from "./traffic.js";
import { check, drain, renew, rolloutAction, suspend } from "./actions.js";

const e = encodeURIComponent;
const tableQuery = () => `sort=${e(route.sort)}&match=${e(route.match)}&limit=${route.rows}`;
const details = pairs => html`<dl>${pairs.map(([name, value]) =>
  value === undefined || value === null || value === "" ? nothing : html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
const milliseconds = time => (time === null ? "" : `${time < 10 ? time : Math.round(time)} ms`);
const section = (title, content) => html`<h3 class="section">${title}</h3>${content}`;

// Renders the problems that concern one app, host, cluster or domain.
const problemsFor = (present, kind, name) => {
  const found = present.filter(({ subject }) => subject.kind === kind && subject.name.split("/").includes(name));
  return found.length ? problems(found) : nothing;
};

// ---- events and requests ----

// A change's author and previous values are shown in the audit view.
const EVENTS = [
  ["Time (UTC)", "time", item => formatTimestamp(item.time)],
  ["Event", "text", item => (["change", "replicated_change"].includes(item.kind) ? link(item.text, "changes", "audit") : item.text)],
];
const newest = events => events.toReversed().map(item => ({ ...item, key: item.number }));
const changes = ({ events }) =>
  section("Recent changes", events.length ? table("Recent changes", EVENTS, newest(events)) : html`<p>None yet.</p>`);

const REQUESTS = [
  ["Time (UTC)", "time", item => formatTimestamp(item.time).slice(11)],
  ["Status", "status", item => item.status || "no response"],
  ["Reason", "message"],
  ["Request", "path", item => `${item.method} ${item.hostname}${item.path}`],
  ["Host", "host_id"],
  ["Duration", "duration_seconds", item => milliseconds(1000 * item.duration_seconds)],
  ["Request ID", "request_id", item => link(item.request_id, "find", item.request_id)],
];
const failedRequests = ({ requests }) => section(
  "Failed requests",
  requests.length
    ? table("Failed requests", REQUESTS, requests.map(item => ({ ...item, key: `${item.request_id} ${item.time}` })))
    : html`<p>No recent failures.</p>`,
);

// ---- now ----

function now({ clusters, gateways, healthy, hosts, ready, missing }, events, { history }, { rollouts = [] }, { present, ended }) {
  const severities = ["critical", "warning", "info"]
    .map(severity => [severity, present.filter(item => item.severity === severity).length])
    .filter(([, count]) => count);
  const reachableCount = clusters.filter(item => !Object.keys(item.unreachable).length).length;
  const reporting = gateways.filter(item => item.current).length;
  return html`<h2>${present.length ? severities.map(([severity, count]) => `${count} ${severity}`).join(", ") : "No problems."}</h2>
    <p>${clusters.length ? `${reachableCount} of ${plural(clusters.length, "cluster")} · ` : ""}${reporting} of
      ${plural(gateways.length, "gateway")} · ${healthy} of ${plural(hosts, "host")}${clusters.length > 1 ? " in this cluster" : ""}</p>
    ${ready ? nothing : html`<p>${badge("critical", `This gateway is not ready: ${missing.join("; ")}`)}</p>`}
    ${problems(present)}
    ${activeRollouts(rollouts.filter(item => !["complete", "rolled_back"].includes(item.state)))}
    ${traffic("Traffic on this gateway in the last hour", history, events.events)}
    ${ended.length ? section("Resolved in the last 10 minutes", problems(ended)) : nothing}
    ${changes(events)}`;
}

// ---- apps ----

const appState = app => (app.state === null ? "not registered" : app.state);
const APPS = [
  ["App", "app_id", app => link(app.app_id, "apps", app.app_id)],
  ["State", "state", app => html`${appState(app)} ${app.problem ? badge(app.problem, app.problem) : nothing}`],
  ["Owner", "owner"],
  ["Hosts", "healthy", app => state(app.healthy < app.hosts, `${app.healthy} of ${app.hosts}`)],
  ["Requests/min", "requests"],
  ["Failed", "failed"],
  ["Median", "median_ms", app => milliseconds(app.median_ms)],
  ["Limit", "limit"],
];
const BY_HOST = [
  ["Host", "host_id", item => (item.host_id ? link(item.host_id, "hosts", item.host_id) : "other")],
  ["Requests", "requests"],
  ["5xx", "failed"],
  ["Median", "median_ms", item => milliseconds(item.median_ms)],
  ["Chart", "chart", item => (item.host_id ? html`<button class="small" aria-pressed=${route.host === item.host_id}
    aria-label=${`Show only: ${item.host_id}`} @click=${() => show({ host: route.host === item.host_id ? "" : item.host_id })}>Show only</button>` : "")],
];

const ROUTES = [["Route", "name"], ["Priority", "priority"], ["Match", "match"], ["Destination", "to"], ["Plugins", "plugins", item => item.plugins.join(", ")]];
const UPSTREAMS = [["Upstream", "name"], ["Destination", "to"]];

function rules({ error, routes, found, upstreams, plugins }) {
  if (error) return section("Rules", html`<p>${error.message}</p>`);
  if (!found && !plugins.length) return section("Rules", html`<p>No rules. All requests go to the app's hosts.</p>`);
  return section("Rules", html`
    ${found ? html`<p>The first matching route handles the request.</p>${table("Routes", ROUTES, routes.map((item, key) => ({ ...item, key })))}` : nothing}
    ${found > routes.length ? html`<p class="quiet">Showing the first ${routes.length} of ${found}.</p>` : nothing}
    ${upstreams.length ? table("Upstreams", UPSTREAMS, upstreams) : nothing}
    ${plugins.length ? html`<p>Plugins for all requests: ${plugins.join(", ")}.</p>` : nothing}`);
}

function app(registered, { owner }, minute, requests, serving, domains, events, appRules, { present }) {
  const id = route.ids[0];
  const known = registered.error ? {} : registered;
  return html`<h2>${id}</h2>
    ${problemsFor(present, "app", id)}
    ${details([
      ["State", known.state ?? "not registered"],
      ["Owner", owner],
      ["Hostnames", known.served?.join(", ")?.concat(known.listener ? ` on listener ${known.listener}` : "")],
      ["Limit", known.limit && `${known.limit} requests per caller per minute`],
      ["Origins", known.origins?.join(", ")],
      ["Tenant", known.tenant],
      ["Domains", domains.domains?.length ? domains.domains.map(item => html`${link(item.domain, "names", "domains", id, item.domain)} `) : ""],
      ["Actions", known.state && suspend(known)],
    ])}
    ${section("Hosts", serving.hosts.length ? table("Hosts", HOSTS.slice(0, 6), serving.hosts) : html`<p>No host in this cluster announces this app.</p>`)}
    ${rules(appRules)}
    ${traffic(`Last 15 minutes${route.host ? ` on ${route.host}` : ""}`, minute.history, events.events)}
    ${section("Last minute", html`
      <p>${plural(minute.requests, "request")}. Gateway errors: ${counts(minute.errors) || "none"}.</p>
      ${minute.hosts.length ? table("Last minute", BY_HOST, minute.hosts.map(item => ({ ...item, key: `${item.host_id}` }))) : nothing}`)}
    ${failedRequests(requests)}
    ${changes(events)}`;
}

// ---- hosts ----

const isNormal = host => ["healthy", "drained"].includes(host.state);
const reason = host => (host.detail ? `${host.reason} (${host.detail})` : host.reason);
// Tunnel hosts are never dialed, and their address is a gateway's, so show the tunnel count instead.
const hostAddress = host => (host.tunnels.length ? `dials in, ${plural(host.tunnels.length, "tunnel")}` : host.address);
const HOSTS = [
  ["Host", "host_id", host => link(host.host_id, "hosts", host.host_id)],
  ["State", "state", host => state(!isNormal(host), host.state)],
  ["Duration", "since", host => since(host.since)],
  ["Reason", "reason", reason],
  ["Apps", "apps", host => host.apps.slice(0, 4).join(", ") + (host.apps.length > 4 ? ", ..." : "")],
  ["Address", "address", hostAddress],
  ["Requests/min", "requests"],
  ["5xx", "failed"],
  ["Median", "median_ms", host => milliseconds(host.median_ms)],
];

const TUNNELS = [
  ["Replica", "replica"],
  ["Duration", "since", item => since(item.since)],
  ["Round-trip time", "rtt_seconds", item => milliseconds(item.rtt_seconds && 1000 * item.rtt_seconds)],
];

function host(item, requests, events, { present }) {
  const enroll = `smartgw enrollments create ${item.host_id} --key ${item.key}${item.apps.map(id => ` --app ${id}`).join("")}`;
  return html`<h2>${item.host_id}</h2>
    ${problemsFor(present, "host", item.host_id)}
    ${details([
      ["State", html`${state(!isNormal(item), item.state)}, for ${since(item.since)}: ${reason(item)}`],
      ["Last verified", item.verified_at ? `${formatTimestamp(item.verified_at)} UTC` : "never"],
      ["Address", hostAddress(item)],
      ["Last tunnel closed", item.last_tunnel_end],
      ["Pending address", item.pending_address && `${item.pending_address}: ${item.pending_reason}`],
      ["Apps", item.apps.map(id => html`${link(id, "apps", id)} `)],
      ["Rejected apps", item.refused_apps.map(refused => `${refused.app_id}: ${refused.reason}`).join(", ")],
      ["Weight", item.weight],
      ["Region", item.region],
      ["Version", item.version],
      ["Key", item.key],
      ["Enroll", item.reason === "not_enrolled" ? advice(enroll) : ""],
      ["Actions", drain(item)],
    ])}
    ${item.tunnels.length ? section("Tunnels", table("Tunnels", TUNNELS, item.tunnels.map((entry, key) => ({ ...entry, key })))) : nothing}
    ${failedRequests(requests)}
    ${changes(events)}`;
}

// ---- clusters ----

const CLUSTERS = [
  ["Cluster", "cluster", item => link(item.cluster, "clusters", item.cluster)],
  ["State", "state", item => (item.silent ? badge("critical", "not responding") : item.state)],
  ["Gateways", "gateways"],
  ["Versions", "versions"],
  ["Addresses", "addresses", item => item.addresses.join(", ")],
];
const GATEWAYS = [
  ["Gateway", "gateway"],
  ["Cluster", "cluster"],
  ["State", "mode", item => (item.current ? item.mode : badge("warning", "not reporting"))],
  ["Version", "version"],
];

function clusterRows({ cluster: localCluster, clusters, gateways }) {
  // Without a directory, only the local cluster exists.
  const listed = clusters.length ? clusters : [{ cluster: localCluster, state: "standalone", addresses: [], unreachable: {} }];
  return listed.map(item => {
    const clusterGateways = gateways.filter(gateway => gateway.cluster === item.cluster);
    return {
      ...item,
      silent: Object.keys(item.unreachable).length > 0,
      gateways: clusterGateways.length ? `${clusterGateways.filter(gateway => gateway.current).length} of ${clusterGateways.length} reporting` : "none reporting",
      versions: [...new Set(clusterGateways.map(gateway => gateway.version))].join(", "),
    };
  });
}

// Shows how many requests each cluster forwarded to each other cluster.
function forwards({ gateways }) {
  const sums = {};
  for (const { cluster, forwards } of gateways) {
    for (const [other, count] of Object.entries(forwards)) {
      sums[cluster] ??= {};
      sums[cluster][other] = (sums[cluster][other] ?? 0) + count;
    }
  }
  const others = [...new Set(Object.values(sums).flatMap(Object.keys))].sort();
  const rows = Object.entries(sums).map(([cluster, row]) => ({ cluster, ...row }));
  const columns = [["From", "cluster"], ...others.map(other => [`To ${other}`, other])];
  return section("Requests forwarded to other clusters in the last minute",
    rows.length ? table("Forwarded requests", columns, rows) : html`<p>None.</p>`);
}

function clusters(found) {
  const rows = clusterRows(found);
  return html`<h2>Clusters</h2>
    ${list("Clusters", CLUSTERS, pick(rows, CLUSTERS, item => item.silent))}
    ${forwards(found)}`;
}

function cluster(found, events, { present }) {
  const id = route.ids[0];
  const item = clusterRows(found).find(({ cluster }) => cluster === id);
  if (!item) return html`<h2>${id}</h2><p>This cluster is not in the directory.</p>`;
  const clusterGateways = found.gateways.filter(gateway => gateway.cluster === id).map(item => ({ ...item, key: item.gateway }));
  return html`<h2>${id}</h2>
    ${problemsFor(present, "cluster", id)}
    ${details([
      ["State", item.silent ? badge("critical", "not responding") : item.state],
      ["Addresses", item.addresses.map(url => html`${url}${item.unreachable[url] ? `: ${item.unreachable[url]}` : ""}<br>`)],
      ["Preview removing this cluster", advice(`smartgw owner --forecast --remove ${id}`)],
    ])}
    ${section("Gateways", clusterGateways.length ? table("Gateways", GATEWAYS, clusterGateways) : html`<p>No gateways from this cluster report here.</p>`)}
    ${changes(events)}`;
}

// ---- names ----

const DOMAINS = [
  ["Domain", "domain", item => link(item.domain, "names", "domains", item.app_id, item.domain)],
  ["App", "app_id", item => link(item.app_id, "apps", item.app_id)],
  ["State", "state", item => state(item.mapped && !item.served, item.served ? "served" : `${item.state}, not served`)],
  ["Next step", "hint"],
];
const CERTIFICATES = [
  ["Name", "name"],
  ["State", "state", item => state(["failing", "missing"].includes(item.state), item.state)],
  ["Expires in", "not_after", item => (item.not_after ? formatDuration((Date.parse(item.not_after) - clock.now) / 1000) : "")],
  ["Next attempt (UTC)", "next_order_at", item => formatTimestamp(item.next_order_at)],
  ["Next step", "hint", item => [item.reason, item.hint].filter(Boolean).join(": ")],
  ["Actions", "", renew],
];
const ZONES = [["Zone", "zone"], ["Serial", "serial"], ["Records", "records"]];
const RECORDS = [["Type", "type"], ["Host", "host"], ["Value", "value"], ["Purpose", "text"]];
const CHECKS = [["Cluster", "cluster"], ["Time (UTC)", "at", item => formatTimestamp(item.at)], ["Result", "verdict"], ["Reason", "reason"], ["Observed", "observed"]];

const tabs = (title, view, kinds) => html`<nav aria-label=${title}>${Object.entries(kinds).map(([name, text], index) =>
  html`<a href=${to(view, name)} aria-current=${(route.ids[0] ?? (index ? "" : name)) === name ? "page" : nothing}>${text}</a>`)}</nav>`;

const KINDS = { domains: "Domains", certificates: "Certificates", zones: "Zones" };
const kind = () => route.ids[0] ?? "domains";
const LISTS = {
  domains: ({ domains }) => list("Domains", DOMAINS,
    pick(domains.map(item => ({ ...item, key: `${item.domain} ${item.app_id}` })), DOMAINS, item => item.mapped && !item.served)),
  certificates: ({ certificates }) => list("Certificates", CERTIFICATES, pick(
    certificates.toSorted((a, b) => (a.not_after ?? "").localeCompare(b.not_after ?? "")), CERTIFICATES,
    item => ["failing", "missing"].includes(item.state))),
  zones: ({ zones }) => list("Zones", ZONES, pick(zones, ZONES)),
};

const names = found => html`<h2>Names</h2>
  ${tabs("Names", "names", KINDS)}
  ${found.error ? html`<p>${found.error.message}</p>` : (LISTS[kind()] ?? LISTS.domains)(found)}
  ${found.next_cursor ? html`<p class="quiet">Showing the first ${MAX_ROWS}. Use search to find the rest.</p>` : nothing}`;

const domain = (item, { present }) => html`<h2>${item.domain}</h2>
  ${problemsFor(present, "domain", item.domain)}
  ${details([
    ["App", link(item.app_id, "apps", item.app_id)],
    ["State", state(item.mapped && !item.served, item.served ? "served" : `${item.state}, not served`)],
    ["Next step", item.hint],
    ["Next attempt", item.next_check_at && `${formatTimestamp(item.next_check_at)} UTC`],
    ["Actions", check(item)],
  ])}
  ${section(`Add any of these records to ${item.zone} to verify the domain`, table("Records", RECORDS, item.expected.map(entry => ({ ...entry, key: `${entry.type} ${entry.name}` }))))}
  ${section("Check results", table("Check results", CHECKS, Object.entries(item.checks).map(([cluster, result]) => ({ cluster, ...result }))))}`;

// ---- changes ----

const CHANGES = [
  ["Time (UTC)", "time", item => link(formatTimestamp(item.time), "changes", "audit", item.request_id)],
  ["Change", "action"],
  ["Resource", "subject"],
  ["Author", "author"],
  ["Gateway", "gateway"],
];
const DIFF_COLUMNS = [["Field", "name"], ["Before", "before"], ["After", "after"]];
const LOGS = { events: "Gateway events", audit: "Audit log", rollouts: "Rollouts" };

const changesLayout = content => html`<h2>Changes</h2>${tabs("Changes", "changes", LOGS)}${content}`;
const log = ({ events, found }) => changesLayout(list("Events", EVENTS, { ...pick(newest(events), EVENTS), found, total: found }));
const audit = ({ changes, found }) => changesLayout(list("Changes", CHANGES,
  { rows: changes.map((item, index) => ({ ...item, key: `${item.request_id} ${found - index}` })), found, total: found }));

// Flattens nested objects into [path, value] pairs.
const flat = (value, name) => (value !== null && typeof value === "object" && !Array.isArray(value)
  ? Object.entries(value).flatMap(([inner, item]) => flat(item, name ? `${name} ${inner}` : inner))
  : [[name, Array.isArray(value) ? value.map(item => (typeof item === "object" ? JSON.stringify(item) : item)).join(", ") : `${value ?? ""}`]]);

function diffRows({ before, after }) {
  const [old, now] = [before, after].map(state => new Map(flat(state ?? {}, "")));
  return [...new Set([...old.keys(), ...now.keys()])]
    .map(name => ({ name, before: old.get(name) ?? "", after: now.get(name) ?? "" }))
    .filter(item => item.before !== item.after && !["etag", "updated_at"].includes(item.name));
}

const change = ({ changes }) => html`<h2>${[...new Set(changes.map(item => `${item.action} of ${item.subject}`))].join(", ")}</h2>
  ${changes.map(item => html`
    ${details([["Time", `${formatTimestamp(item.time)} UTC, on ${item.gateway}`], ["Author", item.author], ["Request ID", item.request_id]])}
    ${item.truncated ? html`<p>This change is too large to show here. See the audit log file.</p>` : table("Before and after", DIFF_COLUMNS, diffRows(item))}`)}`;

// ---- search ----

const URL_PARTS = /^(?:[a-z][\w+.-]*:\/\/|\/\/)?(?:[^/?#]*@)?([^/?#]*)([^#]*)/i;
const STEPS = [["Step", "step"], ["Result", "result"]];
const ATTEMPTS = [["Cluster", "cluster"], ["Hosts", "hosts", item => item.hosts.map(host => html`${link(host.host_id, "hosts", host.host_id)} `)], ["Note", "note"]];

function explainPath(text) {
  const [, host, path] = URL_PARTS.exec(text.trim());
  return `explain?host=${e(host || "-")}&path=${e(path.startsWith("/") ? path.replace(/[^!-~]+/g, e) : "/")}`;
}

function verdict({ outcome, status, reason, detail, attempts }) {
  if (outcome === "served") return "A host in this cluster serves the request.";
  if (outcome === "forwarded") return `The request is forwarded to ${attempts[0].cluster}.`;
  if (outcome === "preflight") return "The gateway responds with 204 because this is a CORS preflight.";
  if (outcome === "api") return "The gateway's API serves the request.";
  if (outcome === "answered") return `The app's rules respond with ${status}.`;
  return html`${badge("critical", `${status} ${reason}`)}: ${detail}`;
}

const explanationSection = (item, present) => section("How a request is routed now", html`<p>${verdict(item)}</p>
  ${item.app_id ? html`<p>App: ${link(item.app_id, "apps", item.app_id)}</p>${problemsFor(present, "app", item.app_id)}` : nothing}
  ${problemsFor(present, "domain", item.hostname)}
  ${table("Steps", STEPS, item.steps.map((entry, number) => ({ ...entry, key: number })))}
  ${item.attempts.length ? table("Attempts, in order", ATTEMPTS, item.attempts.map(entry =>
    ({ ...entry, key: `${entry.role} ${entry.cluster}`, note: entry.circuit_open ? "circuit open after repeated failures" : "" }))) : nothing}`);

function find(explanation, host, { requests = [] }, registered, { apps = [] }, overview, { present }) {
  const text = route.ids[0] ?? "";
  const known = [
    ...(host.error ? [] : [link(`Host ${text}: ${host.state}`, "hosts", text)]),
    ...(registered.error && !apps.some(item => item.app_id === text) ? [] : [link(`App ${text}`, "apps", text)]),
    ...overview.clusters.filter(item => item.cluster === text).map(() => link(`Cluster ${text}`, "clusters", text)),
    ...overview.gateways.filter(item => item.gateway === text).map(item => link(`Gateway ${text} of ${item.cluster}`, "clusters", item.cluster)),
  ];
  const isHostname = !explanation.error && (explanation.app_id || /[./]/.test(text));
  const similar = apps.filter(item => item.app_id !== text);
  return html`<h2>${text}</h2>
    ${requests.length ? failedRequests({ requests }) : nothing}
    ${known.map(item => html`<p>${item}</p>`)}
    ${isHostname ? explanationSection(explanation, present) : nothing}
    ${requests.length || known.length || isHostname ? nothing : html`<p>No results. This does not match an app, host,
      cluster or gateway, or the ID of a request that recently failed on this gateway.</p>`}
    ${similar.length ? section("Matching apps", html`<p>${similar.map(item => html`${link(item.app_id, "apps", item.app_id)} `)}</p>`) : nothing}`;
}

// ---- rollouts ----

const stage = item => state(item.reason, item.state.replace("_", " "));
const records = ({ records, record_count }, maxShown) =>
  records.slice(0, maxShown).join(", ") + (record_count > maxShown ? ` and ${record_count - maxShown} more` : "");
const ROLLOUTS = [
  ["Rollout", "id", item => link(item.id, "changes", "rollouts", item.id)],
  ["State", "state", stage],
  ["Wave", "wave", item => `${item.wave} of ${item.waves}`],
  ["Changes", "records", item => records(item, 2)],
  ["Author", "author"],
  ["Created (UTC)", "created_at", item => formatTimestamp(item.created_at)],
];
const WAVES = [
  ["Gateway", "gateway"],
  ["First wave", "wave"],
  ["Callers with the new rules", "callers", item => html`<progress aria-hidden="true" max="100" value=${item.callers}></progress> ${item.callers} %`],
  ["Status", "status", item => html`${state(["refused", "silent"].includes(item.status), item.status)} ${item.error}`],
];
const VARIANTS = [
  ["Rules", "variant"],
  ["Requests", "requests"],
  ["Errors", "errors", item => `${item.errors} (${((100 * item.errors) / (item.requests || 1)).toFixed(1)} %)`],
];

const activeRollouts = items => (items.length ? section("Rollouts in progress", table("Rollouts in progress", ROLLOUTS, items)) : nothing);
const rollouts = found => changesLayout(list("Rollouts", ROLLOUTS, pick(found.rollouts, ROLLOUTS)));

function rollout(item) {
  const { approvals, promote_after: pause } = item.strategy;
  const variants = Object.entries(item.traffic ?? {}).map(([variant, count]) => ({ variant, ...count }));
  return html`<h2>Rollout ${item.id}</h2>
    ${details([
      ["State", html`${stage(item)}, for ${since(item.changed_at)}`],
      ["Reason", item.reason],
      ["Wave", `${item.wave} of ${item.waves}`],
      ["Automatic promotion", pause !== null && item.state === "paused" ? `after ${formatDuration(pause)} and ${item.strategy.min_requests} requests under the new rules` : ""],
      ["Changes", records(item, 20)],
      ["Author", item.author],
      ["Note", item.note],
      ["Approvals", approvals ? `${item.approved_by.length} of ${approvals} ${item.approved_by.join(", ")}` : ""],
      ["Leader", item.leader],
      ...item.actions.map(verb => [verb[0].toUpperCase() + verb.slice(1), rolloutAction(item, verb)]),
      ["Roll back", item.state === "complete" ? advice(`smartgw rollback ${item.generation}`) : ""],
    ])}
    ${variants.length ? section("Requests in this wave", table("Requests in this wave", VARIANTS, variants)) : nothing}
    ${section("Gateways", table("Gateways", WAVES, item.gateways))}`;
}

// ---- view selection ----

const event = id => `events?match=${e(id)}&last=8`;

// Returns [title, paths, draw, drawsErrors]: `draw` gets the answers for the paths, and the problems.
export function currentView() {
  const [id, ...more] = route.ids;
  const text = id ?? "";
  switch (route.view) {
    case "apps":
      return id === undefined
        ? ["Apps", [`overview/apps?${tableQuery()}`], found => html`<h2>Apps</h2>${list("Apps", APPS, { ...found, rows: found.apps })}`]
        : [id, [`apps/${e(id)}`, `discovery/owner?app=${e(id)}`, `traffic/${e(id)}${route.host ? `?host=${e(route.host)}` : ""}`, `requests?app=${e(id)}`,
            `overview/hosts?app=${e(id)}`, `domains?app_id=${e(id)}`, event(id), `apps/${e(id)}/routes`], app, true];
    case "hosts":
      return id === undefined
        ? ["Hosts", [`overview/hosts?${tableQuery()}`], found => html`<h2>Hosts</h2>${list("Hosts", HOSTS, { ...found, rows: found.hosts })}`]
        : [id, [`hosts/${e(id)}`, `requests?host=${e(id)}`, event(id)], host];
    case "clusters":
      return id === undefined
        ? ["Clusters", ["overview/clusters"], clusters]
        : [id, ["overview/clusters", event(id)], cluster];
    case "names":
      if (more.length === 2) return [more[1], [`apps/${e(more[0])}/domains/${e(more[1])}`], domain];
      return ["Names", [{ certificates: "certificates", zones: `dns/zones?limit=${MAX_ROWS}` }[id] ?? `domains?limit=${MAX_ROWS}`], names, true];
    case "changes":
      if (id === "rollouts") return more.length ? [`Rollout ${more[0]}`, [`rollouts/${e(more[0])}`], rollout] : ["Changes", ["rollouts"], rollouts];
      if (more.length) return ["Change", [`changes/${e(more[0])}`], change];
      return id === "audit"
        ? ["Changes", [`changes?match=${e(route.match)}&limit=${route.rows}`], audit]
        : ["Changes", [`events?match=${e(route.match)}&last=${route.rows}`], log];
    case "find":
      return [text, [explainPath(text), `hosts/${e(text)}`, `requests?id=${e(text)}`, `apps/${e(text)}`,
        `overview/apps?match=${e(text)}&limit=10`, "overview/clusters"], find, true];
    default:
      return ["Now", ["overview/clusters", "events?last=8", "traffic", "rollouts"], now];
  }
}
