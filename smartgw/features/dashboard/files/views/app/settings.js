// An app's general settings, owner cluster, suspension and deletion.
import { get, getOrNull, path, previewDeletion, send } from "../../core/api.js";
import { humanize } from "../../core/format.js";
import { href, navigate } from "../../core/router.js";
import { can, isOperator } from "../../core/session.js";
import {
  accessBadge,
  badge,
  button,
  card,
  command,
  details,
  dialog,
  field,
  fieldError,
  html,
  nothing,
  time,
  warningNotices,
} from "../../ui/index.js";
import { labelList } from "../shared/common.js";
import { labelsButton } from "../shared/labels.js";
import { settingText } from "../shared/settings-form.js";
import { unregisteredApp } from "../shared/unregistered.js";
import { APP_SETTINGS, editApp } from "./general.js";
import { linksCard, loadLinks } from "./links.js";
import { ownerCard } from "./move.js";
import { loadPolicy, peopleCard } from "./people.js";

const STATE_AFTER = { suspend: "suspended", retire: "retired", resume: "active" };

/** @type {import("../../core/router.js").View} */
export default {
  title: "Settings",

  async load({ params }) {
    const [app, placement, clusters] = await Promise.all([
      getOrNull(path`apps/${params.app}`),
      get("discovery/owner", { app: params.app }),
      ownerCandidates(),
    ]);
    const [policy, links] = await Promise.all([loadPolicy(app), loadLinks(app)]);
    return { app, owner: placement.owner, clusters, policy, links };
  },

  render({ app, owner, clusters, policy, links }, { params }) {
    if (app === null) return unregisteredApp(params.app, "settings");
    return html`<div class="stack">
      ${generalCard(app)} ${peopleCard(app, policy)} ${linksCard(app, links)}
      ${ownerCard(app, owner, clusters)} ${can("write") ? dangerCard(app) : nothing}
    </div>`;
  },
};

/**
 * Returns the clusters that can own apps, none without a cluster directory, or null if it fails.
 * @returns {Promise<string[] | null>}
 */
async function ownerCandidates() {
  // The app can be suspended even while the directory is unavailable.
  const directory = await getOrNull("discovery/clusters").catch(() => undefined);
  if (directory === undefined) return null;
  /** @type {{id: string, state: string}[]} */
  const clusters = directory?.clusters ?? [];
  return clusters.filter(({ state }) => state !== "gone").map(({ id }) => id);
}

/** @param {any} app */
function labelAppButton({ app_id: name, labels, etag }) {
  // A merge patch keeps the labels that it does not name.
  const removed = Object.fromEntries(Object.keys(labels).map((key) => [key, null]));
  return labelsButton({
    name,
    labels,
    words: (pairs) => ["apps", "set", name, "--labels", ...pairs],
    save: (kept) =>
      send("PATCH", path`apps/${name}`, { body: { labels: { ...removed, ...kept } }, etag }),
  });
}

/** @param {any} app */
function generalCard(app) {
  const state =
    app.state === "active"
      ? badge("ok", "Active")
      : badge("warning", app.state === "retired" ? "Retired" : "Suspended");
  const edit = button({
    label: "Edit settings",
    icon: "pencil",
    right: "write",
    onClick: () => editApp(app),
  });
  // With "anyone", the policy and the rules decide, and the access row has the result.
  const isOpen = app.callers.includes("anyone");
  const settings = APP_SETTINGS.filter(({ name }) => name !== "callers" || !isOpen);
  return card(
    { title: "General", actions: [labelAppButton(app), edit] },
    details([
      ["State", state],
      ["Access", html`${accessBadge(app.access)} ${app.access.message}`],
      ["Served at", app.served.join(", ") || "None"],
      ...settings.map((setting) => [setting.label, settingText(setting, app)]),
      ["Labels", labelList(app.labels)],
      ["Created", app.created_at && time(app.created_at)],
      ["Updated", time(app.updated_at)],
    ]),
  );
}

/** @param {any} app */
function dangerCard(app) {
  const deleteRow = actionRow("Removes the app's settings and rules, and releases its hostnames.", {
    label: "Delete app",
    kind: "danger",
    onClick: () => confirmDeletion(app),
  });
  return card({ title: "Stop or delete" }, html`${stateRow(app)}<hr class="mb-0">${deleteRow}`);
}

/**
 * Only the platform can suspend an app or lift a suspension. Tenants retire an app instead.
 * @param {any} app
 */
function stateRow(app) {
  if (app.state === "active") {
    const action = isOperator() ? "suspend" : "retire";
    return actionRow("Every request gets 503 until you resume the app. Its settings are kept.", {
      label: `${humanize(action)} app`,
      onClick: () => changeState(app, action),
    });
  }
  if (app.state === "suspended" && !isOperator()) {
    return html`<p class="mb-0">The operator has suspended this app, and only the operator can resume it.</p>`;
  }
  return actionRow("Every request gets 503 while the app is not active.", {
    label: "Resume app",
    kind: "primary",
    onClick: () => changeState(app, "resume"),
  });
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
 * @param {keyof typeof STATE_AFTER} action
 */
async function changeState(app, action) {
  const isStopping = action !== "resume";
  const verb = humanize(action);
  const resource = path`apps/${app.app_id}`;
  const body = { state: STATE_AFTER[action] };
  const { warnings } = await send("PATCH", resource, { body, query: { dry_run: true } });
  const outcome = isStopping
    ? "The app is not served until you resume it."
    : "Every gateway serves the app again within two seconds.";
  dialog({
    title: `${verb} ${app.app_id}`,
    body: html`<p>${outcome}</p>${warningNotices(warnings)}`,
    submitLabel: `${verb} app`,
    danger: isStopping,
    success: `${app.app_id} is ${body.state}.`,
    command: () => command("apps", action, app.app_id),
    async onSubmit() {
      await send("PATCH", resource, { body, etag: app.etag, quiet: true });
    },
  });
}

/** @param {any} app */
async function confirmDeletion({ app_id: id, etag, policy }) {
  const warnings = await previewDeletion(path`apps/${id}`);
  const force = warnings.some((warning) => warning.needs_force);
  dialog({
    title: `Delete ${id}`,
    body: html`
      <p>
        This removes the app's settings and rules, and lets other apps claim its hostnames.
        Hosts that still run ${id} get no more requests.
      </p>
      ${policy ? html`<p>Policy ${policy} is kept, with any people and passwords in it.</p>` : nothing}
      ${warningNotices(warnings)}
      ${field({ name: "confirmation", label: `Type ${id} to confirm` })}
    `,
    submitLabel: "Delete app",
    danger: true,
    success: `Deleted ${id}.`,
    command: () => command("apps", "delete", id, ...(force ? ["--force"] : [])),
    async onSubmit({ confirmation }) {
      if (confirmation.trim() !== id)
        throw fieldError("confirmation", `To delete the app, type its ID: ${id}`);
      await send("DELETE", path`apps/${id}`, { etag, query: { force }, quiet: true });
      navigate(href("apps"));
    },
  });
}
