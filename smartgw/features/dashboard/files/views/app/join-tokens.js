// Creates, lists and revokes the join tokens of an app.
import { errorMessage, path, send } from "../../core/api.js";
import { href } from "../../core/router.js";
import { button, card, command, dialog, html, nothing, table, time } from "../../ui/index.js";

/**
 * @typedef {object} JoinToken
 * @property {string} token_id
 * @property {string} app_id
 * @property {string} cluster
 * @property {string} expires
 * @property {number} uses
 * @property {string[]} hosts The hosts that have joined.
 */

/** @typedef {{token?: JoinToken & {join: string, local_only: boolean}, error?: string}} Invitation */

/**
 * The latest attempt to create a token, by app. The API reveals a token's secret only once, and it
 * is kept only in memory.
 * @type {Map<string, Invitation>}
 */
export const invitations = new Map();

/** @param {string} appId */
export async function createJoinToken(appId) {
  try {
    invitations.set(appId, {
      token: await send("POST", path`apps/${appId}/join-tokens`, { body: {} }),
    });
  } catch (error) {
    invitations.set(appId, { error: errorMessage(error) });
  }
}

/** @param {JoinToken} token */
function confirmRevocation({ app_id, token_id, hosts }) {
  const effect = hosts.length ? ` These hosts stop receiving traffic: ${hosts.join(", ")}.` : "";
  dialog({
    title: `Revoke ${token_id}?`,
    body: `No host can join with this token anymore.${effect}`,
    submitLabel: "Revoke token",
    danger: true,
    success: `Revoked ${token_id}.`,
    command: command("join-tokens", "delete", token_id),
    async onSubmit() {
      await send("DELETE", path`apps/${app_id}/join-tokens/${token_id}`);
      if (invitations.get(app_id)?.token?.token_id === token_id) invitations.delete(app_id);
    },
  });
}

/** @param {JoinToken} token */
function revokeButton(token) {
  return button({
    label: "Revoke",
    ariaLabel: `Revoke ${token.token_id}`,
    right: "write",
    kind: "danger",
    small: true,
    onClick: () => confirmRevocation(token),
  });
}

/** @param {JoinToken} token */
function usedBy({ hosts, uses }) {
  return uses === 1 && hosts.length
    ? html`<a href=${href("hosts", hosts[0])}>${hosts[0]}</a>`
    : `${hosts.length} of ${uses}`;
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Token", cell: (token) => html`<code>${token.token_id}</code>` },
  { title: "Hosts", cell: usedBy },
  {
    title: "Expires",
    cell: (token) => (token.hosts.length < token.uses ? time(token.expires) : "Used"),
  },
  { title: "Actions", actions: true, cell: revokeButton },
];

/** @param {JoinToken[]} tokens */
export function joinTokensCard(tokens) {
  if (!tokens.length) return nothing;
  return card(
    { title: "Join tokens" },
    table({ label: "Join tokens", columns: COLUMNS, rows: tokens, key: (token) => token.token_id }),
  );
}
