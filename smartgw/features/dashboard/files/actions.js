// Write actions: a button with a confirmation dialog, or the equivalent command for read-only users.
import { html } from "./lit-html/lit-html.js";
import { change } from "./api.js";
import { advice } from "./parts.js";

const $ = id => document.getElementById(id);
const READ_ONLY = ["app_id", "internal", "served", "etag", "updated_at"];

export const rights = { write: false };

// `request` holds the arguments for `change`.
const action = (title, effect, command, ...request) =>
  rights.write ? html`<button class="small" @click=${() => confirm(title, effect, request)}>${title}</button>` : advice(command);

function confirm(title, effect, request) {
  $("title").textContent = `${title}?`;
  $("effect").textContent = effect;
  $("error").textContent = "";
  $("do").textContent = title;
  $("do").onclick = async () => {
    try {
      await change(...request);
      $("confirm").close();
    } catch (error) {
      $("error").textContent = `Nothing was changed: ${error.message}`;
    }
  };
  $("confirm").showModal();
}

// Replaces the whole app, because the API has no partial updates.
export function suspend(app) {
  const active = app.state === "active";
  const body = Object.fromEntries(Object.entries(app).filter(([name]) => !READ_ONLY.includes(name)));
  return action(
    `${active ? "Suspend" : "Resume"} ${app.app_id}`,
    active
      ? "Every gateway will return 503 for this app within two seconds. Requests in progress will finish."
      : "Every gateway will serve this app again within two seconds.",
    `smartgw apps ${active ? "suspend" : "resume"} ${app.app_id}`,
    "PUT", `apps/${encodeURIComponent(app.app_id)}`, { ...body, state: active ? "suspended" : "active" }, app.etag,
  );
}

export function drain(host) {
  const undo = host.state === "drained";
  return action(
    `${undo ? "Undrain" : "Drain"} ${host.host_id}`,
    undo ? "All gateways will send requests to this host again." : "This host will receive no new callers until you undrain it.",
    `smartgw ${undo ? "undrain" : "drain"} --host ${host.host_id}`,
    "POST", "drain", { host: host.host_id, undo },
  );
}

export const check = ({ domain, app_id }) => action(
  `Check ${domain}`,
  "The gateways will check this domain's DNS records now.",
  `smartgw domains check ${domain}`,
  "POST", `apps/${encodeURIComponent(app_id)}/domains/${encodeURIComponent(domain)}/check`,
);

export const renew = ({ name }) => action(
  `Renew ${name}`,
  "The gateways will order a certificate with a new key. The current certificate stays in use until then.",
  `smartgw certs renew ${name}`,
  "POST", `certificates/${encodeURIComponent(name)}/renew`,
);

const ROLLOUT_ACTIONS = {
  approve: ["Approve", "Your approval will be recorded with the change."],
  start: ["Start", "The gateways in the first wave will receive the new rules."],
  promote: ["Promote", "The new rules will apply to the gateways and callers in the next wave."],
  retry: ["Retry", "The change will be sent again to the gateways that failed."],
  abort: ["Abort", "All gateways will revert to the previous rules, and the change will be discarded."],
};

// Sends the displayed wave, so that two simultaneous promotions advance by only one wave.
export const rolloutAction = ({ id, wave }, verb) => action(
  `${ROLLOUT_ACTIONS[verb][0]} ${id}`, ROLLOUT_ACTIONS[verb][1], `smartgw rollouts ${verb} ${id}`,
  "POST", `rollouts/${encodeURIComponent(id)}/${verb}${verb === "promote" ? `?wave=${wave}` : ""}`,
);
