// The dialogs that create, rotate and revoke API keys.
import { path, send } from "../../core/api.js";
import { now } from "../../core/format.js";
import { session } from "../../core/session.js";
import {
  command,
  copyable,
  dialog,
  field,
  fieldError,
  findNames,
  html,
  namesOf,
  nothing,
  notice,
} from "../../ui/index.js";
import { warningNotices } from "../../ui/warnings.js";

const DAY_MS = 86_400_000;
const LIFETIMES = [
  { value: "", label: "Never" },
  { value: "7", label: "In 7 days" },
  { value: "30", label: "In 30 days" },
  { value: "90", label: "In 90 days" },
  { value: "365", label: "In 1 year" },
];
const OVERLAPS = [
  { value: "0", label: "Immediately" },
  { value: "3600", label: "In 1 hour" },
  { value: "86400", label: "In 1 day" },
  { value: "604800", label: "In 7 days" },
];

/**
 * The body of a request that creates a key. Undefined fields get their defaults.
 * @typedef {object} NewKey
 * @property {string[]} apps
 * @property {{name?: string}} labels
 * @property {string[]} [scopes]
 * @property {string[]} [models]
 * @property {{day?: number, month?: number}} [budget]
 * @property {string} [budget_group]
 * @property {string} [expires]
 * @property {string} [tenant]
 */

/** @param {any} key */
export function keyName(key) {
  return key.labels.name ?? key.id;
}

/**
 * Returns the items of a list that the user has typed, or undefined if there are none.
 * @param {string | undefined} text
 * @param {RegExp} separator
 */
export function splitList(text, separator) {
  const items = (text ?? "").split(separator).map((item) => item.trim());
  return items.some(Boolean) ? items.filter(Boolean) : undefined;
}

/** @param {number} days */
function daysFromNow(days) {
  return `${new Date(now() + days * DAY_MS).toISOString().slice(0, 16)}:00Z`;
}

/**
 * @param {Record<string, string>} values The values of the form.
 * @returns {NewKey}
 */
function toNewKey({ labels, apps, scopes, models, day, month, budget_group, expires, tenant }) {
  const budget = { day: Number(day) || undefined, month: Number(month) || undefined };
  return {
    apps: splitList(apps, /,/) ?? [],
    labels: { name: labels.trim() || undefined },
    scopes: splitList(scopes, /\n/),
    models: splitList(models, /,/),
    budget: day || month ? budget : undefined,
    budget_group: budget_group.trim() || undefined,
    expires: expires ? daysFromNow(Number(expires)) : undefined,
    tenant: tenant?.trim() || undefined,
  };
}

/**
 * Repeats a command-line option for each value that is set.
 * @param {string} flag
 * @param {(string | number | undefined)[]} [values]
 */
export function options(flag, values = []) {
  return values.flatMap((value) => (value === undefined ? [] : [flag, value]));
}

/** @param {NewKey} key */
function createCommand(key) {
  return command(
    "api-keys",
    "create",
    ...(key.labels.name ? [key.labels.name] : []),
    ...options("--app", key.apps.length ? key.apps : ["APP"]),
    ...options("--scope", key.scopes),
    ...options("--model", key.models),
    ...options("--day", [key.budget?.day]),
    ...options("--month", [key.budget?.month]),
    ...options("--budget-group", [key.budget_group]),
    ...options("--expires", [key.expires]),
    ...options("--tenant", [key.tenant]),
  );
}

/** @param {any} key A response that includes the secret. */
function secretMessage(key) {
  return html`
    ${warningNotices(key.warnings)}
    ${notice("warning", "Copy the key now. It will not be shown again.")}
    <div class="panel p-3 text-break">${copyable(key.key)}</div>
    <p class="text-muted">
      Callers send it in the <code>X-Api-Key</code> header, or as a bearer token.
    </p>
  `;
}

/** @param {boolean} asksForTenant */
function tenantField(asksForTenant) {
  if (!asksForTenant) return nothing;
  const help = "The key works only for this tenant's apps.";
  const common = { name: "tenant", label: "Tenant", help };
  const automatic = "The tenant of the apps";
  if (session.tenants) {
    return field({ ...common, options: [{ value: "", label: automatic }, ...session.tenants] });
  }
  return field({ ...common, ...namesOf("tenant", { allowsNew: true }), placeholder: automatic });
}

/**
 * Returns the tenant that owns a key's apps. Throws if the key could not work for all of them.
 * @param {NewKey} key
 */
async function tenantOfApps({ apps, tenant }) {
  const found = await Promise.all(apps.map((app) => findNames("app", app)));
  const known = found.flatMap(({ match }) => match ?? []);
  const owner = tenant ?? known[0]?.tenant;
  const other = known.find((app) => app.tenant !== owner);
  if (!other) return owner;
  const message = `${other.name} belongs to tenant ${other.tenant}, so a key of tenant ${owner} cannot call it.`;
  throw fieldError(tenant ? "tenant" : "apps", message);
}

function restrictionFields() {
  return html`<details>
    <summary>Restrictions</summary>
    <div class="stack mt-3">
      ${field({
        name: "scopes",
        label: "Methods and paths",
        type: "textarea",
        rows: 2,
        placeholder: "GET,POST /v1/*",
        help: "One per line. By default, the key can send any request.",
      })}
      ${field({
        name: "models",
        label: "Models",
        placeholder: "*",
        help: "Names or patterns, separated by commas.",
      })}
      ${field({
        name: "day",
        label: "Daily budget",
        type: "number",
        min: 1,
        help: "Units per day at each app. By default, the app's own budget applies.",
      })}
      ${field({ name: "month", label: "Monthly budget", type: "number", min: 1 })}
      ${field({
        name: "budget_group",
        label: "Budget group",
        help: "An existing group, whose keys share its budgets.",
      })}
    </div>
  </details>`;
}

/**
 * @param {string} [appId] The app whose tab is open.
 * @param {string | null} [appTenant] That app's tenant.
 */
export function createKey(appId, appTenant) {
  const hasOneTenant = session.tenants?.length === 1;
  const asksForTenant = !hasOneTenant && !appId;
  const tenant = hasOneTenant ? "" : (appTenant ?? "");
  /** @param {Record<string, string>} values */
  const newKey = (values) => toNewKey({ apps: appId ?? "", tenant, ...values });
  const appsField = field({
    ...namesOf("app", { isList: true, allowsNew: true }),
    name: "apps",
    label: "Apps",
    required: true,
    placeholder: "shop, team-*",
    help: "App IDs or patterns, separated by commas.",
  });
  dialog({
    title: appId ? `Create a key for ${appId}` : "Create a key",
    submitLabel: "Create key",
    body: html`
      ${field({ name: "labels", label: "Name", help: "Optional. Say who will use the key." })}
      ${appId ? nothing : appsField}
      ${tenantField(asksForTenant)}
      ${field({ name: "expires", label: "Expires", options: LIFETIMES })}
      ${restrictionFields()}
    `,
    command: (values) => createCommand(newKey(values)),
    async onSubmit(values) {
      const body = newKey(values);
      if (asksForTenant) body.tenant = await tenantOfApps(body);
      return secretMessage(await send("POST", "keys", { body, quiet: true }));
    },
  });
}

/** @param {any} key */
export function rotateKey(key) {
  dialog({
    title: `Rotate ${keyName(key)}`,
    submitLabel: "Rotate key",
    body: html`
      <p>The key gets a new secret, and keeps its settings.</p>
      ${field({ name: "overlap", label: "The old secret ends", options: OVERLAPS, value: "86400" })}
    `,
    command: ({ overlap }) => command("api-keys", "rotate", key.id, "--overlap", overlap),
    async onSubmit({ overlap }) {
      const request = { body: { overlap: Number(overlap) }, etag: key.etag };
      return secretMessage(await send("POST", path`keys/${key.id}/rotate`, request));
    },
  });
}

/** @param {any} key */
export function revokeKey(key) {
  dialog({
    title: `Revoke ${keyName(key)}?`,
    submitLabel: "Revoke key",
    danger: true,
    body: `Callers that use this key lose access to ${key.apps.join(", ")} within two seconds, and
      their open connections are closed. This cannot be undone.`,
    command: command("api-keys", "revoke", key.id),
    success: "The key was revoked.",
    onSubmit: () => send("DELETE", path`keys/${key.id}`, { etag: key.etag }),
  });
}

/**
 * Returns an entry of an app's `callers` as the command line spells it.
 * @param {string | {issuer: string, role?: string, subject?: string}} caller
 */
export function callerArgument(caller) {
  if (typeof caller === "string") return caller;
  const who = caller.role ? `role:${caller.role}` : `subject:${caller.subject}`;
  return `${who}@${caller.issuer}`;
}

/**
 * Makes an app accept keys, and reject anonymous callers.
 * @param {any} app The app's record.
 */
export function requireKey(app) {
  const isOpen = app.callers.includes("anyone");
  const callers = [...new Set([...app.callers, "keys"])].filter((caller) => caller !== "anyone");
  dialog({
    title: isOpen ? `Require a key for ${app.app_id}?` : `Accept keys for ${app.app_id}?`,
    submitLabel: isOpen ? "Require a key" : "Accept keys",
    danger: isOpen,
    body: isOpen
      ? "Requests without a valid credential will get 401, including those of browsers."
      : "Callers with a valid key will be able to call the app, besides those who already can.",
    command: command("apps", "set", app.app_id, "--callers", ...callers.map(callerArgument)),
    success: `${app.app_id} now ${isOpen ? "requires" : "accepts"} keys.`,
    onSubmit: () => send("PATCH", path`apps/${app.app_id}`, { body: { callers }, etag: app.etag }),
  });
}
