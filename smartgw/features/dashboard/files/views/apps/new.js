// The first step of adding an app. views/app/connect.js continues with its first host.
import { ApiError, errorMessage, path, send } from "../../core/api.js";
import { href, navigate, redraw } from "../../core/router.js";
import { can, hasAllApps, session } from "../../core/session.js";
import {
  button,
  card,
  checkFields,
  cli,
  command,
  field,
  fieldError,
  formValues,
  html,
  namesOf,
  nothing,
  notice,
  page,
  showFieldError,
  steps,
} from "../../ui/index.js";
import { createJoinToken } from "../app/join-tokens.js";
import { passwordField, usernameField, withNewPolicy } from "../app/people.js";
import "../shared/common.js";

const EMPTY = { appId: "", isPrivate: false, username: "", error: "", isSubmitting: false };
/** The form's state, which starts afresh each time the page is opened. */
let draft = { ...EMPTY, visit: {}, tenant: "" };

/** The API accepts other IDs too, but only a DNS label gives the app a URL. */
const DNS_LABEL = /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/;
const NOT_A_LABEL =
  "cannot be part of a hostname. Use up to 63 lowercase letters, digits and hyphens, with no hyphen at either end.";

/**
 * @param {string} appId
 * @param {string} message
 */
function invalidId(appId, message) {
  return fieldError("app_id", `“${appId}” ${message}`);
}

/**
 * @param {string} appId
 * @param {string | undefined} tenant
 * @param {string} [policy]
 */
async function createApp(appId, tenant, policy) {
  try {
    await send("PUT", path`apps/${appId}`, { body: { tenant, policy }, create: true });
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    // The ID may belong to another tenant, or be the hostname label of another app.
    const isTaken =
      error.status === 412 ||
      error.reason === "unknown_app" ||
      (error.status === 409 && error.pointer === "/label");
    throw isTaken ? invalidId(appId, "is already in use. Choose another ID.") : error;
  }
}

/** @param {string} text */
function appIdIn(text) {
  return text.trim().toLowerCase();
}

/** @param {Record<string, any>} values */
async function addApp(values) {
  const appId = appIdIn(values.app_id);
  if (!DNS_LABEL.test(appId)) throw invalidId(values.app_id.trim(), NOT_A_LABEL);
  const tenant = values.tenant?.trim() || undefined;
  if (values.is_private) {
    await withNewPolicy(appId, tenant, values, (policy) => createApp(appId, tenant, policy));
  } else {
    await createApp(appId, tenant);
  }
  await createJoinToken(appId);
  navigate(href("apps", appId, "connect"));
}

/** @param {SubmitEvent} event */
async function submit(event) {
  event.preventDefault();
  if (draft.isSubmitting) return;
  const form = /** @type {HTMLFormElement} */ (event.target);
  update({ error: "", isSubmitting: true });
  try {
    if (await checkFields(form)) await addApp(formValues(form));
  } catch (error) {
    if (!showFieldError(form, error)) draft.error = errorMessage(error);
  }
  update({ isSubmitting: false });
}

/** @param {Partial<typeof draft>} changes */
function update(changes) {
  Object.assign(draft, changes);
  redraw();
}

function tenantField() {
  const common = { name: "tenant", onInput: (/** @type {string} */ tenant) => update({ tenant }) };
  if (session.tenants === null) {
    const help = "The tenant can then manage the app with its own token.";
    return field({
      ...common,
      ...namesOf("tenant", { allowsNew: true }),
      label: "Tenant (optional)",
      help,
    });
  }
  return session.tenants.length > 1
    ? field({ ...common, label: "Tenant", options: session.tenants })
    : nothing;
}

function accessFields() {
  if (!hasAllApps()) return nothing;
  const choice = field({
    name: "is_private",
    label: "Require a password",
    type: "checkbox",
    help: draft.isPrivate
      ? "The app will be private. You can add more people in its settings."
      : "The app will be public, so anyone can open it.",
    onInput: (isPrivate) => update({ isPrivate, username: "" }),
  });
  const person = html`${usernameField((username) => update({ username }))} ${passwordField()}`;
  return html`${choice} ${draft.isPrivate ? person : nothing}`;
}

function form() {
  const tenant = draft.tenant.trim();
  const options = tenant ? ["--tenant", tenant] : [];
  if (draft.isPrivate) options.push("--policy", `user:${draft.username.trim() || "NAME"}`);
  return html`<form class="stack" novalidate @submit=${submit}>
      ${field({
        name: "app_id",
        label: "App ID",
        placeholder: "shop",
        required: true,
        help: "The ID becomes part of the app's URL. Use lowercase letters, digits and hyphens.",
        onInput: (appId) => update({ appId }),
      })}
      ${tenantField()} ${accessFields()} ${draft.error ? notice("critical", draft.error) : nothing}
      <div class="actions">
        <button type="submit" class="btn btn-primary" aria-busy=${draft.isSubmitting ? "true" : nothing}>Create app</button>
        ${button({ label: "Cancel", href: href("apps") })}
      </div>
    </form>
    <div>
      <div class="cli-label">CLI equivalent</div>
      ${cli(command("apps", "create", appIdIn(draft.appId) || "APP", ...options))}
    </div>`;
}

/** @type {import("../../core/router.js").View} */
export default {
  title: "Add app",

  render(_, { params }) {
    if (draft.visit !== params) {
      const tenant = session.tenants && session.tenants.length > 1 ? session.tenants[0] : "";
      draft = { ...EMPTY, visit: params, tenant };
    }
    if (!can("write")) {
      return page(
        { title: "Add app" },
        notice("info", "This session is read-only, so it cannot add apps."),
      );
    }
    const progress = steps([
      { title: "Name the app", state: "current", body: form() },
      { title: "Run the join command on its host", state: "pending" },
      { title: "Open the app", state: "pending" },
    ]);
    return page(
      {
        title: "Add app",
        subtitle: "The host connects to the gateways, so it needs no open port.",
      },
      html`<div class="wizard">${card({}, progress)}</div>`,
    );
  },
};
