// The change history of the installation or of one app, and the page of one change.
import { ApiError, get, path, send } from "../core/api.js";
import { href } from "../core/router.js";
import { diff } from "../ui/diff.js";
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
  load: (route) => (route.params.id ? loadChange(route.params.id) : loadList(route)),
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
  const { match, cursor, limit } = listQuery(route);
  return get("changes", { app: route.params.app, match, cursor, limit, rollback: "true" });
}

/** @param {string} requestId */
async function loadChange(requestId) {
  const { changes } = await get(path`changes/${requestId}`);
  const { generation } = changes.at(-1);
  const needsDocuments = generation !== null && changes.some(hasDigests);
  return { changes, documents: needsDocuments ? await rulesDocuments(generation) : [] };
}

/**
 * Returns the rules before and after a change. The history has only digests of rules, but the
 * preview of a rollback has the documents, as long as they have not been changed again.
 * @param {number} generation
 */
async function rulesDocuments(generation) {
  try {
    const { changed } = await send("POST", "rollbacks", { body: { generation, dry_run: true } });
    return changed
      .filter((/** @type {any} */ item) => /^(rules\/|plugins$)/.test(item.record))
      .map((/** @type {any} */ item) => ({
        record: item.record,
        before: item.after,
        after: item.before,
      }));
  } catch (error) {
    if (error instanceof ApiError && [403, 404, 409].includes(error.status)) return [];
    throw error;
  }
}

/**
 * Returns the values before and after a change, for each record.
 * @param {any} change
 * @returns {{record: string, before: any, after: any}[]}
 */
function recordsOf({ action, subject, before, after, truncated }) {
  // The end of a rollout has no values of its own.
  if (truncated || action === "rollout.rolled_back") return [];
  const hasManyRecords = action.startsWith("change.") || action === "rollout.create";
  if (!hasManyRecords) return [{ record: subject, before, after }];
  return Object.keys(before ?? {}).map((record) => ({
    record,
    before: before[record],
    after: after[record],
  }));
}

/** @param {{before: any, after: any}} record */
function isDigest({ before, after }) {
  return Boolean(before?.digest ?? after?.digest);
}

/** @param {any} change */
function hasDigests(change) {
  return change.truncated || recordsOf(change).some(isDigest);
}

/** @param {{changes: any[], found: number, next_cursor: string | null, complete: boolean}} data */
function changeTable({ changes, found, next_cursor: nextCursor, complete }) {
  const unknown = notice(
    "warning",
    "Earlier changes are not known, because this gateway has not read the stored history yet.",
  );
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

/** @param {{changes: any[], documents: any[]}} data */
function changePage({ changes, documents }) {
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
      ${card({ title: "What changed" }, differences(changes, documents))}
    `,
  );
}

/**
 * @param {any[]} changes
 * @param {any[]} documents
 */
function differences(changes, documents) {
  const recorded = changes
    .flatMap(recordsOf)
    .filter(({ before, after }) => before !== null || after !== null);
  const records = documents.length
    ? [...recorded.filter((item) => !isDigest(item)), ...documents]
    : recorded;
  if (records.length === 0) {
    return html`<p class="text-body-secondary mb-0">The history has only the summary of this change. The audit log has its values.</p>`;
  }
  const digestNote =
    "Rules can contain secrets, so the history records only their digest. The full diff is available while the change can be rolled back on its own.";
  return html`<div class="stack">
    ${records.some(isDigest) ? notice("info", digestNote) : nothing}
    ${records.map(({ record, before, after }) => diff(before, after, record))}
  </div>`;
}
