// The custom domains of all apps, or the domains and certificates of one app.
import { get } from "../core/api.js";
import { humanize } from "../core/format.js";
import { href, setQuery } from "../core/router.js";
import { isOperator } from "../core/session.js";
import {
  button,
  card,
  emptyState,
  html,
  listQuery,
  nothing,
  page,
  segmented,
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

const PREVIEW_ROWS = 20;

/** @typedef {import("../ui/table.js").Column} Column */

/** @param {any} claim */
function rowAction(claim) {
  const actionButton = hasEnded(claim) ? addAgainButton : removeDomainButton;
  return actionButton(claim, { small: true });
}

/** @type {Column} */
const APP_COLUMN = {
  title: "App",
  cell: ({ app_id }) => html`<a href=${href("apps", app_id)}>${app_id}</a>`,
};

/** @param {any} claim */
function statusCell(claim) {
  const { reason, message } = claim.status;
  return [domainStatus(claim), reason ? html`<div class="cell-note">${message}</div>` : nothing];
}

/** @param {Record<string, string>} query */
function filters({ status = "", ready_to_switch = "", label }) {
  const states = segmented({
    label: "Status",
    options: ["", "live", "degraded", "pending", "read_only", "down"].map((value) => ({
      value,
      label: humanize(value || "all"),
    })),
    value: status,
    onChange: (value) => setQuery({ status: value, cursor: "" }),
  });
  const readiness = segmented({
    label: "Ready to switch",
    options: [
      { value: "", label: "Any" },
      { value: "true", label: "Ready to switch" },
      { value: "false", label: "Not ready" },
    ],
    value: ready_to_switch,
    onChange: (value) => setQuery({ ready_to_switch: value, cursor: "" }),
  });
  const onClick = () => setQuery({ label: "", cursor: "" });
  const clear = label ? button({ label: `Clear ${label}`, small: true, onClick }) : nothing;
  return [states, readiness, clear];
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
      { title: "Domain", cell: (claim) => html`<a href=${domainHref(claim)}>${claim.domain}</a>` },
      ...(appId ? [] : [APP_COLUMN]),
      { title: "Status", cell: statusCell },
      { title: "Labels", cell: domainLabels },
      { title: "Actions", actions: true, cell: rowAction },
    ],
    rows: list.domains,
    key: (claim) => `${claim.domain} ${claim.app_id}`,
    found: list.found,
    nextCursor: list.next_cursor,
    search: true,
    toolbar: filters(query),
    empty: isFiltered ? "No domains match the filter" : noDomains,
  });
}

/**
 * @param {any} list
 * @param {string} appId
 */
function certificateCard(list, appId) {
  if (!list?.certificates.length) return nothing;
  const showAll = button({
    label: "Show all",
    small: true,
    href: href("certificates", { match: appId }),
  });
  const actions = [list.next_cursor ? showAll : nothing, uploadButton({ small: true })];
  return card(
    { title: "Certificates", actions },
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
      !app && isOperator() ? get("dns/zones", { limit: PREVIEW_ROWS }) : null,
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
