// Creates, lists and revokes the links that sign in to a private app.
import { get, path, send } from "../../core/api.js";
import {
  button,
  card,
  command,
  copyable,
  dialog,
  field,
  html,
  nothing,
  notice,
  table,
  time,
} from "../../ui/index.js";

/** @param {any} app */
export async function loadLinks(app) {
  return app ? (await get(path`apps/${app.app_id}/links`)).links : [];
}

/** @param {string} appId */
function createLink(appId) {
  dialog({
    title: `Create a link to ${appId}`,
    submitLabel: "Create link",
    body: html`${field({ name: "name", label: "Name", help: "Who or what it is for." })}
    ${field({ name: "days", apiName: "expires", label: "Valid for (days)", type: "number", value: 7, min: 1, max: 365, required: true })}`,
    command({ name, days }) {
      const named = name ? ["--name", name] : [];
      return command("apps", "links", "create", appId, "--expires", `${days}d`, ...named);
    },
    async onSubmit({ name, days }) {
      const body = { name, expires: new Date(Date.now() + days * 86_400_000).toISOString() };
      const { url } = await send("POST", path`apps/${appId}/links`, { body, quiet: true });
      return html`${notice("warning", "Copy the link now. It will not be shown again.")}
      <div class="panel p-3 text-break">${copyable(url)}</div>`;
    },
  });
}

/** @param {any} link */
function revokeButton({ app_id, id }) {
  const confirm = () =>
    dialog({
      title: `Revoke link ${id}?`,
      body: "Everybody who has opened it is signed out.",
      submitLabel: "Revoke link",
      danger: true,
      success: `Revoked link ${id}.`,
      command: command("apps", "links", "revoke", app_id, id),
      async onSubmit() {
        await send("DELETE", path`apps/${app_id}/links/${id}`, { quiet: true });
      },
    });
  const style = { right: "write", kind: "danger", small: true };
  return button({ ...style, label: "Revoke", ariaLabel: `Revoke link ${id}`, onClick: confirm });
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Link", cell: (link) => html`<code>${link.id}</code> ${link.name}` },
  { title: "Last used", cell: (link) => (link.last_used ? time(link.last_used) : "Never") },
  { title: "Expires", cell: (link) => time(link.expires) },
  { title: "Actions", actions: true, cell: revokeButton },
];

/**
 * @param {any} app
 * @param {any[]} links
 */
export function linksCard(app, links) {
  if (!links.length && !/password|sign-on/.test(app.access.message)) return nothing;
  const onClick = () => createLink(app.app_id);
  return card(
    {
      title: "Links",
      subtitle: "Whoever opens a link gets into this app without signing in.",
      actions: button({ label: "Create link", icon: "plus-lg", right: "write", onClick }),
    },
    links.length
      ? table({ label: "Links", columns: COLUMNS, rows: links, key: (link) => link.id })
      : nothing,
  );
}
