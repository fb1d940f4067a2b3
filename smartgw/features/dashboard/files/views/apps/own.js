// The start page of a token for specific apps, which cannot read the traffic of all apps.
import { getAll } from "../../core/api.js";
import { href } from "../../core/router.js";
import { accessBadge, button, emptyState, html, page, statusBadge, table } from "../../ui/index.js";

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  {
    title: "App",
    cell: ({ app_id }) => html`<a href=${href("apps", app_id, "settings")}>${app_id}</a>`,
  },
  { title: "Status", cell: ({ status }) => statusBadge(status) },
  { title: "Access", cell: ({ access }) => accessBadge(access) },
  {
    title: "Actions",
    actions: true,
    cell: ({
      app_id: app,
    }) => html`${button({ label: "Hosts", small: true, href: href("hosts", { app }) })}
      ${button({ label: "Connect a host", small: true, right: "write", href: href("apps", app, "connect") })}`,
  },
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
