// The API keys of all apps, or of one app.
import { get, getOrNull, path } from "../core/api.js";
import { count, now } from "../core/format.js";
import { href } from "../core/router.js";
import {
  badge,
  button,
  emptyState,
  html,
  listQuery,
  nothing,
  notice,
  page,
  table,
  time,
} from "../ui/index.js";
import { createKey, keyName, requireKey, revokeKey, rotateKey } from "./keys/dialogs.js";
import { DEFAULT_TENANT, optional, tenantColumn } from "./shared/common.js";

const MAX_APPS_SHOWN = 3;
const NO_BALANCES = "The budgets could not be loaded, so an active key may have exhausted its own.";

/** @param {string | null} moment */
function isPast(moment) {
  return moment !== null && Date.parse(moment) <= now();
}

/**
 * Returns a key's budget with the fewest units left, or undefined if it has used none.
 * @param {any} key
 * @param {any[]} budgets
 */
function tightestBudget(key, budgets) {
  const applies = (/** @type {any} */ { tenant, caller, group }) =>
    tenant === key.tenant && (group ? group === key.budget_group : caller === key.id);
  return budgets.filter(applies).sort((left, right) => left.remaining - right.remaining)[0];
}

/** @param {any} key */
function status(key) {
  if (key.revoked_at) return badge("neutral", "Revoked");
  if (isPast(key.expires)) return badge("warning", "Expired");
  if (key.balance?.state === "exhausted") {
    return html`${badge("critical", "Budget exhausted")}
      <div class="small text-muted">Resets ${time(key.balance.resets_at)}</div>`;
  }
  if (key.rotating_until && !isPast(key.rotating_until)) {
    return html`${badge("info", "Rotating")}
      <div class="small text-muted">Old secret ends ${time(key.rotating_until)}</div>`;
  }
  return badge("ok", "Active");
}

/** @param {any} key */
function nameCell(key) {
  const id = html`<code>${key.id}</code>`;
  if (!key.labels.name) return id;
  return html`<div class="fw-medium text-break">${key.labels.name}</div>${id}`;
}

/** @param {any} key */
function appsCell({ apps }) {
  const shown = apps.slice(0, MAX_APPS_SHOWN).map((/** @type {string} */ app) => {
    if (app.includes("*")) return html`<div><code>${app}</code></div>`;
    return html`<div><a href=${href("apps", app, "keys")}>${app}</a></div>`;
  });
  const hidden = apps.length - shown.length;
  return html`${shown}${hidden ? html`<div class="text-muted">and ${hidden} more</div>` : nothing}`;
}

/** @param {any} key */
function accessCell({ scopes, models, budget, budget_group: group, balance }) {
  const period = balance?.period === "day" ? "today" : "this month";
  const limits = [
    ...scopes.filter((/** @type {string} */ scope) => scope !== "* /*"),
    models.includes("*") ? "" : `Models: ${models.join(", ") || "none"}`,
    budget?.caller ? `${count(budget.caller)} units per minute` : "",
    budget?.day ? `${count(budget.day)} units per day` : "",
    budget?.month ? `${count(budget.month)} units per month` : "",
    group ? `Budget group: ${group}` : "",
    balance ? `${count(balance.remaining)} left ${period}` : "",
  ].filter(Boolean);
  if (!limits.length) return html`<span class="text-muted">None</span>`;
  return limits.map((limit) => html`<div class="text-break">${limit}</div>`);
}

/** @param {any} key */
function expiryCell({ expires, revoked_at }) {
  if (revoked_at) return html`<span class="text-muted">Revoked ${time(revoked_at)}</span>`;
  return expires ? time(expires) : html`<span class="text-muted">Never</span>`;
}

/** @param {any} key */
function actionsCell(key) {
  if (key.revoked_at) return nothing;
  const rotate = button({
    label: "Rotate",
    ariaLabel: `Rotate ${keyName(key)}`,
    right: "write",
    small: true,
    onClick: () => rotateKey(key),
  });
  const revoke = button({
    label: "Revoke",
    ariaLabel: `Revoke ${keyName(key)}`,
    right: "write",
    kind: "danger",
    small: true,
    onClick: () => revokeKey(key),
  });
  return html`${isPast(key.expires) ? nothing : rotate} ${revoke}`;
}

/** @param {any} key */
function lastUseCell({ last_used }) {
  return last_used ? time(last_used) : html`<span class="text-muted">Never</span>`;
}

/** @returns {import("../ui/table.js").Column[]} */
function columns() {
  return [
    { title: "Key", cell: nameCell },
    { title: "Status", cell: status },
    { title: "Apps", cell: appsCell },
    ...tenantColumn(),
    { title: "Restrictions", cell: accessCell },
    { title: "Expires", cell: expiryCell },
    { title: "Last used", cell: lastUseCell },
    { title: "Actions", cell: actionsCell, actions: true },
  ];
}

/**
 * Warns that keys do not protect an app, or do not work for it.
 * @param {any} app The app's record, or null.
 */
function callersNotice(app) {
  if (!app) return nothing;
  const isOpen = app.callers.includes("anyone");
  if (!isOpen && app.callers.includes("keys")) return nothing;
  // Requiring keys would lock out the people whom the app's guards admit.
  const level = app.access?.level;
  if (isOpen && (level === "private" || (app.policy && level === "partly_public"))) return nothing;
  const text = isOpen
    ? `This app does not require a key. ${app.access.message}`
    : "This app does not accept API keys.";
  const fix = button({
    label: isOpen ? "Require a key" : "Accept keys",
    right: "write",
    small: true,
    onClick: () => requireKey(app),
  });
  return notice("info", html`<div class="notice-action"><span>${text}</span>${fix}</div>`);
}

/** @type {import("../core/router.js").View} */
export default {
  title: "API keys",

  async load(route) {
    const appId = route.params.app;
    const { match, cursor, limit } = listQuery(route);
    const app = appId ? await getOrNull(path`apps/${appId}`) : null;
    // Another tenant's key may have a pattern that matches this app, but it does not work here.
    const tenant = appId ? (app?.tenant ?? DEFAULT_TENANT) : route.query.tenant;
    const [list, report] = await Promise.all([
      get("keys", { app: appId, tenant, match, cursor, limit, count: true }),
      optional(get("budgets", { app: appId, tenant })),
    ]);
    for (const key of list.keys) key.balance = tightestBudget(key, report?.budgets ?? []);
    return { list, app, lacksBalances: !report && list.keys.length > 0 };
  },

  render({ list, app, lacksBalances }, { params }) {
    const create = button({
      label: "Create key",
      icon: "plus-lg",
      kind: "primary",
      right: "write",
      onClick: () => createKey(params.app, app?.tenant),
    });
    const keys = table({
      label: "API keys",
      columns: columns(),
      rows: list.keys,
      key: (key) => key.id,
      found: list.found,
      nextCursor: list.next_cursor,
      search: "Search by name, ID or app",
      byTenant: true,
      empty: emptyState({
        icon: "key",
        title: "No API keys yet",
        text: "Give each caller its own key, so that you can limit or revoke its access separately.",
      }),
    });
    const subtitle = `Keys identify the callers of ${params.app ? "this app" : "your apps"}.`;
    return page(
      { title: "API keys", subtitle, actions: create },
      html`${callersNotice(app)}${lacksBalances ? notice("info", NO_BALANCES) : nothing}${keys}`,
    );
  },
};
