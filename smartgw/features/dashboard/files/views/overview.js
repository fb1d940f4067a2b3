// The whole installation at a glance, or a tenant's part of it. Problems come first.
import { get } from "../core/api.js";
import { humanize, plural } from "../core/format.js";
import { href } from "../core/router.js";
import { isOperator } from "../core/session.js";
import {
  card,
  coverageNote,
  emptyState,
  html,
  nothing,
  notice,
  page,
  rangePicker,
  stats,
  table,
} from "../ui/index.js";
import { COMPACT_APP_COLUMNS } from "./apps/columns.js";
import { hostsStat } from "./hosts/columns.js";
import { installationMap } from "./overview/map.js";
import { addAppButton, optional, viewAll } from "./shared/common.js";
import { changesCard } from "./shared/item-card.js";
import { loadProblems, problemSummary, resolvedList } from "./shared/problems.js";
import { loadTraffic, trafficCharts, trafficStats } from "./shared/traffic.js";

/** @import { App, Summary } from "./shared/types.js" */

const BUSIEST_APPS = 6;
const MAP_HOSTS = 50;
const FINISHED_ROLLOUT_STATES = ["complete", "rolled_back"];

/** @param {Summary} summary */
function inventory({ apps, hosts, clusters, gateways }) {
  const parts = [plural(apps, "app"), plural(hosts.total, "host")];
  if (clusters.length)
    parts.push(plural(gateways.length, "gateway"), plural(clusters.length, "cluster"));
  return parts.join(" · ");
}

/** @param {{id: string, state: string, wave: number, waves: number}[]} rollouts */
function rolloutNotices(rollouts) {
  return rollouts
    .filter(({ state }) => !FINISHED_ROLLOUT_STATES.includes(state))
    .map(({ id, state, wave, waves }) =>
      notice(
        "info",
        html`<a href=${href("rollouts", id)}>Rollout ${id}</a>: ${humanize(state)}, wave ${wave} of ${waves}.`,
      ),
    );
}

function welcome() {
  return card(
    {},
    emptyState({
      icon: "rocket-takeoff",
      title: "Serve your first app",
      text: "Name the app, run one command on the machine that hosts it, and it is online.",
      action: addAppButton(),
    }),
  );
}

/** @param {App[]} apps */
function busiestApps(apps) {
  return card(
    { title: "Busiest apps", actions: viewAll("apps", href("apps", { sort: "-rate" })) },
    table({
      label: "Busiest apps",
      columns: COMPACT_APP_COLUMNS,
      rows: apps,
      key: (app) => app.app_id,
    }),
  );
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Overview",

  async load(route) {
    const [current, listed, traffic, apps, hosts, rollouts] = await Promise.all([
      get("traffic"),
      isOperator() ? get("gateways") : { gateways: [] },
      loadTraffic(route),
      get("traffic/apps", { sort: "-rate", limit: BUSIEST_APPS }),
      isOperator() ? get("hosts", { limit: MAP_HOSTS }) : null,
      optional(get("rollouts")),
    ]);
    // The others may wait for a lost gateway, and the verdict must not be older than their figures.
    const problems = await loadProblems();
    const gateways = listed.gateways.map((/** @type {any} */ row) => {
      const name = `${row.cluster}/${row.gateway}`;
      return { ...row, name, stats: current.gateways[name] ?? null };
    });
    return {
      summary: { ...current, apps: apps.total, gateways },
      problems,
      traffic,
      apps: apps.apps,
      hosts: hosts?.hosts ?? [],
      rollouts: rollouts?.rollouts ?? [],
    };
  },

  render({ summary, problems, traffic, apps, hosts, rollouts }) {
    const health = html`${problemSummary(problems)}
    ${resolvedList(problems.resolved)} ${rolloutNotices(rollouts)} ${coverageNote(summary.coverage)}`;
    const heading = { title: "Overview", subtitle: inventory(summary) };
    if (!summary.apps && !traffic.series.rate.some(Boolean)) {
      return page(heading, html`${health}${welcome()}${installationMap(summary, hosts)}`);
    }
    return page(
      { ...heading, actions: html`${rangePicker()}${addAppButton()}` },
      html`${health} ${summary.apps ? nothing : welcome()}
      ${stats([trafficStats(summary.stats), hostsStat(summary)])} ${trafficCharts(traffic)}
      ${installationMap(summary, hosts)}
      <div class="two-columns">${busiestApps(apps)}${changesCard(traffic.history)}</div>`,
    );
  },
};
