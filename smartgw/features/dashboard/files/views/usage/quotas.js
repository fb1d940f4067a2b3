// A tenant's quotas and how much of each is used. Operators can change the limits.
import { get, getOrNull, path } from "../../core/api.js";
import { count, humanize } from "../../core/format.js";
import { setQuery } from "../../core/router.js";
import { isOperator, session } from "../../core/session.js";
import {
  badge,
  button,
  cli,
  command,
  dialog,
  field,
  findNames,
  html,
  loadStyles,
  namesOf,
  nothing,
  notice,
  page,
  paginate,
  table,
  unknownName,
} from "../../ui/index.js";
import { DEFAULT_TENANT, meter } from "../shared/common.js";
import { saveTenant } from "../tenants.js";
import { sectionSwitch } from "./sections.js";

loadStyles(new URL("./usage.css", import.meta.url));

/** @typedef {import("../../core/router.js").Route} Route */
/** @typedef {{name: string, counts: string, limit: number, usage: number, is_default: boolean}} Quota */
/** @typedef {{tenant: string, quotas: Quota[], error?: string}} Data */

const NEAR_LIMIT = 0.8;
const BYTE_UNITS = [
  { name: "GiB", bytes: 2 ** 30 },
  { name: "MiB", bytes: 2 ** 20 },
  { name: "KiB", bytes: 2 ** 10 },
];

/**
 * @param {Route} route
 * @returns {Promise<Data>}
 */
async function load(route) {
  const typed = route.query.tenant ?? "";
  const found = await findNames("tenant", typed);
  if (typed && !found.match) {
    return { tenant: typed, quotas: [], error: unknownName("tenant", typed, found) };
  }
  const first = found.names.find((name) => name !== DEFAULT_TENANT) ?? DEFAULT_TENANT;
  const tenant = found.match?.name ?? first;
  const { quotas } = await get(path`tenants/${tenant}/quotas`);
  return { tenant, quotas };
}

/** @param {Quota} quota */
function titleOf({ name }) {
  return humanize(name)
    .replace(/^Api\b/, "API")
    .replace("urls", "URLs");
}

/**
 * @param {Quota} quota
 * @param {number} value
 */
function amount({ name }, value) {
  if (!name.includes("bytes")) return count(value);
  const unit = BYTE_UNITS.find(({ bytes }) => value >= bytes) ?? { name: "B", bytes: 1 };
  return `${(value / unit.bytes).toLocaleString("en", { maximumFractionDigits: 1 })} ${unit.name}`;
}

/** @param {Quota} quota */
function shareOf({ usage, limit }) {
  return limit > 0 ? usage / limit : 1;
}

/** @param {Quota} quota */
function statusOf(quota) {
  if (quota.usage > quota.limit) return { tone: "critical", text: "Over the limit" };
  if (quota.usage === quota.limit) return { tone: "warning", text: "At the limit" };
  if (shareOf(quota) >= NEAR_LIMIT) return { tone: "warning", text: "Near the limit" };
  return { tone: "ok", text: "Available" };
}

/** @param {Quota} quota */
function usageCell(quota) {
  const label = html`${amount(quota, quota.usage)}
    <span class="text-muted">of ${amount(quota, quota.limit)}</span>
    ${quota.is_default ? nothing : html`<span class="text-muted">(custom)</span>`}`;
  return meter(statusOf(quota).tone, shareOf(quota), label);
}

/**
 * @param {string} tenant
 * @param {Quota} quota
 */
async function editLimit(tenant, quota) {
  const record = await getOrNull(path`tenants/${tenant}`);
  const current = quota.name === "apps" ? record?.apps : record?.quotas[quota.name];
  dialog({
    title: `Change a quota of ${tenant}`,
    body: field({
      name: "limit",
      label: titleOf(quota),
      type: "number",
      min: 0,
      value: current,
      placeholder: "Default",
      help: `The maximum number of ${quota.counts}. Leave it empty to use the default. A lower limit deletes nothing.`,
    }),
    command: ({ limit }) =>
      command("tenants", "set", tenant, "--quota", `${quota.name}=${limit || "default"}`),
    success: "The quota was changed.",
    onSubmit: async ({ limit }) => {
      const value = limit === "" ? null : Number(limit);
      if (value === (current ?? null)) return;
      const changes = { [quota.name]: value };
      await saveTenant(
        { tenant, ...record },
        quota.name === "apps" ? changes : { quotas: changes },
      );
    },
  });
}

/** @param {Event} event */
function chooseTenant(event) {
  const input = /** @type {HTMLInputElement} */ (event.target);
  if (!input.value.trim()) return;
  setQuery({ tenant: input.value.trim() });
  // Browsers suggest only the names that contain the field's text.
  input.value = "";
}

/** @param {Data} data */
function tenantPicker({ tenant }) {
  if (session.tenants?.length === 1) return nothing;
  return html`<div class="usage-picker" @change=${chooseTenant}>
    ${field({ ...namesOf("tenant"), name: "tenant", label: "Tenant", placeholder: tenant })}
  </div>`;
}

/** @param {Quota} quota */
function nameCell(quota) {
  const title = titleOf(quota);
  const isRedundant = quota.counts.toLowerCase() === title.toLowerCase();
  return html`<div class="fw-medium">${title}</div>
    ${isRedundant ? nothing : html`<div class="text-muted">${descriptionOf(quota)}</div>`}`;
}

/** @param {Quota} quota */
function descriptionOf({ counts }) {
  return counts.charAt(0).toUpperCase() + counts.slice(1).replaceAll("`", "");
}

/** @param {string} tenant */
function columnsFor(tenant) {
  /** @type {import("../../ui/table.js").Column[]} */
  const columns = [
    { title: "Quota", sort: "name", cell: nameCell },
    { title: "Usage", sort: "share", cell: usageCell },
    { title: "Status", cell: (quota) => badge(statusOf(quota).tone, statusOf(quota).text) },
  ];
  /** @param {Quota} quota */
  const editButton = (quota) =>
    button({
      label: "Edit",
      ariaLabel: `Edit ${titleOf(quota)}`,
      small: true,
      right: "write",
      onClick: () => editLimit(tenant, quota),
    });
  return isOperator() ? [...columns, { title: "", actions: true, cell: editButton }] : columns;
}

/**
 * @param {Data} data
 * @param {Route} route
 */
function render(data, route) {
  const { tenant, quotas, error } = data;
  if (error)
    return page({ title: "Quotas", actions: tenantPicker(data) }, notice("warning", error));
  /** @param {Quota} quota */
  const needsAttention = (quota) => Number(statusOf(quota).tone !== "ok");
  const rows = [...quotas].sort((left, right) => needsAttention(right) - needsAttention(left));
  const advice = isOperator() ? "" : " Ask your operator if you need more.";
  const exempt = "The default limits do not apply to changes that operators make in this tenant.";
  return page(
    {
      title: "Quotas",
      subtitle: `The limits of the tenant ${tenant}. API rates are counted per gateway.${advice}`,
      actions: tenantPicker(data),
    },
    html`
      ${sectionSwitch("quotas")}
      ${tenant === DEFAULT_TENANT && isOperator() ? notice("info", exempt) : nothing}
      ${table({
        label: "Quotas",
        columns: columnsFor(tenant),
        ...paginate(rows, route, { sorters: { share: shareOf } }),
        key: (quota) => quota.name,
      })}
      ${cli(command("tenants", "show", tenant))}
    `,
  );
}

/** @type {import("../../core/router.js").View} */
export default { title: "Quotas", load, render, interval: 15_000 };
