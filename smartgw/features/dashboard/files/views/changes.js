// The change history of the installation or of one app, and the page of one change.
import { get, path } from "../core/api.js";
import { href } from "../core/router.js";
import { recordDiff } from "../ui/diff.js";
import {
  badge,
  card,
  details,
  emptyState,
  html,
  listQuery,
  nothing,
  notice,
  page,
  table,
  time,
} from "../ui/index.js";
import { HISTORY_UNREAD } from "./shared/item-card.js";
import { rollbackButton, rollbackNote } from "./shared/rollback.js";

/** @type {Record<string, ["ok" | "warning" | "info" | "neutral", string]>} */
const STATUSES = {
  applied: ["ok", "Applied"],
  in_progress: ["info", "In progress"],
  aborted: ["warning", "Aborted"],
  undone: ["neutral", "Undone"],
  superseded: ["neutral", "Superseded by a restore"],
};

/** @type {import("../core/router.js").View} */
export default {
  title: ({ params }) => (params.id ? "Change" : "Changes"),
  interval: 10_000,
  load: (route) => (route.params.id ? loadChange(route.params) : loadList(route)),
  render(data, { params }) {
    if (params.id) return changePage(data);
    if (params.app) return changeTable(data);
    return page(
      { title: "Changes", subtitle: "Recent changes on all gateways, newest first." },
      changeTable(data),
    );
  },
};

/** @param {import("../core/router.js").Route} route */
async function loadList(route) {
  const { match, cursor, limit, tenant } = listQuery(route);
  return get("changes", { app: route.params.app, tenant, match, cursor, limit, rollback: "true" });
}

/** @type {WeakMap<object, any[]>} A diff can be large, so it is loaded once per visit. */
const diffs = new WeakMap();

/** @param {Record<string, string>} params */
async function loadChange(params) {
  const { changes } = await get(path`changes/${params.id}`, { diff: !diffs.has(params) });
  const records = changes.flatMap((/** @type {any} */ change) => change.diff ?? []);
  if (records.length) diffs.set(params, records);
  return { changes, records: diffs.get(params) ?? [] };
}

/** @param {{changes: any[], found: number, next_cursor: string | null, complete: boolean}} data */
function changeTable({ changes, found, next_cursor: nextCursor, complete }) {
  const unknown = notice("warning", HISTORY_UNREAD);
  if (!complete && changes.length === 0) return unknown;
  const empty = emptyState({
    icon: "clock-history",
    title: "No changes yet",
    text: "Changes made in the dashboard, with the CLI or through the API appear here, and you can roll them back.",
  });
  const list = table({
    label: "Changes",
    rows: changes,
    found,
    nextCursor,
    empty,
    key: (row) => `${row.request_id} ${row.action} ${row.subject} ${row.generation}`,
    search: "Search changes",
    byTenant: true,
    columns: [
      { title: "Change", cell: changeLink },
      { title: "Status", cell: statusBadge },
      { title: "Author", cell: (row) => row.author },
      { title: "Time", cell: (row) => time(row.time) },
      { title: "Generation", numeric: true, cell: (row) => row.generation ?? "" },
      { title: "Actions", actions: true, cell: (row) => rollbackButton(row, { small: true }) },
    ],
  });
  return html`<div class="stack">${complete ? nothing : unknown}${list}</div>`;
}

/** @param {any} change */
function changeLink({ request_id: id, summary, note }) {
  return html`<a href=${href("changes", id)}>${summary}</a>
    ${note ? html`<div class="cell-note">${note}</div>` : nothing}`;
}

/** @param {any} change */
function statusBadge({ status, undone_by: undoneBy }) {
  const [tone, label] = STATUSES[status] ?? ["neutral", status];
  return html`${badge(tone, label)}
    ${undoneBy ? html`<div class="cell-note">by change ${undoneBy}</div>` : nothing}`;
}

/** @param {{changes: any[], records: any[]}} data */
function changePage({ changes, records }) {
  const last = changes.at(-1);
  /** @type {[string, any][]} */
  const facts = [
    ["Status", statusBadge(last)],
    ["Roll back", rollbackNote(last)],
    [
      "Rollout",
      last.rollout && html`<a href=${href("rollouts", last.rollout)}>${last.rollout}</a>`,
    ],
    ["Author", last.author],
    ["Time", time(last.time)],
    ["Note", last.note],
    ["Generation", last.generation],
    ["Gateway", last.gateway],
    ["Request ID", html`<code>${last.request_id}</code>`],
  ];
  return page(
    { title: "Change", subtitle: last.summary, actions: rollbackButton(last) },
    html`
      ${card({ title: "Summary" }, details(facts.filter(([, value]) => value)))}
      ${card({ title: "What changed" }, differences(records, last))}
    `,
  );
}

/**
 * @param {any[]} records
 * @param {any} change
 */
function differences(records, { rollout }) {
  if (records.length) return html`<div class="stack">${records.map(recordDiff)}</div>`;
  const where = rollout ? "See its rollout" : "See the audit log";
  return html`<p class="text-body-secondary mb-0">The history has only the summary of this change. ${where} for more.</p>`;
}
