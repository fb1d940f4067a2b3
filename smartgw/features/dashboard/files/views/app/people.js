// The people who sign in to an app with a password. They are stored in the app's policy.
import { apiEvents, errorMessage, get, path, send } from "../../core/api.js";
import { button, card, command, dialog, field, html, nothing, table } from "../../ui/index.js";
import { DEFAULT_TENANT } from "../keys/dialogs.js";
import { optional } from "../shared/common.js";

/** @typedef {Record<string, string>} Users The password hashes, by username. */
/** @typedef {{name: string, tenant: string, etag: string, plugins: any[], used_by: string[]}} Policy */

const HOUR = 3600;
const DAY = 24 * HOUR;
const DEFAULT_SESSION_SECONDS = 30 * DAY;
const SESSION_LENGTHS = [HOUR, 12 * HOUR, DAY, 7 * DAY, 30 * DAY, 90 * DAY, 365 * DAY];
/** @type {[string, number][]} */
const UNITS = [
  ["day", DAY],
  ["hour", HOUR],
  ["minute", 60],
];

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
 * @param {{users?: Users, session_seconds?: number}} changes
 */
async function saveSignIn(policy, changes) {
  const edited = entryWithUsers(policy);
  const plugins = policy.plugins.map((entry) =>
    entry === edited ? { sign_in: { ...entry.sign_in, ...changes } } : entry,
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
      const hash = await hashPassword(password);
      await saveSignIn(policy, { users: { ...users, [username.trim()]: hash } });
    },
  });
}

/**
 * @param {Policy} policy
 * @param {Users} users
 * @param {string} name
 */
function resetPassword(policy, users, name) {
  dialog({
    title: `Reset the password of ${name}`,
    body: html`<p>The old password stops working, and their sessions and streams end.</p>
      ${passwordField()}`,
    submitLabel: "Save password",
    success: `Reset the password of ${name}.`,
    command: setCommand(policy, "--user", name),
    async onSubmit({ password }) {
      await saveSignIn(policy, { users: { ...users, [name]: await hashPassword(password) } });
    },
  });
}

/** @param {number} seconds */
function lengthLabel(seconds) {
  const [unit, size] = UNITS.find(([, size]) => seconds % size === 0) ?? ["second", 1];
  return `${seconds / size} ${unit}${seconds === size ? "" : "s"}`;
}

/**
 * @param {Policy} policy
 * @param {number} current In seconds.
 */
function changeSessionLength(policy, current) {
  const lengths = [...new Set([...SESSION_LENGTHS, current])].sort((a, b) => a - b);
  dialog({
    title: "Change the session length",
    body: field({
      name: "seconds",
      label: "Ask for the password again after",
      type: "select",
      value: String(current),
      options: lengths.map((seconds) => ({ value: String(seconds), label: lengthLabel(seconds) })),
      help: "A shorter length also applies to the people who are signed in now.",
    }),
    submitLabel: "Save length",
    success: "Saved the session length.",
    command: ({ seconds }) => setCommand(policy, "--session-length", `${seconds}s`),
    onSubmit: ({ seconds }) => saveSignIn(policy, { session_seconds: Number(seconds) }),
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
    onSubmit: () => saveSignIn(policy, { users: Object.fromEntries(others) }),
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
  const rowActions = (/** @type {string} */ name) =>
    html`${button({
      label: "Reset password",
      ariaLabel: `Reset password of ${name}`,
      right: "write",
      small: true,
      onClick: () => resetPassword(policy, users, name),
    })} ${removeButton(name)}`;
  const seconds = entryWithUsers(policy).sign_in.session_seconds ?? DEFAULT_SESSION_SECONDS;
  const lengthButton = button({
    label: "Session length",
    right: "write",
    onClick: () => changeSessionLength(policy, seconds),
  });
  const onClick = () => addPerson(policy, users);
  return card(
    {
      title: "People",
      subtitle: `They sign in with a password, and stay signed in for ${lengthLabel(seconds)}. Policy ${policy.name} applies to ${policy.used_by.join(", ")}.`,
      actions: html`${lengthButton}
        ${button({ label: "Add person", icon: "plus-lg", right: "write", onClick })}`,
    },
    table({
      label: "People",
      columns: [
        { title: "Username", cell: (name) => name },
        { title: "Actions", actions: true, cell: rowActions },
      ],
      rows: names,
      key: (name) => name,
    }),
  );
}
