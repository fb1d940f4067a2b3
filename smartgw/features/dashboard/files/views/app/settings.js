// An app's settings: its owner cluster, suspension and deletion.
import { get, getOrNull, path, send } from "../../core/api.js";
import { count } from "../../core/format.js";
import { href, navigate } from "../../core/router.js";
import { can } from "../../core/session.js";
import {
  badge,
  button,
  card,
  command,
  details,
  dialog,
  field,
  html,
  nothing,
  time,
} from "../../ui/index.js";
import { unregisteredApp } from "../shared/unregistered.js";
import { ownerCard } from "./move.js";

/** The fields of an app that a request must not contain. */
const READ_ONLY_FIELDS = [
  "app_id",
  "internal",
  "served",
  "etag",
  "updated_at",
  "owner_epoch",
  "moving_to",
];

/** @type {import("../../core/router.js").View} */
export default {
  title: "Settings",

  async load({ params }) {
    const [app, placement, clusters] = await Promise.all([
      getOrNull(path`apps/${params.app}`),
      get("discovery/owner", { app: params.app }),
      ownerCandidates(),
    ]);
    return { app, owner: placement.owner, clusters };
  },

  render({ app, owner, clusters }, { params }) {
    if (app === null) return unregisteredApp(params.app, "settings");
    return html`<div class="stack">
      ${generalCard(app)} ${ownerCard(app, owner, clusters)} ${can("write") ? dangerCard(app) : nothing}
    </div>`;
  },
};

/**
 * Returns the clusters that can own apps, or none without a cluster directory.
 * @returns {Promise<string[]>}
 */
async function ownerCandidates() {
  // The app can be suspended even while the directory is unavailable.
  const directory = await get("discovery/clusters").catch(() => ({ clusters: [] }));
  /** @type {{id: string, state: string}[]} */
  const clusters = directory.clusters;
  return clusters.filter(({ state }) => state !== "gone").map(({ id }) => id);
}

/** @param {any} app */
function generalCard(app) {
  const state =
    app.state === "active"
      ? badge("ok", "Active")
      : badge("warning", app.state === "retired" ? "Retired" : "Suspended");
  return card(
    { title: "General" },
    html`<div class="stack">
      ${details([
        ["State", state],
        ["Tenant", app.tenant ?? "None"],
        ["Hostnames", app.served.join(", ") || "None"],
        [
          "Rate limit",
          app.limit === null ? "Default" : `${count(app.limit)} requests per caller per minute`,
        ],
        ["CORS origins", app.origins.join(", ") || "None"],
        ["Updated", time(app.updated_at)],
      ])}
      <p class="text-body-secondary mb-0">Change these settings with <code>smartgw apps set</code>.</p>
    </div>`,
  );
}

/** @param {any} app */
function dangerCard(app) {
  const stateRow =
    app.state === "active"
      ? actionRow("Every request gets 503 until you resume the app. Its settings are kept.", {
          label: "Suspend app",
          onClick: () => changeState(app, "suspend"),
        })
      : actionRow("Every request gets 503 while the app is not active.", {
          label: "Resume app",
          kind: "primary",
          onClick: () => changeState(app, "resume"),
        });
  const deleteRow = actionRow("Removes the app's settings and rules, and releases its hostnames.", {
    label: "Delete app",
    kind: "danger",
    onClick: () => confirmDeletion(app),
  });
  return card({ title: "Suspend or delete" }, html`${stateRow}<hr class="mb-0">${deleteRow}`);
}

/**
 * @param {string} text
 * @param {Parameters<typeof button>[0]} action
 */
function actionRow(text, action) {
  return html`<div class="d-flex flex-wrap justify-content-between align-items-center gap-2">
    <span>${text}</span>${button(action)}
  </div>`;
}

/**
 * @param {any} app
 * @param {"suspend" | "resume"} action
 */
export function changeState(app, action) {
  const isSuspending = action === "suspend";
  const verb = isSuspending ? "Suspend" : "Resume";
  const effect = isSuspending
    ? "Every gateway responds with 503 within two seconds. Requests in progress finish."
    : "Every gateway serves the app again within two seconds.";
  // The API has no partial updates, so the request replaces the whole app.
  const settings = Object.fromEntries(
    Object.entries(app).filter(([name]) => !READ_ONLY_FIELDS.includes(name)),
  );
  const body = { ...settings, state: isSuspending ? "suspended" : "active" };
  dialog({
    title: `${verb} ${app.app_id}`,
    body: html`<p>${effect}</p>`,
    submitLabel: `${verb} app`,
    danger: isSuspending,
    success: `${app.app_id} is ${body.state}.`,
    command: () => command("apps", action, app.app_id),
    async onSubmit() {
      await send("PUT", path`apps/${app.app_id}`, { body, etag: app.etag });
    },
  });
}

/** @param {any} app */
function confirmDeletion({ app_id: id, etag }) {
  dialog({
    title: `Delete ${id}`,
    body: html`
      <p>
        This removes the app's settings and rules, and lets other apps claim its hostnames. If the
        installation serves unregistered apps, hosts that still run ${id} keep getting requests.
      </p>
      ${field({ name: "confirmation", label: `Type ${id} to confirm` })}
    `,
    submitLabel: "Delete app",
    danger: true,
    success: `Deleted ${id}.`,
    command: () => command("apps", "delete", id),
    async onSubmit({ confirmation }) {
      if (confirmation.trim() !== id) throw new Error(`To delete the app, type its ID: ${id}`);
      await send("DELETE", path`apps/${id}`, { etag });
      navigate(href("apps"));
    },
  });
}
