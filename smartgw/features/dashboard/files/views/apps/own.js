// The start page of a token for specific apps, which cannot read the traffic of all apps.
import { getAll } from "../../core/api.js";
import { href } from "../../core/router.js";
import { accessBadge, emptyState, html, page, statusBadge, table } from "../../ui/index.js";

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  {
    title: "App",
    cell: ({ app_id }) => html`<a href=${href("apps", app_id, "settings")}>${app_id}</a>`,
  },
  { title: "Status", cell: ({ status }) => statusBadge(status) },
  { title: "Access", cell: ({ access }) => accessBadge(access) },
];

/** @type {import("../../core/router.js").View} */
export default {
  title: "Apps",
  load: () => getAll("apps"),
  render: (apps) =>
    page(
      { title: "Apps", subtitle: "Your token is limited to these apps." },
      table({
        label: "Apps",
        columns: COLUMNS,
        rows: apps,
        key: (app) => app.app_id,
        empty: emptyState({ icon: "box", title: "None of your token's apps exists yet" }),
      }),
    ),
};
