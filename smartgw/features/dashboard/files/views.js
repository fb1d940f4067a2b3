// The views: each names the answers of the API that it follows, and draws them.
import { html, nothing } from "./lit-html/lit-html.js";
import {
  advice, counts, lasting, clock, link, list, mark, moment, pick, plural, problems, since, state, table,
} from "./parts.js";
import { MOST, route, show, to } from "./route.js";
import { traffic } from "./traffic.js";
import { check, drain, renew, steer, suspend } from "./actions.js";

const e = encodeURIComponent;
const asked = () => `sort=${e(route.sort)}&match=${e(route.match)}&limit=${route.rows}`;
const facts = pairs => html`<dl>${pairs.map(([name, value]) =>
  value === undefined || value === null || value === "" ? nothing : html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
const milliseconds = time => (time === null ? "" : `${time < 10 ? time : Math.round(time)} ms`);
const section = (title, content) => html`<h3 class="section">${title}</h3>${content}`;

// Problems about one thing.
const about = (present, kind, name) => {
  const found = present.filter(({ subject }) => subject.kind === kind && subject.name.split("/").includes(name));
  return found.length ? problems(found) : nothing;
};

// ---- events and requests ----

// Who made a change, and what was before it, stands in a view of its own.
const EVENTS = [
  ["Time (UTC)", "time", one => moment(one.time)],
  ["Event", "text", one => (["change", "replicated_change"].includes(one.kind) ? link(one.text, "changes", "audit") : one.text)],
];
const newest = events => events.toReversed().map(one => ({ ...one, key: one.number }));
const changes = ({ events }) =>
  section("Last changes", events.length ? table("Last changes", EVENTS, newest(events)) : html`<p>None yet.</p>`);

const REQUESTS = [
  ["Time (UTC)", "time", one => moment(one.time).slice(11)],
  ["Status", "status", one => one.status || "no answer"],
  ["Why", "message"],
  ["Request", "path", one => `${one.method} ${one.hostname}${one.path}`],
  ["Host", "host_id"],
  ["Took", "duration_seconds", one => milliseconds(1000 * one.duration_seconds)],
  ["Request id", "request_id", one => link(one.request_id, "find", one.request_id)],
];
const wrong = ({ requests }) => section(
  "Requests that went wrong",
  requests.length
    ? table("Requests that went wrong", REQUESTS, requests.map(one => ({ ...one, key: `${one.request_id} ${one.time}` })))
    : html`<p>None lately.</p>`,
);

// ---- now ----

function now({ clusters, gateways, healthy, hosts, ready, missing }, events, { history }, { rollouts = [] }, { present, ended }) {
  const severities = ["critical", "warning", "info"]
    .map(severity => [severity, present.filter(one => one.severity === severity).length])
    .filter(([, count]) => count);
  const there = clusters.filter(one => !Object.keys(one.unreachable).length).length;
  const reporting = gateways.filter(one => one.current).length;
  return html`<h2>${present.length ? severities.map(([severity, count]) => `${count} ${severity}`).join(", ") : "Nothing is wrong."}</h2>
    <p>${clusters.length ? `${there} of ${plural(clusters.length, "cluster")} · ` : ""}${reporting} of
      ${plural(gateways.length, "gateway")} · ${healthy} of ${plural(hosts, "host")}${clusters.length > 1 ? " in this cluster" : ""}</p>
    ${ready ? nothing : html`<p>${mark("critical", `This gateway is not ready: ${missing.join("; ")}`)}</p>`}
    ${problems(present)}
    ${underWay(rollouts.filter(one => !["complete", "rolled_back"].includes(one.state)))}
    ${traffic("The last hour of this gateway", history, events.events)}
    ${ended.length ? section("Ended in the last 10 minutes", problems(ended)) : nothing}
    ${changes(events)}`;
}

// ---- apps ----

const owned = app => (app.state === null ? "not registered" : app.state);
const APPS = [
  ["App", "app_id", app => link(app.app_id, "apps", app.app_id)],
  ["State", "state", app => html`${owned(app)} ${app.problem ? mark(app.problem, app.problem) : nothing}`],
  ["Owner", "owner"],
  ["Hosts", "healthy", app => state(app.healthy < app.hosts, `${app.healthy} of ${app.hosts}`)],
  ["Requests a minute", "requests"],
  ["Failed", "failed"],
  ["Median", "median_ms", app => milliseconds(app.median_ms)],
  ["Limit", "limit"],
];
const BY_HOST = [
  ["Host", "host_id", one => (one.host_id ? link(one.host_id, "hosts", one.host_id) : "elsewhere")],
  ["Requests", "requests"],
  ["5xx", "failed"],
  ["Median", "median_ms", one => milliseconds(one.median_ms)],
  ["Chart", "chart", one => (one.host_id ? html`<button class="small" aria-pressed=${route.host === one.host_id}
    aria-label=${`Only this: ${one.host_id}`} @click=${() => show({ host: route.host === one.host_id ? "" : one.host_id })}>Only this</button>` : "")],
];

const ROUTES = [["Route", "name"], ["Priority", "priority"], ["Requests", "match"], ["Go to", "to"], ["Plugins", "plugins", one => one.plugins.join(", ")]];
const UPSTREAMS = [["Upstream", "name"], ["Requests go to", "to"]];

function rules({ error, routes, found, upstreams, plugins }) {
  if (error) return section("Rules", html`<p>${error.message}</p>`);
  if (!found && !plugins.length) return section("Rules", html`<p>None: its hosts get all requests.</p>`);
  return section("Rules", html`
    ${found ? html`<p>The first route that fits a request wins.</p>${table("Routes", ROUTES, routes.map((one, key) => ({ ...one, key })))}` : nothing}
    ${found > routes.length ? html`<p class="quiet">The first ${routes.length} of ${found}.</p>` : nothing}
    ${upstreams.length ? table("Upstreams", UPSTREAMS, upstreams) : nothing}
    ${plugins.length ? html`<p>Plugins for all requests: ${plugins.join(", ")}.</p>` : nothing}`);
}

function app(registered, { owner }, minute, requests, serving, domains, events, ruled, { present }) {
  const id = route.ids[0];
  const known = registered.error ? {} : registered;
  return html`<h2>${id}</h2>
    ${about(present, "app", id)}
    ${facts([
      ["State", known.state ?? "not registered"],
      ["Owner", owner],
      ["Hostnames", known.served?.join(", ")],
      ["Limit", known.limit && `${known.limit} requests of a caller in 60 s`],
      ["Origins", known.origins?.join(", ")],
      ["Tenant", known.tenant],
      ["Domains", domains.domains?.length ? domains.domains.map(one => html`${link(one.domain, "names", "domains", id, one.domain)} `) : ""],
      ["To change it", known.state && suspend(known)],
    ])}
    ${section("Hosts", serving.hosts.length ? table("Hosts", HOSTS.slice(0, 6), serving.hosts) : html`<p>None announces it here.</p>`)}
    ${rules(ruled)}
    ${traffic(`The last 15 minutes${route.host ? ` at ${route.host}` : ""}`, minute.history, events.events)}
    ${section("The last minute", html`
      <p>${plural(minute.requests, "request")}. Errors of the gateway: ${counts(minute.errors) || "none"}.</p>
      ${minute.hosts.length ? table("The last minute", BY_HOST, minute.hosts.map(one => ({ ...one, key: `${one.host_id}` }))) : nothing}`)}
    ${wrong(requests)}
    ${changes(events)}`;
}

// ---- hosts ----

const isCalm = host => ["healthy", "drained"].includes(host.state);
const reason = host => (host.detail ? `${host.reason} (${host.detail})` : host.reason);
// Nobody dials a host with tunnels: its address is that of a gateway.
const where = host => (host.tunnels.length ? `dials in, ${plural(host.tunnels.length, "tunnel")}` : host.address);
const HOSTS = [
  ["Host", "host_id", host => link(host.host_id, "hosts", host.host_id)],
  ["State", "state", host => state(!isCalm(host), host.state)],
  ["For", "since", host => since(host.since)],
  ["Reason", "reason", reason],
  ["Apps", "apps", host => host.apps.slice(0, 4).join(", ") + (host.apps.length > 4 ? ", ..." : "")],
  ["Address", "address", where],
  ["Requests a minute", "requests"],
  ["5xx", "failed"],
  ["Median", "median_ms", host => milliseconds(host.median_ms)],
];

const TUNNELS = [
  ["Process of this gateway", "replica"],
  ["For", "since", one => since(one.since)],
  ["Round trip", "rtt_seconds", one => milliseconds(one.rtt_seconds && 1000 * one.rtt_seconds)],
];

function host(one, requests, events, { present }) {
  const enroll = `smartgw enrollments create ${one.host_id} --key ${one.key}${one.apps.map(id => ` --app ${id}`).join("")}`;
  return html`<h2>${one.host_id}</h2>
    ${about(present, "host", one.host_id)}
    ${facts([
      ["State", html`${state(!isCalm(one), one.state)}, for ${since(one.since)}: ${reason(one)}`],
      ["Last proof of its key", one.verified_at ? `${moment(one.verified_at)} UTC` : "never"],
      ["Address", where(one)],
      ["Last tunnel ended", one.last_tunnel_end],
      ["New address", one.pending_address && `${one.pending_address}: ${one.pending_reason}`],
      ["Apps", one.apps.map(id => html`${link(id, "apps", id)} `)],
      ["Refused apps", one.refused_apps.map(refused => `${refused.app_id}: ${refused.reason}`).join(", ")],
      ["Weight", one.weight],
      ["Region", one.region],
      ["Version", one.version],
      ["Key", one.key],
      ["To enroll it", one.reason === "not_enrolled" ? advice(enroll) : ""],
      ["To change it", drain(one)],
    ])}
    ${one.tunnels.length ? section("Tunnels", table("Tunnels", TUNNELS, one.tunnels.map((each, key) => ({ ...each, key })))) : nothing}
    ${wrong(requests)}
    ${changes(events)}`;
}

// ---- clusters ----

const CLUSTERS = [
  ["Cluster", "cluster", one => link(one.cluster, "clusters", one.cluster)],
  ["State", "state", one => (one.silent ? mark("critical", "does not answer") : one.state)],
  ["Gateways", "gateways"],
  ["Versions", "versions"],
  ["Addresses", "addresses", one => one.addresses.join(", ")],
];
const GATEWAYS = [
  ["Gateway", "gateway"],
  ["Cluster", "cluster"],
  ["State", "mode", one => (one.current ? one.mode : mark("warning", "silent"))],
  ["Version", "version"],
];

function clusterRows({ cluster: own, clusters, gateways }) {
  // Without a directory there is this one alone.
  const listed = clusters.length ? clusters : [{ cluster: own, state: "alone", addresses: [], unreachable: {} }];
  return listed.map(one => {
    const its = gateways.filter(gateway => gateway.cluster === one.cluster);
    return {
      ...one,
      silent: Object.keys(one.unreachable).length > 0,
      gateways: its.length ? `${its.filter(gateway => gateway.current).length} of ${its.length} report` : "none reports here",
      versions: [...new Set(its.map(gateway => gateway.version))].join(", "),
    };
  });
}

// Who forwards how much to whom.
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
  return section("Requests of the last minute that another cluster answered",
    rows.length ? table("Forwarded requests", columns, rows) : html`<p>None.</p>`);
}

function clusters(found) {
  const rows = clusterRows(found);
  return html`<h2>Clusters</h2>
    ${list("Clusters", CLUSTERS, pick(rows, CLUSTERS, one => one.silent))}
    ${forwards(found)}`;
}

function cluster(found, events, { present }) {
  const id = route.ids[0];
  const one = clusterRows(found).find(({ cluster }) => cluster === id);
  if (!one) return html`<h2>${id}</h2><p>There is no such cluster in the directory.</p>`;
  const its = found.gateways.filter(gateway => gateway.cluster === id).map(one => ({ ...one, key: one.gateway }));
  return html`<h2>${id}</h2>
    ${about(present, "cluster", id)}
    ${facts([
      ["State", one.silent ? mark("critical", "does not answer") : one.state],
      ["Addresses", one.addresses.map(url => html`${url}${one.unreachable[url] ? `: ${one.unreachable[url]}` : ""}<br>`)],
      ["Apps that would move without it", advice(`smartgw owner --forecast --remove ${id}`)],
    ])}
    ${section("Gateways", its.length ? table("Gateways", GATEWAYS, its) : html`<p>None reports here.</p>`)}
    ${changes(events)}`;
}

// ---- names ----

const DOMAINS = [
  ["Domain", "domain", one => link(one.domain, "names", "domains", one.app_id, one.domain)],
  ["App", "app_id", one => link(one.app_id, "apps", one.app_id)],
  ["State", "state", one => state(one.mapped && !one.served, one.served ? "served" : `${one.state}, not served`)],
  ["What to do", "hint"],
];
const CERTIFICATES = [
  ["Name", "name"],
  ["State", "state", one => state(["failing", "missing"].includes(one.state), one.state)],
  ["Ends in", "not_after", one => (one.not_after ? lasting((Date.parse(one.not_after) - clock.now) / 1000) : "")],
  ["Next attempt (UTC)", "next_order_at", one => moment(one.next_order_at)],
  ["What to do", "hint", one => [one.reason, one.hint].filter(Boolean).join(": ")],
  ["To renew it", "", renew],
];
const ZONES = [["Zone", "zone"], ["Serial", "serial"], ["Records", "records"]];
const RECORDS = [["Type", "type"], ["Host", "host"], ["Value", "value"], ["What it does", "text"]];
const SEEN = [["Cluster", "cluster"], ["At (UTC)", "at", one => moment(one.at)], ["Result", "verdict"], ["Why", "reason"], ["Observed", "observed"]];

const tabs = (title, view, kinds) => html`<nav aria-label=${title}>${Object.entries(kinds).map(([name, text], place) =>
  html`<a href=${to(view, name)} aria-current=${(route.ids[0] ?? (place ? "" : name)) === name ? "page" : nothing}>${text}</a>`)}</nav>`;

const KINDS = { domains: "Domains", certificates: "Certificates", zones: "Zones" };
const kind = () => route.ids[0] ?? "domains";
const LISTS = {
  domains: ({ domains }) => list("Domains", DOMAINS,
    pick(domains.map(one => ({ ...one, key: `${one.domain} ${one.app_id}` })), DOMAINS, one => one.mapped && !one.served)),
  certificates: ({ certificates }) => list("Certificates", CERTIFICATES, pick(
    certificates.toSorted((a, b) => (a.not_after ?? "").localeCompare(b.not_after ?? "")), CERTIFICATES,
    one => ["failing", "missing"].includes(one.state))),
  zones: ({ zones }) => list("Zones", ZONES, pick(zones, ZONES)),
};

const names = found => html`<h2>Names</h2>
  ${tabs("Names", "names", KINDS)}
  ${found.error ? html`<p>${found.error.message}</p>` : (LISTS[kind()] ?? LISTS.domains)(found)}
  ${found.next_cursor ? html`<p class="quiet">The first ${MOST} only. Search for others.</p>` : nothing}`;

const domain = (one, { present }) => html`<h2>${one.domain}</h2>
  ${about(present, "domain", one.domain)}
  ${facts([
    ["App", link(one.app_id, "apps", one.app_id)],
    ["State", state(one.mapped && !one.served, one.served ? "served" : `${one.state}, not served`)],
    ["What to do", one.hint],
    ["Next attempt", one.next_check_at && `${moment(one.next_check_at)} UTC`],
    ["To look now", check(one)],
  ])}
  ${section(`Any one of these records in ${one.zone} proves it`, table("Records", RECORDS, one.expected.map(each => ({ ...each, key: `${each.type} ${each.name}` }))))}
  ${section("What was seen", table("What was seen", SEEN, Object.entries(one.checks).map(([cluster, seen]) => ({ cluster, ...seen }))))}`;

// ---- changes ----

const CHANGES = [
  ["Time (UTC)", "time", one => link(moment(one.time), "changes", "audit", one.request_id)],
  ["Change", "action"],
  ["Of", "subject"],
  ["By", "author"],
  ["At", "gateway"],
];
const COMPARED = [["Member", "name"], ["Before", "before"], ["After", "after"]];
const LOGS = { events: "Events of this gateway", audit: "Who changed what", rollouts: "Rollouts" };

const changed = content => html`<h2>Changes</h2>${tabs("Changes", "changes", LOGS)}${content}`;
const log = ({ events, found }) => changed(list("Events", EVENTS, { ...pick(newest(events), EVENTS), found, total: found }));
const audit = ({ changes, found }) => changed(list("Changes", CHANGES,
  { rows: changes.map((one, place) => ({ ...one, key: `${one.request_id} ${found - place}` })), found, total: found }));

// Members of members stand for themselves.
const flat = (value, name) => (value !== null && typeof value === "object" && !Array.isArray(value)
  ? Object.entries(value).flatMap(([inner, one]) => flat(one, name ? `${name} ${inner}` : inner))
  : [[name, Array.isArray(value) ? value.map(one => (typeof one === "object" ? JSON.stringify(one) : one)).join(", ") : `${value ?? ""}`]]);

function compared({ before, after }) {
  const [old, now] = [before, after].map(state => new Map(flat(state ?? {}, "")));
  return [...new Set([...old.keys(), ...now.keys()])]
    .map(name => ({ name, before: old.get(name) ?? "", after: now.get(name) ?? "" }))
    .filter(one => one.before !== one.after && !["etag", "updated_at"].includes(one.name));
}

const change = ({ changes }) => html`<h2>${[...new Set(changes.map(one => `${one.action} of ${one.subject}`))].join(", ")}</h2>
  ${changes.map(one => html`
    ${facts([["At", `${moment(one.time)} UTC, at ${one.gateway}`], ["By", one.author], ["Request id", one.request_id]])}
    ${one.truncated ? html`<p>It is too large to be kept here. The audit log has it.</p>` : table("Before and after", COMPARED, compared(one))}`)}`;

// ---- search ----

const URL_PARTS = /^(?:[a-z][\w+.-]*:\/\/|\/\/)?(?:[^/?#]*@)?([^/?#]*)([^#]*)/i;
const STEPS = [["Step", "step"], ["Result", "result"]];
const ATTEMPTS = [["Cluster", "cluster"], ["Hosts", "hosts", one => one.hosts.map(host => html`${link(host.host_id, "hosts", host.host_id)} `)], ["Note", "note"]];

function requested(text) {
  const [, host, path] = URL_PARTS.exec(text.trim());
  return `explain?host=${e(host || "-")}&path=${e(path.startsWith("/") ? path.replace(/[^!-~]+/g, e) : "/")}`;
}

function verdict({ outcome, status, reason, detail, attempts }) {
  if (outcome === "served") return "A host of this cluster answers.";
  if (outcome === "forwarded") return `The request is sent on to ${attempts[0].cluster}.`;
  if (outcome === "preflight") return "The gateway answers 204, since it is a preflight.";
  if (outcome === "api") return "The API of the gateway answers.";
  return html`${mark("critical", `${status} ${reason}`)}: ${detail}`;
}

const explained = (one, present) => section("A request to it now", html`<p>${verdict(one)}</p>
  ${one.app_id ? html`<p>App: ${link(one.app_id, "apps", one.app_id)}</p>${about(present, "app", one.app_id)}` : nothing}
  ${about(present, "domain", one.hostname)}
  ${table("Steps", STEPS, one.steps.map((each, number) => ({ ...each, key: number })))}
  ${one.attempts.length ? table("Who is asked, in this order", ATTEMPTS, one.attempts.map(each =>
    ({ ...each, key: `${each.role} ${each.cluster}`, note: each.circuit_open ? "set aside, for it keeps failing" : "" }))) : nothing}`);

function find(explanation, host, { requests = [] }, registered, { apps = [] }, overview, { present }) {
  const text = route.ids[0] ?? "";
  const known = [
    ...(host.error ? [] : [link(`Host ${text}: ${host.state}`, "hosts", text)]),
    ...(registered.error && !apps.some(one => one.app_id === text) ? [] : [link(`App ${text}`, "apps", text)]),
    ...overview.clusters.filter(one => one.cluster === text).map(() => link(`Cluster ${text}`, "clusters", text)),
    ...overview.gateways.filter(one => one.gateway === text).map(one => link(`Gateway ${text} of ${one.cluster}`, "clusters", one.cluster)),
  ];
  const isHostname = !explanation.error && (explanation.app_id || /[./]/.test(text));
  const similar = apps.filter(one => one.app_id !== text);
  return html`<h2>${text}</h2>
    ${requests.length ? wrong({ requests }) : nothing}
    ${known.map(one => html`<p>${one}</p>`)}
    ${isHostname ? explained(explanation, present) : nothing}
    ${requests.length || known.length || isHostname ? nothing : html`<p>Nothing is known of it: it is no app, host,
      cluster or gateway, and no request with this id went wrong lately at this gateway.</p>`}
    ${similar.length ? section("Apps with this text", html`<p>${similar.map(one => html`${link(one.app_id, "apps", one.app_id)} `)}</p>`) : nothing}`;
}

// ---- rollouts ----

const stage = one => state(one.reason, one.state.replace("_", " "));
const records = ({ records, record_count }, most) =>
  records.slice(0, most).join(", ") + (record_count > most ? ` and ${record_count - most} more` : "");
const ROLLOUTS = [
  ["Rollout", "id", one => link(one.id, "changes", "rollouts", one.id)],
  ["State", "state", stage],
  ["Wave", "wave", one => `${one.wave} of ${one.waves}`],
  ["Changes", "records", one => records(one, 2)],
  ["By", "author"],
  ["Made (UTC)", "created_at", one => moment(one.created_at)],
];
const WAVES = [
  ["Gateway", "gateway"],
  ["From wave", "wave"],
  ["Callers with the new rules", "callers", one => html`<progress aria-hidden="true" max="100" value=${one.callers}></progress> ${one.callers} %`],
  ["Answer", "status", one => html`${state(["refused", "silent"].includes(one.status), one.status)} ${one.error}`],
];
const SIDES = [
  ["Rules", "side"],
  ["Requests", "requests"],
  ["Went wrong", "errors", one => `${one.errors} (${((100 * one.errors) / (one.requests || 1)).toFixed(1)} %)`],
];

const underWay = some => (some.length ? section("Rollouts under way", table("Rollouts under way", ROLLOUTS, some)) : nothing);
const rollouts = found => changed(list("Rollouts", ROLLOUTS, pick(found.rollouts, ROLLOUTS)));

function rollout(one) {
  const { approvals, promote_after: pause } = one.strategy;
  const sides = Object.entries(one.traffic ?? {}).map(([side, count]) => ({ side, ...count }));
  return html`<h2>Rollout ${one.id}</h2>
    ${facts([
      ["State", html`${stage(one)}, for ${since(one.changed_at)}`],
      ["Why", one.reason],
      ["Wave", `${one.wave} of ${one.waves}`],
      ["Goes on by itself", pause !== null && one.state === "paused" ? `after ${lasting(pause)} and ${one.strategy.min_requests} requests under the new rules` : ""],
      ["Changes", records(one, 20)],
      ["By", one.author],
      ["Note", one.note],
      ["Approvals", approvals ? `${one.approved_by.length} of ${approvals} ${one.approved_by.join(", ")}` : ""],
      ["Led by", one.leader],
      ...one.actions.map(act => [`To ${act} it`, steer(one, act)]),
      ["To undo it", one.state === "complete" ? advice(`smartgw rollback ${one.generation}`) : ""],
    ])}
    ${sides.length ? section("Requests in this wave", table("Requests in this wave", SIDES, sides)) : nothing}
    ${section("Gateways", table("Gateways", WAVES, one.gateways))}`;
}

// ---- all ----

const event = id => `events?match=${e(id)}&last=8`;

// Returns [title, paths, draw, drawsErrors]: `draw` gets the answers for the paths, and the problems.
export function viewed() {
  const [id, ...more] = route.ids;
  const text = id ?? "";
  switch (route.view) {
    case "apps":
      return id === undefined
        ? ["Apps", [`overview/apps?${asked()}`], found => html`<h2>Apps</h2>${list("Apps", APPS, { ...found, rows: found.apps })}`]
        : [id, [`apps/${e(id)}`, `discovery/owner?app=${e(id)}`, `traffic/${e(id)}${route.host ? `?host=${e(route.host)}` : ""}`, `requests?app=${e(id)}`,
            `overview/hosts?app=${e(id)}`, `domains?app_id=${e(id)}`, event(id), `apps/${e(id)}/routes`], app, true];
    case "hosts":
      return id === undefined
        ? ["Hosts", [`overview/hosts?${asked()}`], found => html`<h2>Hosts</h2>${list("Hosts", HOSTS, { ...found, rows: found.hosts })}`]
        : [id, [`hosts/${e(id)}`, `requests?host=${e(id)}`, event(id)], host];
    case "clusters":
      return id === undefined
        ? ["Clusters", ["overview/clusters"], clusters]
        : [id, ["overview/clusters", event(id)], cluster];
    case "names":
      if (more.length === 2) return [more[1], [`apps/${e(more[0])}/domains/${e(more[1])}`], domain];
      return ["Names", [{ certificates: "certificates", zones: `dns/zones?limit=${MOST}` }[id] ?? `domains?limit=${MOST}`], names, true];
    case "changes":
      if (id === "rollouts") return more.length ? [`Rollout ${more[0]}`, [`rollouts/${e(more[0])}`], rollout] : ["Changes", ["rollouts"], rollouts];
      if (more.length) return ["Change", [`changes/${e(more[0])}`], change];
      return id === "audit"
        ? ["Changes", [`changes?match=${e(route.match)}&limit=${route.rows}`], audit]
        : ["Changes", [`events?match=${e(route.match)}&last=${route.rows}`], log];
    case "find":
      return [text, [requested(text), `hosts/${e(text)}`, `requests?id=${e(text)}`, `apps/${e(text)}`,
        `overview/apps?match=${e(text)}&limit=10`, "overview/clusters"], find, true];
    default:
      return ["Now", ["overview/clusters", "events?last=8", "traffic", "rollouts"], now];
  }
}
