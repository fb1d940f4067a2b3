// Changes: a button that says what would happen, or the command for those who may only read.
import { html } from "./lit-html/lit-html.js";
import { change } from "./api.js";
import { advice } from "./parts.js";

const $ = id => document.getElementById(id);
const READ_ONLY = ["app_id", "internal", "served", "etag", "updated_at"];

export const rights = { write: false };

// `request` is what `change` takes.
const action = (title, effect, command, ...request) =>
  rights.write ? html`<button class="small" @click=${() => confirm(title, effect, request)}>${title}</button>` : advice(command);

function confirm(title, effect, request) {
  $("title").textContent = `${title}?`;
  $("effect").textContent = effect;
  $("fault").textContent = "";
  $("do").textContent = title;
  $("do").onclick = async () => {
    try {
      await change(...request);
      $("confirm").close();
    } catch (error) {
      $("fault").textContent = `Nothing was changed: ${error.message}`;
    }
  };
  $("confirm").showModal();
}

// Replaces the whole app, since the API knows no other change.
export function suspend(app) {
  const active = app.state === "active";
  const body = Object.fromEntries(Object.entries(app).filter(([name]) => !READ_ONLY.includes(name)));
  return action(
    `${active ? "Suspend" : "Resume"} ${app.app_id}`,
    active
      ? "Its clients get 503 at every gateway, within two seconds. Requests in progress go on."
      : "Every gateway serves it again, within two seconds.",
    `smartgw apps ${active ? "suspend" : "resume"} ${app.app_id}`,
    "PUT", `apps/${encodeURIComponent(app.app_id)}`, { ...body, state: active ? "suspended" : "active" }, app.etag,
  );
}

export function drain(host) {
  const undo = host.state === "drained";
  return action(
    `${undo ? "Use" : "Drain"} ${host.host_id}`,
    undo ? "All gateways send it requests again." : "It gets no new callers from any gateway until you undo this.",
    `smartgw ${undo ? "undrain" : "drain"} --host ${host.host_id}`,
    "POST", "drain", { host: host.host_id, undo },
  );
}

export const check = ({ domain, app_id }) => action(
  `Check ${domain}`,
  "The gateways look at its DNS records now.",
  `smartgw domains check ${domain}`,
  "POST", `apps/${encodeURIComponent(app_id)}/domains/${encodeURIComponent(domain)}/check`,
);

export const renew = ({ name }) => action(
  `Renew ${name}`,
  "The gateways order a certificate with a new key. The old one serves until it is there.",
  `smartgw certs renew ${name}`,
  "POST", `certificates/${encodeURIComponent(name)}/renew`,
);

const ACTS = {
  approve: ["Approve", "Your name is kept with the change."],
  start: ["Start", "The gateways of the first wave get the new rules."],
  promote: ["Promote", "The gateways and callers of the next wave get the new rules."],
  retry: ["Retry", "The gateways that have failed are asked again."],
  abort: ["Abort", "All gateways go back to the old rules. The change is dropped."],
};

// With the wave that is shown, so that two people who promote together tell one wave.
export const steer = ({ id, wave }, act) => action(
  `${ACTS[act][0]} ${id}`, ACTS[act][1], `smartgw rollouts ${act} ${id}`,
  "POST", `rollouts/${encodeURIComponent(id)}/${act}${act === "promote" ? `?wave=${wave}` : ""}`,
);
