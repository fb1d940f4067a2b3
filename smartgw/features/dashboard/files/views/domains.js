// The custom domains of all apps, or the domains and certificates of one app.
import { get } from "../core/api.js";
import { href } from "../core/router.js";
import { isOperator } from "../core/session.js";
import {
  button,
  card,
  emptyState,
  filterChips,
  html,
  listQuery,
  nothing,
  notice,
  page,
  selectFilter,
  table,
} from "../ui/index.js";
import { certificateColumns, uploadButton } from "./certificates/shared.js";
import {
  addAgainButton,
  addDomainButton,
  domainHref,
  domainLabels,
  domainStatus,
  hasEnded,
  removeDomainButton,
} from "./domains/actions.js";
import { appLink, CERTIFICATES_UNREAD, tenantColumn } from "./shared/common.js";

const PREVIEW_ROWS = 20;
const STATUSES = {
  live: "Live",
  degraded: "Degraded",
  pending: "Pending",
  read_only: "Read-only",
  down: "Down or paused",
};

/** @typedef {import("../ui/table.js").Column} Column */

/** @param {any} claim */
function rowAction(claim) {
  const actionButton = hasEnded(claim) ? addAgainButton : removeDomainButton;
  return actionButton(claim, { small: true });
}

/** @param {any} claim */
function nameCell(claim) {
  const { domain, unicode_name: unicode, redirect_to: target } = claim;
  const redirect = claim.redirect_active
    ? `Redirects to ${target}`
    : `Inactive redirect to ${target}`;
  const notes = [unicode && domain, target && redirect, domainLabels(claim)];
  return html`<a class="hostname" href=${domainHref(claim)}>${unicode ?? domain}</a>
    ${notes.filter((note) => note?.length).map((note) => html`<div class="cell-note">${note}</div>`)}`;
}

/** @param {any} claim */
function statusCell(claim) {
  const { reason, message } = claim.status;
  return [domainStatus(claim), reason ? html`<div class="cell-note">${message}</div>` : nothing];
}

/**
 * @param {{withApp: boolean}} options
 * @returns {Column[]}
 */
export function domainColumns({ withApp }) {
  /** @type {Column} */
  const app = { title: "App", cell: (claim) => appLink(claim.app_id) };
  return [
    { title: "Domain", cell: nameCell },
    { title: "Status", cell: statusCell },
    ...(withApp ? [app] : []),
    ...tenantColumn(),
  ];
}

function filters() {
  return [
    selectFilter("status", "Status", STATUSES),
    selectFilter("ready_to_switch", "Ready to switch", { true: "Yes", false: "No" }),
    filterChips({ label: "Label" }),
  ];
}

/**
 * @param {any} list
 * @param {string | undefined} appId
 * @param {Record<string, string>} query
 */
function domainTable(list, appId, query) {
  const noDomains = emptyState({
    icon: "globe2",
    title: "No custom domains yet",
    text: "Add a domain such as shop.example.com, create one DNS record, and the gateways serve it.",
    action: addDomainButton(appId),
  });
  const isFiltered = query.status || query.label || query.ready_to_switch;
  return table({
    label: "Domains",
    columns: [
      ...domainColumns({ withApp: !appId }),
      { title: "Actions", actions: true, cell: rowAction },
    ],
    rows: list.domains,
    key: (claim) => `${claim.domain} ${claim.app_id}`,
    found: list.found,
    nextCursor: list.next_cursor,
    search: true,
    byTenant: true,
    toolbar: filters(),
    empty: isFiltered ? "No domains match the filter" : noDomains,
  });
}

/**
 * @param {any} list
 * @param {string} appId
 */
function certificateCard(list, appId) {
  const subtitle = list?.complete === false && CERTIFICATES_UNREAD;
  if (!list?.certificates.length) return subtitle ? notice("info", subtitle) : nothing;
  const showAll = button({
    label: "Show all",
    small: true,
    href: href("certificates", { match: appId }),
  });
  const actions = [list.next_cursor ? showAll : nothing, uploadButton({ small: true })];
  return card(
    { title: "Certificates", subtitle, actions },
    table({
      label: "Certificates",
      columns: certificateColumns({ withApp: false }),
      rows: list.certificates,
      key: (certificate) => `${certificate.name} ${certificate.etag}`,
    }),
  );
}

/** @param {any} list */
function zoneCard(list) {
  if (!list?.zones.length) return nothing;
  const subtitle = html`${list.next_cursor ? `The first ${PREVIEW_ROWS} zones. ` : ""}Manage them with <code>smartgw zones</code>.`;
  return card(
    { title: "DNS zones that the gateways host", subtitle },
    table({
      label: "DNS zones",
      columns: [
        { title: "Zone", cell: ({ zone }) => zone },
        { title: "Records", numeric: true, cell: ({ records }) => records },
        { title: "Serial", numeric: true, cell: ({ serial }) => serial },
      ],
      rows: list.zones,
    }),
  );
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Domains",
  async load(route) {
    const { app } = route.params;
    const { status, label, ready_to_switch } = route.query;
    const [domains, certificates, zones] = await Promise.all([
      get("domains", {
        ...listQuery(route),
        count: true,
        app_id: app,
        status,
        label,
        ready_to_switch,
      }),
      app ? get("certificates", { app, limit: PREVIEW_ROWS }) : null,
      !app && !route.query.tenant && isOperator()
        ? get("dns/zones", { limit: PREVIEW_ROWS })
        : null,
    ]);
    return { domains, certificates, zones };
  },
  render: ({ domains, certificates, zones }, { params: { app }, query }) =>
    page(
      {
        title: "Domains",
        subtitle: `Serve ${app ? "this app" : "apps"} at your own domain names.`,
        actions: addDomainButton(app),
      },
      [domainTable(domains, app, query), certificateCard(certificates, app), zoneCard(zones)],
    ),
};
