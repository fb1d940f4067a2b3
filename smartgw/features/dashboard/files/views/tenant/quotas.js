// A tenant's quotas and how much of each is used. Operators can change the limits.
import { count, humanize } from "../../core/format.js";
import { route, setQuery } from "../../core/router.js";
import { isOperator } from "../../core/session.js";
import {
  badge,
  button,
  card,
  command,
  dialog,
  field,
  html,
  nothing,
  table,
} from "../../ui/index.js";
import { DEFAULT_TENANT, meter } from "../shared/common.js";
import { saveTenant } from "./actions.js";

/** @typedef {{name: string, counts: string, limit: number, usage: number, is_default: boolean}} Quota */

const MAIN = ["apps", "domains", "hosts", "api_keys"];
const NEAR_LIMIT = 0.8;
const BYTE_UNITS = [
  { name: "GiB", bytes: 2 ** 30 },
  { name: "MiB", bytes: 2 ** 20 },
  { name: "KiB", bytes: 2 ** 10 },
];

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
  return { tone: "ok", text: "" };
}

/** @param {Quota} quota */
function usageCell(quota) {
  const label = html`${amount(quota, quota.usage)}
    <span class="text-muted">of ${amount(quota, quota.limit)}</span>
    ${quota.is_default ? nothing : html`<span class="text-muted">(custom)</span>`}`;
  return meter(statusOf(quota).tone, shareOf(quota), label);
}

/**
 * @param {any} record
 * @param {Quota} quota
 */
function editLimit(record, quota) {
  const { tenant } = record;
  const current = quota.name === "apps" ? record.apps : record.quotas?.[quota.name];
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
      await saveTenant(record, quota.name === "apps" ? changes : { quotas: changes });
    },
  });
}

/** @param {Quota} quota */
function nameCell(quota) {
  const title = titleOf(quota);
  const isRedundant = quota.counts.toLowerCase() === title.toLowerCase();
  const { tone, text } = statusOf(quota);
  return html`<div class="fw-medium">${title} ${text ? badge(tone, text) : nothing}</div>
    ${isRedundant ? nothing : html`<div class="text-muted">${descriptionOf(quota)}</div>`}`;
}

/** @param {Quota} quota */
function descriptionOf({ counts }) {
  return counts.charAt(0).toUpperCase() + counts.slice(1).replaceAll("`", "");
}

/** @param {any} record */
function columnsFor(record) {
  /** @type {import("../../ui/table.js").Column[]} */
  const columns = [
    { title: "Quota", cell: nameCell },
    { title: "Usage", cell: usageCell },
  ];
  /** @param {Quota} quota */
  const editButton = (quota) =>
    button({
      label: "Edit",
      ariaLabel: `Edit ${titleOf(quota)}`,
      small: true,
      right: "write",
      onClick: () => editLimit(record, quota),
    });
  return isOperator() ? [...columns, { title: "", actions: true, cell: editButton }] : columns;
}

/** @param {Quota} quota */
function needsAttention(quota) {
  return statusOf(quota).tone !== "ok";
}

/**
 * @param {any} record The tenant.
 * @param {Quota[]} quotas
 */
export function quotasCard(record, quotas) {
  const showsAll = Boolean(route.query.quotas);
  const rows = quotas
    .filter(
      (quota) =>
        showsAll || MAIN.includes(quota.name) || !quota.is_default || needsAttention(quota),
    )
    .sort((left, right) => Number(needsAttention(right)) - Number(needsAttention(left)));
  const notes = [
    showsAll && "API rates are counted per gateway.",
    !isOperator() && "Ask support if you need more.",
    isOperator() && record.tenant === DEFAULT_TENANT && "The defaults do not limit operators here.",
  ];
  const actions = button({
    label: showsAll ? "Show fewer" : "Show all quotas",
    kind: "plain",
    small: true,
    onClick: () => setQuery({ quotas: showsAll ? "" : "all" }),
  });
  return card(
    { title: "Quotas", subtitle: notes.filter(Boolean).join(" "), actions },
    html`${table({ label: "Quotas", columns: columnsFor(record), rows, key: (quota) => quota.name })}
    ${showsAll ? nothing : html`<p class="text-muted">All other quotas have room.</p>`}`,
  );
}
