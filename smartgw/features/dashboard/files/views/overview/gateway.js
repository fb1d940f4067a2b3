// A gateway's state, and the dialog with its details.
import { humanize, millis, percent, rate } from "../../core/format.js";
import { badge, cli, details, dialog, html } from "../../ui/index.js";

/** @import { Gateway } from "../shared/types.js" */

/** @type {Record<string, string>} */
const TONES = { ready: "ok", not_ready: "warning", not_responding: "critical", silent: "critical" };

/** @param {Gateway} gateway */
export function gatewayState({ state }) {
  return { label: humanize(state), tone: TONES[state] ?? "neutral" };
}

/** @param {Gateway} gateway */
export function openGateway(gateway) {
  const { label, tone } = gatewayState(gateway);
  const { stats } = gateway;
  const verb = gateway.state === "drained" ? "undrain" : "drain";
  dialog({
    title: `Gateway ${gateway.name}`,
    body: html`${details([
      ["State", badge(tone, label)],
      ["Cluster", gateway.cluster],
      ["Version", gateway.release],
      ["Requests", stats && rate(stats.rate)],
      ["Errors (5xx)", stats && percent(stats.error_ratio)],
      ["Latency (p95)", stats && millis(stats.p95_ms)],
    ])}
    <p>To ${verb} this gateway, run this command on its machine:</p>
    ${cli(`smartgw ${verb}`)}`,
  });
}
