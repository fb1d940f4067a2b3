// Ends the trust in a host for good.
import { path, send } from "../../core/api.js";
import { button, command, dialog, html, nothing } from "../../ui/index.js";
import { lastHostNotice } from "./drain.js";

/** @import { Host } from "../shared/types.js" */

/** @param {Host} host */
async function openRevoke(host) {
  const { host_id, cluster } = host;
  dialog({
    title: `Revoke ${host_id}?`,
    body: html`<p>
        The host is disconnected within two seconds, which ends its requests, and cannot connect
        again with its key. Other hosts that used the same join token are not affected.
      </p>
      ${await lastHostNotice(host)}`,
    submitLabel: "Revoke host",
    danger: true,
    success: `Revoked ${host_id}.`,
    command: command("hosts", "revoke", host_id, "--cluster", cluster),
    async onSubmit() {
      await send("POST", path`hosts/${host_id}/revoke`, { body: { cluster } });
    },
  });
}

/** @param {Host} host */
export function revokeButton(host) {
  if (!host.revocable) return nothing;
  return button({
    label: "Revoke",
    ariaLabel: `Revoke ${host.host_id}`,
    kind: "danger",
    right: "write",
    onClick: () => openRevoke(host),
  });
}
