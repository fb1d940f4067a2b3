// The overview tab of an app.
import { get, getOrNull, path } from "../core/api.js";
import { count, humanize } from "../core/format.js";
import { href } from "../core/router.js";
import {
  button,
  card,
  copyable,
  coverageNote,
  details,
  emptyState,
  html,
  nothing,
  notice,
  page,
  rangePicker,
  stats,
  table,
} from "../ui/index.js";
import { certificatesCard, domainsCard, keysCard, routesCard, usageCard } from "./app/cards.js";
import { budgetsCard, loadBudgets, loadModels, modelsCard } from "./app/models.js";
import { loadOutages, outagesCard } from "./app/outages.js";
import { hostColumns, hostKey, hostsStat } from "./hosts/columns.js";
import { labelList, optional, tenantLink, unsorted, viewAll } from "./shared/common.js";
import { loadProblems, problemList, statusNotice } from "./shared/problems.js";
import { requestTable } from "./shared/request-table.js";
import { loadTraffic, trafficCharts, trafficStats } from "./shared/traffic.js";

/** @import { App, AvoidedHost, Host, Problem } from "./shared/types.js" */

const MAX_HOSTS = 10;
const MAX_REQUESTS = 5;
const MAX_LISTED = 50;
const CONFIGURATION_MAX_AGE_MS = 30_000;

/** @type {{params: object, loadedAt: number, data: any} | null} */
let cachedConfiguration = null;

/** @param {string} app */
async function fetchConfiguration(app) {
  const [record, routes, domains, certificates, keys] = await Promise.all([
    optional(get(path`apps/${app}`)),
    optional(get(path`apps/${app}/routes`)),
    optional(get("domains", { app_id: app, limit: MAX_LISTED })),
    optional(get("certificates", { app, limit: MAX_LISTED })),
    optional(get("keys", { app, limit: MAX_LISTED })),
  ]);
  const filters = { app, tenant: record?.tenant ?? undefined, group_by: "model" };
  const usage = record?.protocol === "llm" ? await optional(get("usage", filters)) : null;
  const hasBudgets = record?.protocol === "llm" || record?.budget;
  const budgets = hasBudgets ? await loadBudgets(app) : undefined;
  return { record, routes, domains, certificates, keys, usage, budgets };
}

/**
 * Loads what rarely changes less often than the traffic, to stay within the API's rate limit.
 * @param {Record<string, string>} params A new object each time the page is opened.
 */
async function loadConfiguration(params) {
  const cached = cachedConfiguration;
  if (cached?.params === params && Date.now() - cached.loadedAt < CONFIGURATION_MAX_AGE_MS)
    return cached.data;
  const data = await fetchConfiguration(params.app);
  const isPartial = data.certificates?.complete === false;
  cachedConfiguration = isPartial ? null : { params, loadedAt: Date.now(), data };
  return data;
}

/**
 * Returns the problems of the app, its hosts and its domains.
 * @param {any} data
 * @returns {Problem[]}
 */
function relatedProblems({ app, hosts, problems, domains }) {
  const domainNames = domains?.domains.map((/** @type {any} */ item) => item.domain) ?? [];
  /** @type {Record<string, string[]>} */
  const names = {
    app: [app.app_id],
    host: hosts.hosts.map((/** @type {Host} */ host) => host.host_id),
    domain: domainNames,
    certificate: domainNames,
  };
  const shownAsNotices = ["app_down", "app_failing", "host_avoided"];
  return problems.active.filter(
    (/** @type {Problem} */ { id, subject }) =>
      !shownAsNotices.includes(id) && names[subject.kind]?.includes(subject.name),
  );
}

/**
 * @param {App} app
 * @param {{hosts: Host[], found: number, note: string | null}} list
 * @param {boolean} isCatalog Its hosts belong to the apps of its deployments.
 */
function hostsCard(app, { hosts, found, note }, isCatalog) {
  const addHost = { label: "Add host", right: "write", href: href("apps", app.app_id, "connect") };
  const empty = emptyState({
    icon: "hdd-stack",
    title: note ? "No hosts are known" : "No hosts",
    text: `${note ?? ""} Connect the machine that runs this app with one command.`,
    action: button({ ...addHost, icon: "plus-lg", kind: "primary" }),
  });
  const actions = html`${found > hosts.length ? viewAll("hosts", href("hosts", { app: app.app_id })) : nothing}
  ${hosts.length && !isCatalog ? button({ ...addHost, icon: "plus-lg", small: true }) : nothing}`;
  const columns = unsorted(hostColumns({ withApps: false }));
  return card(
    { title: "Hosts", actions },
    table({ label: "Hosts", columns, rows: hosts, key: hostKey, empty }),
  );
}

/**
 * @param {App & {errors: Record<string, number>}} app
 * @param {any[]} requests
 */
function requestsCard(app, requests) {
  const errors = Object.entries(app.errors).map(([reason, total]) => `${count(total)} ${reason}`);
  return card(
    {
      title: "Recent failed requests",
      subtitle: errors.length ? `Gateway errors in the last minute: ${errors.join(", ")}.` : "",
      actions: viewAll("requests", href("apps", app.app_id, "requests")),
    },
    requestTable({ rows: requests }),
  );
}

/**
 * @param {App} app
 * @param {any} record Null if the app is not registered.
 */
function detailsCard(app, record) {
  return card(
    { title: "Details" },
    details([
      ["URL", app.url && copyable(app.url)],
      ["State", app.state ? humanize(app.state) : "Announced by its hosts, but not registered"],
      [
        "Owner cluster",
        record?.moving_to ? `${app.owner}, moving to ${record.moving_to}` : app.owner,
      ],
      ["Tenant", app.tenant && tenantLink(app.tenant)],
      ["Labels", labelList(record?.labels)],
      ["Hostnames", record?.served.length > 1 && record.served.join(", ")],
      ["Listener", record?.listener],
      ["Rate limit", record?.limit && `${count(record.limit)} requests per caller per minute`],
      ["CORS origins", record?.origins.join(", ")],
    ]),
  );
}

/** @param {AvoidedHost[]} avoided */
function avoidedNotice(avoided) {
  if (avoided.length === 0) return nothing;
  const names = avoided.map(({ host, cluster, message }) => `${host} in ${cluster} (${message})`);
  return notice("warning", `Requests avoid ${names.join(", ")}.`);
}

function notFound() {
  return emptyState({
    icon: "box",
    title: "App not found",
    text: "This app is not registered, and no host announces it.",
    action: button({ label: "Go to apps", href: href("apps") }),
  });
}

/** @type {import("../core/router.js").View} */
export default {
  title: ({ params }) => params.app,

  async load(route) {
    const appId = route.params.app;
    const app = await getOrNull(path`traffic/apps/${appId}`);
    if (!app) return null;
    const [problems, traffic, hosts, { requests }, outages, configuration] = await Promise.all([
      loadProblems(),
      loadTraffic(route),
      get("hosts", { app: appId, limit: MAX_HOSTS }),
      get("requests", { app: appId, failed: "true", limit: MAX_REQUESTS }),
      loadOutages(route, { app: appId }),
      loadConfiguration(route.params),
    ]);
    const models = configuration.record?.catalog ? await loadModels(route) : undefined;
    return { app, problems, traffic, hosts, requests, outages, models, ...configuration };
  },

  render(data) {
    if (!data) return page({}, notFound());
    const { app, traffic, hosts, requests, record, routes, domains, certificates, keys, usage } =
      data;
    const routed = record?.catalog || (routes?.routes.length && app.status.reason !== "no_hosts");
    const hostList =
      routed && !hosts.found ? nothing : hostsCard(app, hosts, Boolean(record?.catalog));
    return page(
      {},
      html`${statusNotice(app.status)} ${avoidedNotice(app.avoided)}
      ${problemList(relatedProblems(data))} ${coverageNote(app.coverage)}
      ${hosts.found ? nothing : hostList}
      ${stats([trafficStats(app.stats), app.hosts.total ? hostsStat(app) : nothing])}
      ${data.models === undefined ? nothing : modelsCard(app.app_id, data.models)}
      ${data.budgets === undefined ? nothing : budgetsCard(record, data.budgets)}
      <div class="page-heading"><h2>Traffic</h2>${rangePicker()}</div>
      ${trafficCharts(traffic)} ${hosts.found ? hostList : nothing} ${outagesCard(data.outages)}
      ${requestsCard(app, requests)}
      <div class="two-columns">
        ${detailsCard(app, record)}
        ${record?.catalog ? nothing : routesCard(app.app_id, app.state ? routes?.routes : [])}
        ${domainsCard(app.app_id, domains?.domains)} ${certificatesCard(certificates)}
        ${keysCard(app.app_id, keys?.keys)}
        ${record?.protocol === "llm" ? usageCard(app.app_id, usage?.usage) : nothing}
      </div>`,
    );
  },
};
