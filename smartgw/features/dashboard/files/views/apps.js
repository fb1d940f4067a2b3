// All apps, those with problems first.
import { get } from "../core/api.js";
import { plural } from "../core/format.js";
import { coverageNote, emptyState, html, listQuery, nothing, page, table } from "../ui/index.js";
import { appColumns } from "./apps/columns.js";
import { addAppButton } from "./shared/common.js";

/** @type {import("../core/router.js").View} */
export default {
  title: "Apps",

  load(route) {
    const { offset, ...query } = listQuery(route);
    return get("traffic/apps", { ...query, cursor: offset });
  },

  render({ apps, found, total, coverage }, { query }) {
    const empty = emptyState({
      icon: "box",
      title: "No apps yet",
      text: "An app gets its own URL, and is served by the hosts that you connect to it.",
      action: addAppButton(),
    });
    return page(
      {
        title: "Apps",
        subtitle: total
          ? `${plural(total, "app")}, with the traffic of the last minute.`
          : "The services that the gateways route to.",
        actions: total ? addAppButton() : nothing,
      },
      html`${coverageNote(coverage)}
      ${table({
        label: "Apps",
        columns: appColumns(),
        rows: apps,
        key: (app) => app.app_id,
        found,
        search: (total > 0 || Boolean(query.tenant)) && "Search apps",
        byTenant: true,
        empty,
      })}`,
    );
  },
};
