// An app's routes, traffic splits and rules document.
import { get, getOrNull, getVersioned, path } from "../core/api.js";
import { href } from "../core/router.js";
import { button, card, html, loadStyles, nothing, notice, paginate, table } from "../ui/index.js";
import { rulesDocumentCard } from "./rules/editor.js";
import { editSplit, splitBar } from "./rules/split.js";
import { routesOf, sharesOf } from "./rules/split-model.js";
import { unregisteredApp } from "./shared/unregistered.js";

loadStyles(new URL("./rules/rules.css", import.meta.url));

/** @typedef {import("./rules/review.js").RulesEdit} StoredRules */

const MAX_MATCHES = 1000;
const SEARCH_ABOVE = 10;

/** @type {import("../core/router.js").View} */
export default {
  title: "Rules",

  async load({ params: { app } }) {
    const [record, document, summary, { rollouts }] = await Promise.all([
      getOrNull(path`apps/${app}`),
      getVersioned(path`apps/${app}/rules/formatted`),
      getOrNull(path`apps/${app}/routes`, { limit: MAX_MATCHES }),
      get("rollouts"),
    ]);
    const isActive = (/** @type {any} */ item) =>
      item.actions.length && item.records.includes(`rules/${app}`);
    return {
      isRegistered: record !== null,
      stored: { app, rules: {}, toml: "", ...document?.body, etag: document?.etag ?? null },
      matches: summary?.routes ?? [],
      rollout: rollouts.find(isActive),
    };
  },

  render({ isRegistered, stored, matches, rollout }, route) {
    if (!isRegistered) return unregisteredApp(stored.app, "rules");
    return html`<div class="stack">
      ${rollout ? rolloutNotice(rollout) : nothing}
      ${card({ title: "Routes and traffic splits", flush: true }, routeTable(stored, matches, route))}
      ${rulesDocumentCard(stored)}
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

/**
 * Lists the routes in the order in which the gateway tries them.
 * @param {StoredRules} stored
 * @param {any[]} matches One entry for each match condition, in evaluation order.
 * @param {import("../core/router.js").Route} route
 */
function routeTable(stored, matches, route) {
  /** @type {Map<string, any[]>} */
  const conditions = new Map();
  for (const match of matches)
    conditions.set(match.name, [...(conditions.get(match.name) ?? []), match]);
  const byName = new Map(routesOf(stored.rules).map((item) => [item.name, item]));
  const names = new Set([...conditions.keys(), ...byName.keys()]);
  const routes = [...names].map((name) => byName.get(name)).filter(Boolean);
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
      { title: "Upstreams", cell: (row) => splitBar(sharesOf(stored.rules, row)) },
      {
        title: "Plugins",
        cell: (row) => conditions.get(row.name)?.[0].plugins.join(", ") || "None",
      },
      { title: "Actions", actions: true, cell: (row) => splitButton(stored, row) },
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

/**
 * @param {StoredRules} stored
 * @param {any} route
 */
function splitButton(stored, route) {
  const label = typeof route.to === "object" ? "Change split" : "Split traffic";
  return button({ label, small: true, right: "write", onClick: () => editSplit(stored, route) });
}
