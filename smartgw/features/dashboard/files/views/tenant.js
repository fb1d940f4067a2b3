// One customer at a glance, for whoever supports them and for the customer. Each request is
// limited to this tenant, so the page costs the same however many others there are.
import { ApiError, get, getOrNull, path } from "../core/api.js";
import { ago, count, now } from "../core/format.js";
import { href } from "../core/router.js";
import { can, isOperator, seesSeveralTenants, session } from "../core/session.js";
import {
  badge,
  card,
  coverageNote,
  findNames,
  html,
  icon,
  nothing,
  notice,
  page,
  table,
  unknownName,
} from "../ui/index.js";
import { loadOutages, outagesCard } from "./app/outages.js";
import { appColumns } from "./apps/columns.js";
import { domainColumns } from "./domains.js";
import { DEFAULT_TENANT, optional, unsorted, viewAll } from "./shared/common.js";
import { changesCard, itemCard } from "./shared/item-card.js";
import { statusNotice } from "./shared/problems.js";
import { limitsCard, tenantBadge, tenantButtons } from "./tenant/actions.js";
import { quotasCard } from "./tenant/quotas.js";
import { totals } from "./usage.js";

/** @import { Route } from "../core/router.js" */
/** @import { App } from "./shared/types.js" */

const MAX_ROWS = 10;
const MAX_ITEMS = 5;
const MAX_NOTICES = 3;
/** The API sorts domains by name, so the page looks for broken ones among this many. */
const MAX_DOMAINS = 100;
const LISTS = {
  hosts: "Hosts",
  requests: "Requests",
  certificates: "Certificates",
  keys: "API keys",
  rollouts: "Rollouts",
};

/** @param {Route} route */
function nameIn({ params }) {
  return params.tenant ?? session.tenants?.[0] ?? "";
}

/**
 * Returns the statuses of the first broken apps. A list that is filtered by tenant has the tenant's
 * advice, so they are read again for the advice to this user.
 * @param {App[]} apps
 */
async function brokenStatuses(apps) {
  const broken = apps.filter(({ status }) => status.reason && !status.chosen).slice(0, MAX_NOTICES);
  const read = await Promise.all(broken.map((app) => getOrNull(path`traffic/apps/${app.app_id}`)));
  return read.filter(Boolean).map((app) => app.status);
}

/** @param {Route} route */
async function load(route) {
  const found = await findNames("tenant", nameIn(route));
  if (!found.match)
    throw new ApiError(404, { message: unknownName("tenant", nameIn(route), found) });
  const tenant = found.match.name;
  const to = new Date(now()).toISOString().slice(0, 10);
  const month = { tenant, from: `${to.slice(0, 8)}01`, to };
  const [record, { quotas }, apps, domains, outages, usage, tokens, changes] = await Promise.all([
    getOrNull(path`tenants/${tenant}`),
    get(path`tenants/${tenant}/quotas`),
    get("traffic/apps", { tenant, limit: MAX_ROWS }),
    get("domains", { tenant, limit: MAX_DOMAINS, count: true }),
    loadOutages(route, { tenant }),
    optional(get("usage", { ...month, group_by: "day" })),
    get(path`tenants/${tenant}/tokens`, { limit: MAX_ITEMS }),
    optional(get("changes", { tenant, limit: MAX_ITEMS })),
  ]);
  const statuses = await brokenStatuses(apps.apps);
  return {
    record: { tenant, ...record },
    quotas,
    apps,
    statuses,
    domains,
    outages,
    month,
    usage,
    tokens,
    changes,
  };
}

/**
 * @param {string} title Also names the view that has the whole list.
 * @param {string} tenant
 * @param {Pick<import("../ui/table.js").TableOptions, "columns" | "rows" | "key"> & {found: number}} list
 */
function listCard(title, tenant, { found, rows, ...options }) {
  const section = title.toLowerCase();
  const shown = rows.slice(0, MAX_ROWS);
  const subtitle = found > shown.length && `${shown.length} of ${count(found)}.`;
  return card(
    { title, subtitle, actions: viewAll(section, href(section, { tenant })), flush: true },
    shown.length
      ? table({ label: title, rows: shown, ...options })
      : html`<p class="card-note">No ${section}.</p>`,
  );
}

/** @param {any} claim */
function urgency({ status, state }) {
  if (state === "released") return 3;
  return status.chosen ? 1 : 2 * Number(!status.reason);
}

/**
 * @param {string} tenant
 * @param {{tokens: any[], found: number}} list
 */
function tokensCard(tenant, { tokens, found }) {
  const items = tokens.map(({ name, permissions, apps, expires, expired, last_used }) => ({
    name,
    note: [
      permissions.join(", "),
      apps && `only ${apps.join(", ")}`,
      last_used ? `used ${ago(last_used)}` : "never used",
    ]
      .filter(Boolean)
      .join(" · "),
    value: expired
      ? badge("warning", "Expired")
      : html`<span class="text-muted">${expires ? `Expires ${ago(expires)}` : "Does not expire"}</span>`,
  }));
  return itemCard({
    title: "API tokens",
    subtitle: found > tokens.length && `The newest ${tokens.length} of ${count(found)}.`,
    target: isOperator() && can("admin") ? href("tokens", { tenant }) : undefined,
    items,
    empty:
      tenant === DEFAULT_TENANT && !can("admin")
        ? "Listing these tokens needs the admin permission."
        : "No API tokens.",
  });
}

/** @param {Awaited<ReturnType<typeof load>>} data */
function render({
  record,
  quotas,
  apps,
  statuses,
  domains,
  outages,
  month,
  usage,
  tokens,
  changes,
}) {
  const { tenant } = record;
  const title = html`<span class="me-2">${tenant}</span>${tenantBadge(record)}`;
  const back = html`<a class="back-link" href=${href("tenants")}>${icon("chevron-left")} Tenants</a>`;
  const links = Object.entries(LISTS).map(
    ([section, label]) => html`<a href=${href(section, { tenant })}>${label}</a>`,
  );
  const suspended =
    "This tenant is suspended, so its apps are not served and its tokens cannot make changes.";
  const body = [
    record.suspended && !session.suspended ? notice("neutral", suspended) : nothing,
    statuses.map(statusNotice),
    coverageNote(apps.coverage),
    listCard("Apps", tenant, {
      columns: unsorted(appColumns()),
      rows: apps.apps,
      key: (app) => app.app_id,
      found: apps.found,
    }),
    listCard("Domains", tenant, {
      columns: domainColumns({ withApp: true }),
      rows: [...domains.domains].sort((left, right) => urgency(left) - urgency(right)),
      key: (claim) => `${claim.domain} ${claim.app_id}`,
      found: domains.found,
    }),
    apps.found || outages?.outages.length !== 0 ? outagesCard(outages) : nothing,
    html`<div class="page-heading"><h2>Usage this month</h2>${viewAll("usage", href("usage", month))}</div>`,
    usage ? totals(usage.total) : notice("info", "The usage is not available right now."),
    quotasCard(record, quotas),
    html`<div class="two-columns">
      ${changesCard(changes, { tenant })}
      <div class="stack">${tokensCard(tenant, tokens)} ${limitsCard(record)}</div>
    </div>`,
  ];
  const subtitle = html`<span class="links">${links}</span>`;
  return html`${seesSeveralTenants() ? back : nothing}
  ${page({ title, subtitle, actions: tenantButtons(record, apps.found > 0) }, body)}`;
}

/** @type {import("../core/router.js").View} */
export default { title: nameIn, interval: 15_000, load, render };
