// Says that an app was deleted, and offers to roll that back.
import { get, path } from "../../core/api.js";
import { href } from "../../core/router.js";
import { html, notice, time } from "../../ui/index.js";
import { optional } from "./common.js";
import { rollbackButton, rollbackNote } from "./rollback.js";

const MAX_CHANGES = 50;
/** Later changes, such as revoking a key or deleting the tenant, can still name the app. */
const DELETING_ACTIONS = /^(app\.delete|change\.(apply|rollback)|rollout\.complete)$/;

/**
 * Returns a notice about the change that deleted an app, or null if the history has none.
 * @param {string} app An app that is not registered.
 */
export async function loadDeletionNotice(app) {
  const history = await optional(get("changes", { app, limit: MAX_CHANGES }));
  const found = history?.changes.find((/** @type {any} */ row) =>
    DELETING_ACTIONS.test(row.action),
  );
  const request = found && (await optional(get(path`changes/${found.request_id}`)));
  const change = request?.changes.find((/** @type {any} */ row) => row.action === found.action);
  if (!change) return null;
  const outlook = change.rollback?.possible
    ? "You can roll this change back."
    : `Roll back: ${rollbackNote(change)}`;
  return notice(
    "info",
    html`<p>
        <a href=${href("changes", change.request_id)}>${change.summary}</a>, by ${change.author},
        ${time(change.time)}. ${outlook}
      </p>
      ${rollbackButton(change, { small: true })}`,
  );
}
