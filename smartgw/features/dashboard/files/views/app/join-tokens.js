// Creates, lists and revokes the join tokens of an app.
import { errorMessage, path, previewDeletion, send } from "../../core/api.js";
import { href } from "../../core/router.js";
import { button, card, command, dialog, html, nothing, table, time } from "../../ui/index.js";
import { warningNotices } from "../../ui/warnings.js";

/**
 * @typedef {object} JoinToken
 * @property {string} token_id
 * @property {string[]} apps
 * @property {string} cluster
 * @property {string | null} policy
 * @property {string} expires
 * @property {number} uses
 * @property {number} used
 * @property {string} created_by
 * @property {string[]} hosts The hosts that have joined.
 */

/** @typedef {{token?: JoinToken & {join: string, command: string, installer: string | null, checksum_installer: string | null, windows_installer: string | null, local_only: boolean}, error?: string}} Invitation */

/**
 * The latest attempt to create a token, by app. The API reveals a token's secret only once, and it
 * is kept only in memory.
 * @type {Map<string, Invitation>}
 */
export const invitations = new Map();

/**
 * @param {string} appId
 * @param {string} [policy] The policy that must guard the host.
 */
export async function createJoinToken(appId, policy) {
  try {
    invitations.set(appId, {
      token: await send("POST", path`apps/${appId}/join-tokens`, {
        body: policy ? { policy } : {},
      }),
    });
  } catch (error) {
    invitations.set(appId, { error: errorMessage(error) });
  }
}

/** @param {JoinToken} token */
async function confirmRevocation({ apps: [appId], token_id }) {
  const warnings = await previewDeletion(path`join-tokens/${token_id}`);
  dialog({
    title: `Revoke ${token_id}?`,
    body: html`<p>No host can join with this token anymore.</p>${warningNotices(warnings)}`,
    submitLabel: "Revoke token",
    danger: true,
    success: `Revoked ${token_id}.`,
    command: command("tokens", "revoke", token_id),
    async onSubmit() {
      await send("DELETE", path`join-tokens/${token_id}`, { quiet: true });
      if (invitations.get(appId)?.token?.token_id === token_id) invitations.delete(appId);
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
function usedBy({ hosts, uses, used }) {
  if (used && !hosts.length) return "Revoked or removed";
  return uses === 1 && hosts.length
    ? html`<a href=${href("hosts", hosts[0])}>${hosts[0]}</a>`
    : `${hosts.length} of ${uses}`;
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Token", cell: (token) => html`<code>${token.token_id}</code>` },
  { title: "Hosts", cell: usedBy },
  { title: "Created by", cell: (token) => token.created_by },
  {
    title: "Expires",
    cell: (token) => (token.used < token.uses ? time(token.expires) : "Used"),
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
