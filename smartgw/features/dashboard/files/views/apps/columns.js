// The columns of app tables.
import { accessBadge, html, statusBadge } from "../../ui/index.js";
import {
  appLink,
  healthyOfTotal,
  TRAFFIC_COLUMNS,
  tenantColumn,
  unsorted,
} from "../shared/common.js";

/** @import { Column } from "../../ui/table.js" */
/** @import { App } from "../shared/types.js" */

/** @param {App} app */
function nameCell({ app_id, url }) {
  return html`${appLink(app_id)}<span class="cell-note">${url?.replace(/^https?:\/\/|\/$/g, "")}</span>`;
}

/**
 * @param {App} app
 * @param {boolean} hasRoom Whether the table is wide enough for the status's message.
 */
function statusCell({ status }, hasRoom) {
  const standbys = status.reads_served_by.join(", ");
  const cause = hasRoom && status.reason ? status.message : "";
  const note = standbys ? `Served from ${standbys}` : cause;
  return html`${statusBadge(status)}<span class="cell-note">${note}</span>`;
}

/** @returns {Column[]} */
export function appColumns() {
  return [
    { title: "App", sort: "app_id", cell: nameCell },
    { title: "Status", cell: (app) => statusCell(app, true) },
    { title: "Access", cell: ({ access }) => (access ? accessBadge(access) : "–") },
    ...tenantColumn(),
    { title: "Owner cluster", cell: (app) => app.owner ?? "–" },
    {
      title: "Healthy hosts",
      numeric: true,
      cell: ({ hosts }) => (hosts.total ? healthyOfTotal(hosts) : "–"),
    },
    ...TRAFFIC_COLUMNS,
  ];
}

/** @type {Column[]} */
export const COMPACT_APP_COLUMNS = [
  { title: "App", cell: (app) => appLink(app.app_id) },
  { title: "Status", cell: (app) => statusCell(app, false) },
  ...unsorted(TRAFFIC_COLUMNS),
];
