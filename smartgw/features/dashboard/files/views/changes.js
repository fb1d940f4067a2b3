// The change history of the installation or of one app, and the page of one change.
import { ApiError, get, path, send } from "../core/api.js";
import { href } from "../core/router.js";
import { diff } from "../ui/diff.js";
import {
  button,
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
import { actionName } from "./shared/common.js";
import { confirmRollback } from "./shared/rollback.js";

/** The number of changes that a gateway remembers. */
const MAX_CHANGES = 1000;
const REVERSIBLE_ACTION =
  /^((app|rules|plugins|enrollment|domain|tenant)\.(create|put|replace|delete)|change\.(apply|rollback))$/;
/** These describe changes that were made before the gateway started, to records of any kind. */
const GENERIC_ACTIONS = ["write", "delete"];
const REVERSIBLE_SUBJECT =
  /^(app|rules of app|domain|tenant|enrollment(?! token )|the platform's) /;
/** `smartgw init` and `join` write these records, which cannot be rolled back. */
const MACHINE_SUBJECT = /^machines\./;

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
  const { match, offset, limit } = listQuery(route);
  const start = Number(offset ?? 0);
  const query = { app: route.params.app, match, limit: Math.min(MAX_CHANGES, start + limit) };
  const { changes, found } = await get("changes", query);
  return { rows: changes.slice(start), found };
}

/** @param {string} requestId */
async function loadChange(requestId) {
  const { changes } = await get(path`changes/${requestId}`);
  const reversible = changes.find(
    (/** @type {any} */ item) => isReversible(item) && hasDigests(item),
  );
  return { changes, documents: reversible ? await rulesDocuments(reversible.generation) : [] };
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

/** @param {any} change */
function isReversible({ action, generation, subject }) {
  if (generation === null) return false;
  if (GENERIC_ACTIONS.includes(action)) return REVERSIBLE_SUBJECT.test(subject);
  if (action === "change.apply") return !MACHINE_SUBJECT.test(subject);
  return REVERSIBLE_ACTION.test(action);
}

/**
 * Returns the values before and after a change, for each record.
 * @param {any} change
 * @returns {{record: string, before: any, after: any}[]}
 */
function recordsOf({ action, subject, before, after, truncated }) {
  if (truncated) return [];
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

/** @param {{rows: any[], found: number}} data */
function changeTable({ rows, found }) {
  const empty = emptyState({
    icon: "clock-history",
    title: "No changes yet",
    text: "Changes made in the dashboard, with the CLI or through the API appear here, and you can roll them back.",
  });
  return table({
    label: "Changes",
    rows,
    found,
    empty,
    key: (row) => `${row.request_id} ${row.action} ${row.subject} ${row.generation}`,
    search: "Search changes",
    columns: [
      { title: "Change", cell: changeLink },
      { title: "Subject", cell: (row) => row.subject },
      { title: "Author", cell: (row) => row.author },
      { title: "Time", cell: (row) => time(row.time) },
      { title: "Generation", numeric: true, cell: (row) => row.generation ?? "" },
      { title: "Actions", actions: true, cell: (row) => rollbackButton(row, true) },
    ],
  });
}

/** @param {any} change */
function changeLink({ request_id: id, action, note }) {
  return html`<a href=${href("changes", id)}>${actionName(action)}</a>
    ${note ? html`<div class="cell-note">${note}</div>` : nothing}`;
}

/**
 * @param {any} change
 * @param {boolean} small
 */
function rollbackButton(change, small) {
  if (!isReversible(change)) return nothing;
  return button({
    label: "Roll back",
    small,
    right: "write",
    onClick: () => confirmRollback(change.generation),
  });
}

/** @param {{changes: any[], documents: any[]}} data */
function changePage({ changes, documents }) {
  const last = changes.at(-1);
  /** @type {[string, any][]} */
  const facts = [
    ["Author", last.author],
    ["Time", time(last.time)],
    ["Note", last.note],
    ["Generation", last.generation],
    ["Gateway", last.gateway],
    ["Request ID", html`<code>${last.request_id}</code>`],
  ];
  return page(
    {
      title: actionName(last.action),
      subtitle: last.subject,
      actions: rollbackButton(last, false),
    },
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
    return html`<p class="text-body-secondary mb-0">This gateway has no values for this change. See the audit log.</p>`;
  }
  const digestNote =
    "Rules can contain secrets, so the history records only their digest. The full diff is available while the change can be rolled back on its own.";
  return html`<div class="stack">
    ${records.some(isDigest) ? notice("info", digestNote) : nothing}
    ${records.map(({ record, before, after }) => diff(before, after, record))}
  </div>`;
}
