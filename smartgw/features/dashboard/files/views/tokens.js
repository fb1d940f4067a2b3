// Lists, creates and revokes API tokens, which requires the admin permission.
import { get, path, previewDeletion, send } from "../core/api.js";
import { can, isOperator, session } from "../core/session.js";
import {
  badge,
  button,
  card,
  cli,
  command,
  copyable,
  dialog,
  emptyState,
  field,
  html,
  listQuery,
  namesOf,
  nothing,
  notice,
  page,
  paginate,
  table,
  time,
  warningNotices,
} from "../ui/index.js";
import { options, splitList } from "./keys/dialogs.js";
import { tenantLink, unsorted } from "./shared/common.js";

const DAY_SECONDS = 86_400;
// The browser sorts the tokens, because the API lists them only in one order.
const MAX_SORTED = 1000;
const ACCESS_LEVELS = [
  { value: "read", label: "Read-only" },
  { value: "domains", label: "Custom domains only" },
  { value: "read write", label: "Read and write" },
  { value: "read write rollout", label: "Read, write and run rollouts" },
  { value: "read approve", label: "Read and approve rollouts" },
  { value: "read write rollout admin", label: "Administrator (root on every gateway)" },
];

/** @param {string} permission */
function canGrant(permission) {
  return can(permission) || (permission === "domains" && can("read") && can("write"));
}

/** @param {Record<string, string>} values The values of the form. */
function toNewToken({ name, permissions, tenant, apps, ttl }) {
  return {
    name: name.trim(),
    permissions: permissions.split(" "),
    tenant: splitList(tenant, /,/),
    apps: splitList(apps, /,/),
    ttl: ttl ? Number(ttl) * DAY_SECONDS : undefined,
  };
}

function createToken() {
  const levels = ACCESS_LEVELS.filter(({ value }) => value.split(" ").every(canGrant));
  const help = "IDs, separated by commas.";
  const lists = { isList: true, allowsNew: true };
  dialog({
    title: "Create an API token",
    submitLabel: "Create token",
    body: html`
      ${field({ name: "name", label: "Name", required: true, placeholder: "deploy" })}
      ${field({ name: "permissions", label: "Access", options: levels })}
      ${field({ ...namesOf("tenant", lists), name: "tenant", label: "Tenants", placeholder: "All tenants", help })}
      ${field({ ...namesOf("app", lists), name: "apps", label: "Apps", placeholder: "All apps", help })}
      ${field({
        name: "ttl",
        label: "Lifetime (days)",
        type: "number",
        min: 1,
        placeholder: "Up to 90",
        help:
          session.expires &&
          html`It cannot outlive your own token, which expires ${time(session.expires)}.`,
      })}
    `,
    command(values) {
      const { name, permissions, tenant, apps } = toNewToken(values);
      return command(
        "tokens",
        "create",
        name || "NAME",
        ...options("--permission", permissions),
        ...options("--tenant", tenant),
        ...options("--app", apps),
        ...(values.ttl ? ["--expires", `${values.ttl}d`] : []),
      );
    },
    async onSubmit(values) {
      const created = await send("POST", "tokens", { body: toNewToken(values), quiet: true });
      return html`
        ${warningNotices(created.warnings)}
        ${notice("warning", "Copy the token now. It will not be shown again.")}
        <div class="panel p-3 text-break">${copyable(created.token)}</div>
        <p class="text-muted">Send it as a bearer token. It expires ${time(created.expires)}.</p>
      `;
    },
  });
}

/** @param {string} name */
async function revokeToken(name) {
  const warnings = await previewDeletion(path`tokens/${name}`);
  const isOwn = session.subject === `token:${name}`;
  dialog({
    title: `Revoke ${name}?`,
    submitLabel: "Revoke token",
    danger: true,
    body: html`<p>Every gateway rejects the token within two seconds. This cannot be undone.</p>
      ${isOwn ? notice("warning", "You are signed in with this token, and will be signed out.") : nothing}
      ${warningNotices(warnings)}`,
    command: command("tokens", "revoke", name),
    success: `Revoked ${name}.`,
    onSubmit: () => send("DELETE", path`tokens/${name}`, { quiet: true }),
  });
}

/** @param {any} token */
function scopeOf({ tenant, apps }) {
  if (apps) return `Apps: ${apps.join(", ")}`;
  if (!tenant) return "All tenants";
  return [tenant].flat().map((name, index) => [index ? ", " : "Tenant: ", tenantLink(name)]);
}

/** @param {string | null} moment */
function timeOrNever(moment) {
  return moment ? time(moment) : html`<span class="text-muted">Never</span>`;
}

/** @type {import("../ui/table.js").Column[]} */
const COLUMNS = [
  {
    title: "Token",
    sort: "name",
    cell: ({ name }) => html`<span class="fw-medium">${name}</span>`,
  },
  { title: "Permissions", cell: (token) => token.permissions.join(", ") || "None" },
  { title: "Scope", cell: scopeOf },
  { title: "Created by", cell: (token) => token.created_by },
  {
    title: "Expires",
    sort: "expires",
    cell: (token) => (token.expired ? badge("warning", "Expired") : timeOrNever(token.expires)),
  },
  { title: "Last used", sort: "last_used", cell: (token) => timeOrNever(token.last_used) },
  {
    title: "Actions",
    actions: true,
    cell: ({ name }) =>
      button({
        label: "Revoke",
        ariaLabel: `Revoke ${name}`,
        kind: "danger",
        small: true,
        onClick: () => revokeToken(name),
      }),
  },
];

function accessHelp() {
  if (!isOperator()) return notice("info", "Ask your operator to create or revoke an API token.");
  const permissions = options("--permission", ["read", "write", "rollout", "admin"]);
  return card(
    { title: "Managing tokens requires the admin permission" },
    html`<p class="mb-0">
        Sign-in links and single sign-on never grant it, because it amounts to root on every gateway.
        Run this command on a gateway's machine, then sign out and sign in with the new token.
      </p>
      ${cli(command("tokens", "create", "admin", ...permissions))}`,
  );
}

/** @type {import("../core/router.js").View} */
export default {
  title: "API tokens",

  async load(route) {
    if (!isOperator() || !can("admin")) return {};
    const { match, cursor, limit, tenant } = listQuery(route);
    const listing = await get("tokens", { match, tenant, cursor, limit, count: true });
    if (cursor || !listing.next_cursor || listing.found > MAX_SORTED) return listing;
    return get("tokens", { match, tenant, limit: MAX_SORTED, count: true });
  },

  render({ tokens, found, next_cursor }, route) {
    const heading = {
      title: "API tokens",
      subtitle: "Tokens give access to the management API, the CLI and this dashboard.",
    };
    if (!tokens) return page(heading, accessHelp());
    const actions = button({
      label: "Create token",
      icon: "plus-lg",
      kind: "primary",
      onClick: createToken,
    });
    // The API searches, but lists only by name. Sorting a part of the tokens would mislead.
    const rows =
      tokens.length === found
        ? paginate(tokens, { ...route, query: { ...route.query, match: "" } })
        : { rows: tokens, found, nextCursor: next_cursor, columns: unsorted(COLUMNS) };
    return page(
      { ...heading, actions },
      table({
        label: "API tokens",
        columns: COLUMNS,
        ...rows,
        key: (token) => token.id,
        search: "Search tokens",
        byTenant: true,
        empty: emptyState({ icon: "lock", title: "No API tokens yet" }),
      }),
    );
  },
};
