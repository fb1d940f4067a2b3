// The models of a catalog and the remaining budgets, on an app's page.
import { get, path } from "../../core/api.js";
import { count, humanize, millis } from "../../core/format.js";
import { isOperator } from "../../core/session.js";
import {
  badge,
  card,
  cli,
  command,
  emptyState,
  html,
  nothing,
  statusBadge,
  table,
  time,
} from "../../ui/index.js";
import { appLink, meter, optional, UNAVAILABLE } from "../shared/common.js";

/** @import { Column } from "../../ui/table.js" */

const MODELS_PER_PAGE = 10;
const MAX_BUDGETS = 10;

/** @type {Record<string, string>} */
const BUDGET_TONES = { ok: "ok", low: "warning", exhausted: "critical" };

/** @param {import("../../core/router.js").Route} route */
export function loadModels({ params, query }) {
  const page = { match: query.match, cursor: query.cursor, limit: MODELS_PER_PAGE };
  return optional(get(path`traffic/apps/${params.app}/models`, page));
}

/** @param {string} app */
export function loadBudgets(app) {
  return optional(get("budgets", { app, limit: MAX_BUDGETS }));
}

/**
 * @param {unknown} content
 * @param {unknown} note
 */
function withNote(content, note) {
  return html`${content}${note ? html`<span class="cell-note">${note}</span>` : nothing}`;
}

/** @param {{app?: string, url?: string, shared: boolean}} deployment */
function server({ app, url, shared }) {
  if (!app) return url;
  return shared && !isOperator() ? `${app} (shared)` : appLink(app);
}

/** @param {{weight?: number, priority: number}} deployment */
function routing({ weight, priority }) {
  if (weight === undefined) return nothing;
  return weight ? withNote(`Priority ${priority}`, `Weight ${count(weight)}`) : "Disabled";
}

/** @type {Column[]} */
const DEPLOYMENT_COLUMNS = [
  { title: "Model", cell: ({ model }) => withNote(model.name, model.default && "Default") },
  { title: "Deployment", cell: (row) => withNote(row.id, server(row)) },
  { title: "Routing", cell: routing },
  {
    title: "Health",
    cell: (row) => withNote(statusBadge(row), row.state !== "live" && row.message),
  },
  { title: "Calls", numeric: true, cell: ({ calls }) => count(calls) },
  {
    title: "Failed",
    numeric: true,
    cell: ({ failed }) => html`<span class=${failed ? "has-errors" : ""}>${count(failed)}</span>`,
  },
  {
    title: "First token",
    numeric: true,
    cell: ({ first_token_p50_ms: median, first_token_p95_ms: p95 }) =>
      withNote(millis(median), p95 && `p95 ${millis(p95)}`),
  },
];

/**
 * @param {string} appId
 * @param {{models: {deployments: object[]}[], found: number, total: number, next_cursor: string | null} | null} page
 */
export function modelsCard(appId, page) {
  if (!page) return card({ title: "Models" }, html`<p class="mb-0">${UNAVAILABLE}</p>`);
  const { models, found, total, next_cursor: nextCursor } = page;
  const rows = models.flatMap((model) =>
    model.deployments.length
      ? model.deployments.map((deployment) => ({ model, ...deployment }))
      : [{ model, state: "down", message: "The model has no deployments." }],
  );
  const empty = emptyState({
    title: "No models",
    action: cli(command("models", "create", appId, "MODEL", "ID=APP")),
  });
  const search = total > MODELS_PER_PAGE;
  return card(
    { title: "Models", subtitle: "Calls and median time to first token in the last hour." },
    table({
      label: "Models",
      columns: DEPLOYMENT_COLUMNS,
      rows,
      search,
      found,
      nextCursor,
      pageSize: MODELS_PER_PAGE,
      empty,
    }),
  );
}

/** @type {Column[]} */
const BUDGET_COLUMNS = [
  {
    title: "Caller or group",
    cell: ({ caller, name, group }) =>
      caller ? withNote(name || caller, name && caller) : withNote(group, "Group, across all apps"),
  },
  { title: "Period", cell: ({ period }) => humanize(period) },
  {
    title: "Used",
    cell: ({ state, used, limit }) =>
      meter(
        BUDGET_TONES[state],
        used / limit,
        html`${count(used)} <span class="text-muted">of ${count(limit)}</span>`,
      ),
  },
  { title: "Remaining", numeric: true, cell: ({ remaining }) => count(remaining) },
  {
    title: "Status",
    cell: ({ state }) => badge(BUDGET_TONES[state], state === "ok" ? "Available" : humanize(state)),
  },
  { title: "Resets", cell: (row) => time(row.resets_at) },
];

/**
 * @param {{app_id: string, catalog: object | null, budget: Record<string, number> | null}} app
 * @param {{budgets: object[], complete: boolean} | null} report Null if it could not be loaded.
 */
export function budgetsCard({ app_id: appId, catalog, budget }, report) {
  const scopes = {
    caller: "per caller per minute",
    day: "per caller per day",
    month: "per caller per month",
    app: catalog ? "per model per minute" : "per minute in total",
  };
  const limits = Object.entries(scopes)
    .filter(([name]) => budget?.[name])
    .map(([name, scope]) => `${count(budget?.[name])} ${scope}`);
  const empty = report
    ? "No daily or monthly budget has been used this month"
    : "Remaining budgets are unavailable";
  const more = html`<p class="text-muted">These budgets are closest to their limits.</p>
    ${cli(command("budgets", "list", "--app", appId))}`;
  return card(
    { title: "Budgets", subtitle: limits.length ? `Units: ${limits.join(", ")}.` : "" },
    html`${table({ label: "Budgets", columns: BUDGET_COLUMNS, rows: report?.budgets ?? [], empty })}
    ${report?.complete === false ? more : nothing}`,
  );
}
