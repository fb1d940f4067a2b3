// Helpers shared by the views that show the state of the installation.
import { ApiError } from "../../core/api.js";
import { count, humanize, millis, percent, rate } from "../../core/format.js";
import { href, route } from "../../core/router.js";
import { seesSeveralTenants } from "../../core/session.js";
import { button, html, loadStyles } from "../../ui/index.js";

/** @import { Column } from "../../ui/table.js" */
/** @import { HostCounts, Stats } from "./types.js" */

loadStyles(new URL("./status.css", import.meta.url));

/** The platform's own tenant. */
export const DEFAULT_TENANT = "default";
/** Stands for something that `optional` could not load, which must not look like an empty list. */
export const UNAVAILABLE = "This could not be loaded.";
export const CERTIFICATES_UNREAD =
  "Some certificates may be missing, because this gateway is still reading them.";

/**
 * Resolves to null if the API responds with an error. A view must still show its problems while
 * the shared state is unavailable, or when the installation has none.
 * @param {Promise<any>} response
 */
export async function optional(response) {
  try {
    return await response;
  } catch (error) {
    if (error instanceof ApiError && [400, 403, 404, 409, 501, 503].includes(error.status))
      return null;
    throw error;
  }
}

/** @param {string} appId */
export function appLink(appId) {
  return html`<a href=${href("apps", appId)}>${appId}</a>`;
}

/** @param {string} tenant */
export function tenantLink(tenant) {
  return html`<a href=${href("tenants", tenant)}>${tenant}</a>`;
}

/**
 * Returns the column that names each row's tenant, unless the page shows only one tenant.
 * @returns {Column[]}
 */
export function tenantColumn() {
  if (route.params.app || route.params.tenant || !seesSeveralTenants()) return [];
  return [{ title: "Tenant", cell: ({ tenant }) => (tenant ? tenantLink(tenant) : "–") }];
}

/** @param {Record<string, string>} [labels] */
export function labelList(labels = {}) {
  return Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(", ");
}

/**
 * @param {string} hostId
 * @param {string | null} [cluster]
 */
export function hostLink(hostId, cluster) {
  return html`<a href=${href("hosts", hostId, { cluster })}>${hostId}</a>`;
}

/** @param {HostCounts} hosts */
export function healthyOfTotal({ healthy, total }) {
  return `${count(healthy)} of ${count(total)}`;
}

/**
 * A bar that shows how much of a limit is used.
 * @param {string} tone As for `badge`.
 * @param {number} share 1 at the limit.
 * @param {unknown} label
 */
export function meter(tone, share, label) {
  return html`<div class="meter tone-${tone}" title="${percent(share)} used">
    <span>${label}</span>
    <svg aria-hidden="true"><rect width="${100 * Math.min(1, share)}%" height="100%"></rect></svg>
  </div>`;
}

export function addAppButton() {
  return button({
    label: "Add app",
    icon: "plus-lg",
    kind: "primary",
    right: "write",
    href: href("add-app"),
  });
}

/**
 * A button in the heading of a card that opens the complete view.
 * @param {string} what
 * @param {string} target
 */
export function viewAll(what, target) {
  return button({
    label: "View all",
    ariaLabel: `View all ${what}`,
    kind: "plain",
    small: true,
    href: target,
  });
}

/** @param {{stats: Stats, status?: {chosen?: boolean}}} row */
function errorRatio({ stats, status }) {
  const isFault = stats.failed && !status?.chosen;
  return html`<span class=${isFault ? "has-errors" : ""}>${percent(stats.error_ratio)}</span>`;
}

/** @type {Column[]} The traffic of the last minute, for rows that have `stats`. */
export const TRAFFIC_COLUMNS = [
  { title: "Requests", sort: "rate", numeric: true, cell: ({ stats }) => rate(stats.rate) },
  { title: "Errors", sort: "failed", numeric: true, cell: errorRatio },
  { title: "p95", sort: "p95_ms", numeric: true, cell: ({ stats }) => millis(stats.p95_ms) },
];

/**
 * Returns columns for an excerpt of a list, which cannot be sorted.
 * @param {Column[]} columns
 */
export function unsorted(columns) {
  return columns.map((column) => ({ ...column, sort: undefined }));
}

/** @type {Record<string, string>} The reasons whose names make sense only inside the gateway. */
const HOST_REASONS = {
  lease_expired: "No heartbeat",
  left: "Shut down",
  restored: "Being verified",
  stale: "Wrong clock",
  tunnels_lost: "Disconnected",
  verification: "Verification failed",
};

/** @param {string} reason Why a host has its state. */
export function hostReason(reason) {
  return HOST_REASONS[reason.split(":")[0]] ?? humanize(reason);
}
