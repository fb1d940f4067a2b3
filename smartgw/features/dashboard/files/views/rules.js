// An app's routes, traffic splits and rules document.
import { get, getOrNull, path } from "../core/api.js";
import { href } from "../core/router.js";
import { button, card, html, loadStyles, nothing, notice, paginate, table } from "../ui/index.js";
import { loadRules, rulesDocumentCard } from "./rules/editor.js";
import { editSplit, splitBar } from "./rules/split.js";
import { optional } from "./shared/common.js";
import { unregisteredApp } from "./shared/unregistered.js";

loadStyles(new URL("./rules/rules.css", import.meta.url));

/** @typedef {import("./rules/review.js").RulesEdit} StoredRules */

const MAX_MATCHES = 1000;
const SEARCH_ABOVE = 10;
/** An app without routes behaves as if it had only this route. */
const DEFAULT_ROUTE = { name: "all" };

/** @type {import("../core/router.js").View} */
export default {
  title: "Rules",

  async load({ params: { app } }) {
    const [record, stored, summary, listed] = await Promise.all([
      getOrNull(path`apps/${app}`),
      loadRules(app),
      getOrNull(path`apps/${app}/routes`, { limit: MAX_MATCHES }),
      optional(get("rollouts")),
    ]);
    const rollouts = listed?.rollouts ?? [];
    const own = rollouts.filter((/** @type {any} */ item) => item.records.includes(`rules/${app}`));
    return {
      isRegistered: record !== null,
      stored,
      summary: summary ?? { routes: [], splits: [] },
      rollout: own[0],
    };
  },

  render({ isRegistered, stored, summary, rollout }, route) {
    if (!isRegistered) return unregisteredApp(stored.app, "rules");
    const isPinned = rollout?.actions.length > 0;
    return html`<div class="stack">
      ${isPinned ? rolloutNotice(rollout) : nothing}
      ${rollout?.has_edit ? keptEditNotice(rollout) : nothing}
      ${card({ title: "Routes and traffic splits", flush: true }, routeTable({ stored, summary, isPinned }, route))}
      ${rulesDocumentCard(stored, isPinned)}
    </div>`;
  },
};

/** @param {any} rollout */
function rolloutNotice({ id }) {
  return notice(
    "info",
    html`New rules are being rolled out. This page shows the previous rules, which cannot be changed
      until <a href=${href("rollouts", id)}>rollout ${id}</a> has ended.`,
  );
}

/** @param {any} rollout */
function keptEditNotice({ id }) {
  return notice(
    "info",
    html`The last rollout of these rules was rolled back. You can correct its edit and try again
      from <a href=${href("rollouts", id)}>rollout ${id}</a>.`,
  );
}

/**
 * Lists the routes in the order in which the gateway tries them.
 * @param {{stored: StoredRules, summary: {routes: any[], splits: any[]}, isPinned: boolean}} data
 * @param {import("../core/router.js").Route} route
 */
function routeTable({ stored, summary, isPinned }, route) {
  /** @type {Map<string, any[]>} */
  const conditions = new Map();
  for (const match of summary.routes)
    conditions.set(match.name, [...(conditions.get(match.name) ?? []), match]);
  /** @type {any[]} */
  const declared = stored.rules.routes?.length ? stored.rules.routes : [DEFAULT_ROUTE];
  const byName = new Map(declared.map((item) => [item.name, item]));
  const names = new Set([...conditions.keys(), ...byName.keys()]);
  const routes = [...names].map((name) => byName.get(name)).filter(Boolean);
  const splits = new Map(summary.splits.map((split) => [split.route, split]));
  const splitOf = (/** @type {any} */ row) => splits.get(row.name) ?? splits.get(null);
  const { rows, found } = paginate(routes, route, { text: (row) => row.name });
  return table({
    label: "Routes",
    rows,
    found,
    key: (row) => row.name,
    search: routes.length > SEARCH_ABOVE && "Search routes",
    columns: [
      { title: "Route", cell: (row) => html`<strong>${row.name}</strong>` },
      { title: "Requests", cell: (row) => conditionList(row, conditions.get(row.name) ?? []) },
      { title: "Upstreams", cell: (row) => upstreamsCell(splitOf(row)) },
      {
        title: "Plugins",
        cell: (row) => conditions.get(row.name)?.[0].plugins.join(", ") || "None",
      },
      {
        title: "Actions",
        actions: true,
        cell: (row) => splitButton(stored, row, splitOf(row), isPinned),
      },
    ],
  });
}

/**
 * @param {any} route
 * @param {any[]} conditions
 */
function conditionList(route, conditions) {
  if (!route.match) return "All requests";
  return conditions.map(({ match }) => html`<div><code>${match}</code></div>`);
}

/** @param {any} split Undefined for a route beyond `MAX_MATCHES`. */
function upstreamsCell(split) {
  if (!split) return "Not shown";
  const answer = `The gateway answers with ${split.fixed_status}`;
  if (!split.reaches_upstreams) return answer;
  return html`${splitBar(split.shares)}
    ${split.fixed_status ? html`<div class="cell-note">${answer}, except to some clients.</div>` : nothing}`;
}

/**
 * @param {StoredRules} stored
 * @param {any} route
 * @param {any} split
 * @param {boolean} isPinned Whether a rollout keeps the rules from being changed.
 */
function splitButton(stored, route, split, isPinned) {
  if (isPinned || !split?.reaches_upstreams) return nothing;
  return button({
    label: split.shares.length > 1 ? "Change split" : "Split traffic",
    small: true,
    right: "write",
    onClick: () => editSplit(stored, route.name, split),
  });
}
