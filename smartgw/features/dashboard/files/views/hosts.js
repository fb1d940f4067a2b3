// The hosts of all clusters.
import { get } from "../core/api.js";
import { plural } from "../core/format.js";
import { href } from "../core/router.js";
import {
  button,
  coverageNote,
  emptyState,
  filterChips,
  html,
  listQuery,
  nothing,
  notice,
  page,
  table,
} from "../ui/index.js";
import { hostColumns, hostKey } from "./hosts/columns.js";

/** @type {import("../core/router.js").View} */
export default {
  title: "Hosts",

  load(route) {
    const { app, cluster } = route.query;
    const { offset, ...query } = listQuery(route);
    return get("hosts", { ...query, cursor: offset, app, cluster });
  },

  render({ hosts, found, total, coverage, note }, { query }) {
    const empty = emptyState({
      icon: "hdd-stack",
      title: query.app || query.cluster ? "No hosts match this filter" : "No hosts are connected",
      text: "A host is a machine or container that runs an app. Open an app to get its join command.",
      action: button({ label: "Go to apps", href: href("apps") }),
    });
    return page(
      {
        title: "Hosts",
        subtitle: total
          ? `${plural(total, "host")}, with the traffic of the last minute.`
          : "The machines that run your apps.",
      },
      html`${coverageNote(coverage)} ${note && coverage.complete ? notice("info", note) : nothing}
      ${table({
        label: "Hosts",
        columns: hostColumns({ withApps: true }),
        rows: hosts,
        key: hostKey,
        found,
        search: "Search hosts",
        byTenant: true,
        toolbar: filterChips({ app: "App", cluster: "Cluster" }),
        empty,
      })}`,
    );
  },
};
