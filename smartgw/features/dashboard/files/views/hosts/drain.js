// Takes a host out of service on every gateway, or puts it back.
import { get, path, send } from "../../core/api.js";
import { isOperator } from "../../core/session.js";
import { button, command, dialog, html, nothing, notice, toast } from "../../ui/index.js";
import { optional } from "../shared/common.js";

/** @import { Host } from "../shared/types.js" */

/**
 * @param {{host_id: string, cluster: string}} host
 * @param {boolean} undo
 */
async function submit({ host_id, cluster }, undo) {
  const result = await send("POST", "drain", { body: { host: host_id, cluster, undo } });
  if (result.shared === false) {
    return notice(
      "warning",
      "This change could not be stored in the shared state, so it applies only to this gateway.",
    );
  }
  if (result.pending?.length) {
    return notice(
      "warning",
      `The change is stored, but ${result.pending.join(", ")} did not confirm it yet.`,
    );
  }
  toast(`${undo ? "Undrained" : "Drained"} ${host_id}.`);
  return true;
}

/**
 * Warns if an app has no other host. Only operators can ask.
 * @param {{host_id: string, cluster: string}} host
 */
export async function lastHostNotice({ host_id, cluster }) {
  const progress = isOperator() && (await optional(get(path`hosts/${host_id}/drain`, { cluster })));
  if (!progress) return html`<p>An app that has no other healthy host will respond with 503.</p>`;
  return progress.warning ? notice("warning", `Warning: ${progress.warning}.`) : nothing;
}

/** @param {{host_id: string, cluster: string}} host */
async function openDrain(host) {
  dialog({
    title: `Drain ${host.host_id}?`,
    body: html`<p>
        No gateway will send new requests to this host. Requests in progress will finish. The host
        stays drained until you undrain it, even if it restarts with the same key.
      </p>
      ${await lastHostNotice(host)}`,
    submitLabel: "Drain host",
    danger: true,
    command: command("hosts", "drain", host.host_id, "--cluster", host.cluster),
    onSubmit: () => submit(host, false),
  });
}

/** @param {Host} host */
function openUndrain(host) {
  dialog({
    title: `Undrain ${host.host_id}?`,
    body: "All gateways will send requests to this host again.",
    submitLabel: "Undrain host",
    command: command("hosts", "undrain", host.host_id, "--cluster", host.cluster),
    onSubmit: () => submit(host, true),
  });
}

/**
 * @param {Host} host
 * @param {{small?: boolean}} [options]
 */
export function drainButton(host, { small = false } = {}) {
  if (!isOperator() || ["revoked", "unknown"].includes(host.condition)) return nothing;
  const isDrained = host.state === "drained";
  const label = isDrained ? "Undrain" : "Drain";
  return button({
    label,
    ariaLabel: `${label} ${host.host_id}`,
    right: "write",
    small,
    onClick: () => (isDrained ? openUndrain(host) : openDrain(host)),
  });
}
