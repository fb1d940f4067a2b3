// Tenants and their entitlements. Only operators can change them.
import { get, getOrNull, path, previewDeletion, send } from "../core/api.js";
import { count, plural } from "../core/format.js";
import { href } from "../core/router.js";
import { can, isOperator } from "../core/session.js";
import {
  badge,
  button,
  command,
  dialog,
  emptyState,
  field,
  fieldError,
  html,
  listQuery,
  nothing,
  page,
  table,
  warningNotices,
} from "../ui/index.js";
import { findNames } from "../ui/names.js";
import { splitList } from "./keys/dialogs.js";
import { editSettings, settingText } from "./shared/settings-form.js";

const LIMIT = { type: "number", min: 0 };

/** @type {import("./shared/settings-form.js").Setting[]} */
const SETTINGS = [
  { ...LIMIT, name: "apps", label: "App limit", placeholder: "Default" },
  { ...LIMIT, name: "routes", label: "Routes per app", placeholder: "Any", unset: "any" },
  {
    ...LIMIT,
    name: "hostnames",
    label: "Hostnames",
    placeholder: "None",
    help: "How many unverified hostnames the tenant can add to each app.",
  },
  {
    name: "plugins",
    label: "Plugins",
    placeholder: "All but python",
    format: (names) => names.join(", ") || "none",
    parse: (text) => (text === "none" ? [] : (splitList(text, /[,\s]/) ?? [])),
    help: "The allowed plugins, separated by commas, or none.",
  },
  {
    name: "networks",
    label: "Networks",
    type: "textarea",
    placeholder: "None",
    help: "Private networks that upstream URLs may reach, one per line.",
  },
];

/**
 * Changes some fields of a tenant. Throws ApiError with status 412 after a concurrent edit.
 * @param {{tenant: string, etag?: string}} record Has no `etag` if the tenant has no record yet.
 * @param {object} body
 * @param {Parameters<typeof send>[2]} [options]
 */
export function saveTenant({ tenant, etag }, body, options) {
  const method = etag ? "PATCH" : "PUT";
  return send(method, path`tenants/${tenant}`, { body, etag, create: !etag, ...options });
}

function addTenant() {
  dialog({
    title: "Add a tenant",
    submitLabel: "Add tenant",
    body: field({
      name: "tenant",
      label: "Tenant ID",
      required: true,
      placeholder: "acme",
      help: "The tenant starts with the default quotas. To give it access, create an API token.",
    }),
    command: ({ tenant }) => command("tenants", "create", tenant.trim() || "TENANT"),
    success: "The tenant was added.",
    async onSubmit(values) {
      const tenant = values.tenant.trim();
      if (await getOrNull(path`tenants/${tenant}`))
        throw fieldError("tenant", `Tenant ${tenant} already exists.`);
      const { match } = await findNames("tenant", tenant);
      if (match && match.name !== tenant)
        throw fieldError("tenant", `Tenant ${match.name} already exists. Choose another ID.`);
      await saveTenant({ tenant }, {});
    },
  });
}

/** @param {any} record */
function editTenant(record) {
  editSettings({
    title: `Limits of ${record.tenant}`,
    settings: SETTINGS,
    record,
    words: ["tenants", "set", record.tenant],
    reload: () => get(path`tenants/${record.tenant}`),
    save: saveTenant,
  });
}

/** @param {any} record */
async function toggleSuspension(record) {
  const suspended = !record.suspended;
  const verb = suspended ? "Suspend" : "Resume";
  const { warnings } = await saveTenant(record, { suspended }, { query: { dry_run: true } });
  const outcome = suspended
    ? "The tenant's apps are not served, and its tokens cannot make changes."
    : "The tenant's apps are served again, and its tokens can make changes.";
  dialog({
    title: `${verb} ${record.tenant}?`,
    submitLabel: `${verb} tenant`,
    danger: suspended,
    body: html`<p>${outcome}</p>${warningNotices(warnings)}`,
    command: command("tenants", verb.toLowerCase(), record.tenant),
    onSubmit: () => saveTenant(record, { suspended }, { quiet: true }),
  });
}

/** @param {any} record */
async function deleteTenant({ tenant, etag }) {
  const resource = path`tenants/${tenant}`;
  const warnings = await previewDeletion(resource);
  dialog({
    title: `Delete ${tenant}?`,
    submitLabel: "Delete tenant",
    danger: true,
    body: html`<p>This revokes the tenant's keys and tokens, and deletes its secrets.</p>
      ${warningNotices(warnings)}`,
    command: command("tenants", "delete", tenant),
    success: `Deleted ${tenant}.`,
    onSubmit: () => send("DELETE", resource, { etag, quiet: true }),
  });
}

/** @param {any} row */
function actionsCell(row) {
  /** @type {(label: string, options: object) => unknown} */
  const action = (label, options) =>
    button({ label, ariaLabel: `${label} ${row.tenant}`, small: true, ...options });
  const quotas = action("Quotas", { href: href("usage", "quotas", { tenant: row.tenant }) });
  const links = html`${action("Usage", { href: href("usage", { tenant: row.tenant }) })} ${quotas}`;
  if (!isOperator() || !can("write")) return links;
  const inUse =
    row.app_count > 0 && `Delete the apps of ${row.tenant} first, or give them to another tenant.`;
  return html`${links} ${action("Edit", { onClick: () => editTenant(row) })}
    ${action(row.suspended ? "Resume" : "Suspend", { onClick: () => toggleSuspension(row) })}
    ${action("Delete", { kind: "danger", unavailable: inUse, onClick: () => deleteTenant(row) })}`;
}

/** @param {any} row */
function appsCell({ tenant, app_count }) {
  if (!app_count) return count(app_count);
  return html`<a href=${href("apps", { tenant })}>${plural(app_count, "app")}</a>`;
}

/** @type {import("../ui/table.js").Column[]} */
const COLUMNS = [
  {
    title: "Tenant",
    sort: "tenant",
    cell: (row) => html`<span class="fw-medium">${row.tenant}</span>`,
  },
  {
    title: "Status",
    cell: (row) => (row.suspended ? badge("warning", "Suspended") : badge("ok", "Active")),
  },
  { title: "Apps", sort: "app_count", numeric: true, cell: appsCell },
  ...SETTINGS.map((setting) => ({
    title: setting.label,
    cell: (/** @type {any} */ row) => settingText(setting, row),
  })),
  { title: "Actions", actions: true, cell: actionsCell },
];

/** @type {import("../core/router.js").View} */
export default {
  title: "Tenants",
  interval: 15_000,

  load(route) {
    const { offset, ...query } = listQuery(route);
    return get("tenant-overview", { ...query, cursor: offset });
  },

  render({ tenants, found }) {
    const add = button({
      label: "Add tenant",
      icon: "plus-lg",
      kind: "primary",
      right: "write",
      onClick: addTenant,
    });
    const subtitle = isOperator()
      ? "Each tenant manages its own apps, within the limits that you set."
      : "Only the operator can change these limits.";
    return page(
      { title: "Tenants", subtitle, actions: isOperator() ? add : nothing },
      table({
        label: "Tenants",
        columns: COLUMNS,
        rows: tenants.map((/** @type {any} */ { record, ...row }) => ({ ...record, ...row })),
        found,
        key: (row) => row.tenant,
        search: isOperator() && "Search tenants",
        empty: emptyState({
          icon: "diagram-3",
          title: "No tenants yet",
          text: "Add a tenant for each team or customer that manages its own apps.",
        }),
      }),
    );
  },
};
