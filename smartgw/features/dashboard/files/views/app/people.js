// The people who sign in to an app with a password. They are stored in the app's policy.
import { apiEvents, errorMessage, get, path, send } from "../../core/api.js";
import { button, card, command, dialog, field, html, nothing, table } from "../../ui/index.js";
import { DEFAULT_TENANT } from "../keys/dialogs.js";
import { optional } from "../shared/common.js";

/** @typedef {Record<string, string>} Users The password hashes, by username. */
/** @typedef {{name: string, tenant: string, etag: string, plugins: any[], used_by: string[]}} Policy */

export function usernameField(/** @type {(name: string) => void} */ onInput = () => {}) {
  return field({ name: "username", label: "Username", required: true, onInput });
}

export function passwordField() {
  const help = "The gateway stores only a hash, so it cannot show the password again.";
  return field({ name: "password", label: "Password", type: "password", required: true, help });
}

/** @param {string} password */
async function hashPassword(password) {
  const { hash, advice } = await send("POST", "password-hashes", { body: { password } });
  if (advice) {
    const detail = { code: "weak", record: "", message: errorMessage(advice) };
    apiEvents.dispatchEvent(new CustomEvent("warning", { detail }));
  }
  return hash;
}

/**
 * Creates a policy with an app's name and one user, and then calls `attach`. If that fails, the
 * policy is deleted again.
 * @param {string} name
 * @param {string | undefined} tenant
 * @param {Record<string, any>} values The form's `username` and `password`.
 * @param {() => Promise<unknown>} attach
 */
export async function withNewPolicy(name, tenant, values, attach) {
  const resource = path`policies/${name}`;
  const query = { tenant };
  const users = { [values.username.trim()]: await hashPassword(values.password) };
  try {
    await send("PUT", resource, {
      body: { plugins: [{ sign_in: { users } }] },
      query,
      create: true,
    });
  } catch (error) {
    if (/** @type {any} */ (error).status !== 412) throw error;
    throw new Error(
      `A policy named ${name} already exists. Choose it in the app's settings, or use another app ID.`,
    );
  }
  try {
    await attach();
  } catch (error) {
    await optional(send("DELETE", resource, { query, quiet: true }));
    throw error;
  }
}

/**
 * Returns an app's policy, or null if it has none or the session cannot read it.
 * @param {any} app
 * @returns {Promise<Policy | null>}
 */
export async function loadPolicy(app) {
  if (!app?.policy) return null;
  return optional(get(path`policies/${app.policy}`, { tenant: app.tenant ?? DEFAULT_TENANT }));
}

/** @param {Policy} policy */
function entryWithUsers(policy) {
  return policy.plugins.find((entry) => entry.sign_in?.users);
}

/**
 * @param {Policy} policy
 * @param {Users} users
 */
async function saveUsers(policy, users) {
  const edited = entryWithUsers(policy);
  const plugins = policy.plugins.map((entry) =>
    entry === edited ? { sign_in: { ...entry.sign_in, users } } : entry,
  );
  // A warning that more people get in would only repeat what the user asked for.
  await send("PUT", path`policies/${policy.name}`, {
    body: { plugins },
    etag: policy.etag,
    query: { tenant: policy.tenant },
    quiet: true,
  });
}

/**
 * @param {Policy} policy
 * @param {...string} options
 */
function setCommand(policy, ...options) {
  const tenant = policy.tenant === DEFAULT_TENANT ? [] : ["--tenant", policy.tenant];
  return command("policies", "set", policy.name, ...tenant, ...options);
}

/** @param {any} app */
function requirePassword(app) {
  dialog({
    title: `Require a password for ${app.app_id}`,
    body: html`${usernameField()} ${passwordField()}`,
    submitLabel: "Save password",
    success: `${app.app_id} now requires a password.`,
    command: ({ username }) =>
      command("apps", "set", app.app_id, "--policy", `user:${username.trim() || "NAME"}`),
    onSubmit: (values) =>
      withNewPolicy(app.app_id, app.tenant ?? DEFAULT_TENANT, values, () =>
        send("PATCH", path`apps/${app.app_id}`, { body: { policy: app.app_id }, etag: app.etag }),
      ),
  });
}

/**
 * @param {Policy} policy
 * @param {Users} users
 */
function addPerson(policy, users) {
  dialog({
    title: "Add a person",
    body: ({ username = "" }) => html`${usernameField()} ${passwordField()}
      ${Object.hasOwn(users, username.trim()) ? html`<p>This replaces the password of ${username}, and signs them out.</p>` : nothing}`,
    submitLabel: "Save password",
    success: "Saved the password.",
    command: ({ username }) => setCommand(policy, "--user", username.trim() || "NAME"),
    async onSubmit({ username, password }) {
      await saveUsers(policy, { ...users, [username.trim()]: await hashPassword(password) });
    },
  });
}

/**
 * @param {Policy} policy
 * @param {Users} users
 * @param {string} name
 */
function removePerson(policy, users, name) {
  const others = Object.entries(users).filter(([user]) => user !== name);
  dialog({
    title: `Remove ${name}?`,
    body: "Their password stops working, and their sessions and streams end.",
    submitLabel: "Remove person",
    danger: true,
    success: `Removed ${name}.`,
    command: setCommand(policy, "--remove-user", name),
    onSubmit: () => saveUsers(policy, Object.fromEntries(others)),
  });
}

/**
 * @param {any} app
 * @param {Policy | null} policy
 */
export function peopleCard(app, policy) {
  if (!app.policy && app.access.level === "public") {
    const onClick = () => requirePassword(app);
    const actions = button({ label: "Require a password", right: "write", onClick });
    return card({ title: "People", actions }, html`<p class="mb-0">Anyone can open this app.</p>`);
  }
  /** @type {Users | undefined} */
  const users = policy && entryWithUsers(policy)?.sign_in.users;
  if (!policy || !users) return nothing;
  const names = Object.keys(users);
  // A policy needs at least one person.
  const removeButton = (/** @type {string} */ name) =>
    names.length > 1
      ? button({
          label: "Remove",
          ariaLabel: `Remove ${name}`,
          right: "write",
          kind: "danger",
          small: true,
          onClick: () => removePerson(policy, users, name),
        })
      : nothing;
  const onClick = () => addPerson(policy, users);
  return card(
    {
      title: "People",
      subtitle: `They sign in with a password. Policy ${policy.name} applies to ${policy.used_by.join(", ")}.`,
      actions: button({ label: "Add person", icon: "plus-lg", right: "write", onClick }),
    },
    table({
      label: "People",
      columns: [
        { title: "Username", cell: (name) => name },
        { title: "Actions", actions: true, cell: removeButton },
      ],
      rows: names,
      key: (name) => name,
    }),
  );
}
