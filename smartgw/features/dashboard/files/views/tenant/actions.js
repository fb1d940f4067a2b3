// A tenant's status and entitlements, and the dialogs with which operators change them.
import { get, path, previewDeletion, send } from "../../core/api.js";
import { href, navigate } from "../../core/router.js";
import { isOperator } from "../../core/session.js";
import {
  badge,
  button,
  card,
  command,
  details,
  dialog,
  html,
  nothing,
  warningNotices,
} from "../../ui/index.js";
import { splitList } from "../keys/dialogs.js";
import { DEFAULT_TENANT } from "../shared/common.js";
import { editSettings, settingText } from "../shared/settings-form.js";

const LIMIT = { type: "number", min: 0 };

/** @type {import("../shared/settings-form.js").Setting[]} */
const SETTINGS = [
  { ...LIMIT, name: "routes", label: "Routes per app", placeholder: "Any", unset: "any" },
  {
    ...LIMIT,
    name: "hostnames",
    label: "Unverified hostnames",
    placeholder: "Not allowed",
    help: "How many hostnames the tenant can add to each app without proving that it owns them.",
  },
  {
    name: "plugins",
    label: "Plugins",
    placeholder: "All except Python code",
    format: (names) => names.join(", ") || "none",
    parse: (text) => (text === "none" ? [] : (splitList(text, /[,\s]/) ?? [])),
    help: "The allowed plugins, separated by commas, or none.",
  },
  {
    name: "networks",
    label: "Private networks",
    type: "textarea",
    placeholder: "Not allowed",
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
    async onSubmit() {
      await send("DELETE", resource, { etag, quiet: true });
      navigate(href("tenants"));
    },
  });
}

/**
 * An active tenant's apps can be down, so it is not green.
 * @param {{suspended?: boolean} | null} record
 */
export function tenantBadge(record) {
  return record?.suspended ? badge("neutral", "Suspended") : badge("info", "Active");
}

/**
 * @param {any} record
 * @param {boolean} hasApps
 */
export function tenantButtons(record, hasApps) {
  const { tenant, suspended } = record;
  if (!isOperator() || tenant === DEFAULT_TENANT) return nothing;
  return [
    button({
      label: suspended ? "Resume" : "Suspend",
      kind: suspended ? "primary" : undefined,
      right: "write",
      onClick: () => toggleSuspension(record),
    }),
    button({
      label: "Delete",
      kind: "danger",
      right: "write",
      unavailable: hasApps && `Delete the apps of ${tenant} first, or give them to another tenant.`,
      onClick: () => deleteTenant(record),
    }),
  ];
}

/** @param {any} record */
export function limitsCard(record) {
  const onClick = () => editTenant(record);
  const edit = button({ label: "Edit limits", small: true, right: "write", onClick });
  return card(
    { title: "Limits", actions: isOperator() && edit },
    details(SETTINGS.map((setting) => [setting.label, settingText(setting, record)])),
  );
}
