// The people who sign in to an app with a password. They are stored in the app's policy.
import { apiEvents, errorMessage, get, getAll, getOrNull, path, send } from "../../core/api.js";
import { refresh } from "../../core/router.js";
import { hasAllApps } from "../../core/session.js";
import {
  button,
  card,
  command,
  confirmEffects,
  dialog,
  field,
  html,
  nothing,
  table,
} from "../../ui/index.js";
import { DEFAULT_TENANT, optional } from "../shared/common.js";

/** @typedef {Record<string, string>} Users The password hashes, by username. */
/** @typedef {{name: string, tenant: string, etag: string, plugins: any[], used_by: string[]}} Policy */

export const POLICIES_UNAVAILABLE = "The policies could not be loaded, so none is offered.";
const MAX_POLICY_NAME = 63;
const MAX_NAMED_PEOPLE = 3;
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
  return field({ name: "username", apiName: "users", label: "Username", required: true, onInput });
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
 * Returns where to store an app's people: a free name, or a policy that only lists people and that
 * nothing uses anymore, such as the one that a deleted app has left.
 * @param {string} appId
 * @param {string | undefined} tenant
 * @returns {Promise<{name: string, leftover: Policy | null}>}
 */
async function policyFor(appId, tenant) {
  const stem = appId.replace(/[^\w-]+/g, "-").replace(/^[_-]+/, "") || "people";
  for (let number = 1; ; number += 1) {
    const suffix = number === 1 ? "" : `-${number}`;
    const name = stem.slice(0, MAX_POLICY_NAME - suffix.length) + suffix;
    /** @type {Policy | null} */
    const found = await getOrNull(path`policies/${name}`, { tenant });
    const isLeftover =
      found?.plugins.length === 1 && entryWithUsers(found) && !found.used_by.length;
    if (!found || isLeftover) return { name, leftover: found };
  }
}

/**
 * Stores a policy with one user, and then calls `attach`. If that fails, the policy is restored.
 * @param {string} appId
 * @param {string | undefined} tenant
 * @param {Record<string, any>} values The form's `username` and `password`.
 * @param {(policy: string) => Promise<unknown>} attach
 */
export async function withNewPolicy(appId, tenant, values, attach) {
  const { name, leftover } = await policyFor(appId, tenant);
  if (leftover) {
    const message = `the unused policy ${name} still has the passwords of ${peopleOf(leftover)}, which are deleted. To keep them, choose that policy in an app's settings instead.`;
    await confirmEffects([{ code: "removed", record: "", message }]);
  }
  const resource = path`policies/${name}`;
  const options = { query: { tenant }, quiet: true };
  const users = { [values.username.trim()]: await hashPassword(values.password) };
  const { etag } = await send("PUT", resource, {
    ...options,
    body: { plugins: [{ sign_in: { users } }] },
    etag: leftover?.etag,
    create: !leftover,
  });
  try {
    await attach(name);
  } catch (error) {
    const body = leftover ? { plugins: leftover.plugins } : undefined;
    await optional(send(leftover ? "PUT" : "DELETE", resource, { ...options, body, etag }));
    throw error;
  }
}

/**
 * Names the first people of a policy, or returns "".
 * @param {Policy} policy
 */
function peopleOf(policy) {
  const names = Object.keys(entryWithUsers(policy)?.sign_in.users ?? {});
  const others = names.length - MAX_NAMED_PEOPLE;
  return names.slice(0, MAX_NAMED_PEOPLE).join(", ") + (others > 0 ? ` and ${others} more` : "");
}

/**
 * Returns the policies of an app's tenant as options of a select, with the people that each admits.
 * Returns undefined if they could not be loaded.
 * @param {{tenant?: string | null}} app
 */
export async function policyOptions({ tenant }) {
  if (!hasAllApps()) return [];
  /** @type {Policy[] | null} */
  const policies = await optional(getAll("policies", { tenant: tenant ?? DEFAULT_TENANT }));
  return policies?.map((policy) => {
    const people = peopleOf(policy);
    return { value: policy.name, label: policy.name + (people && ` (admits ${people})`) };
  });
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
      withNewPolicy(app.app_id, app.tenant ?? DEFAULT_TENANT, values, (policy) =>
        send("PATCH", path`apps/${app.app_id}`, { body: { policy }, etag: app.etag }),
      ),
  });
}

/** @param {any} app */
function removePolicyButton(app) {
  const label = app.callers.includes("anyone") ? "Make public" : "Remove password";
  const resource = path`apps/${app.app_id}`;
  const request = { body: { policy: null }, etag: app.etag, quiet: true };
  const onClick = async () => {
    const { warnings } = await send("PATCH", resource, { ...request, query: { dry_run: true } });
    await confirmEffects(warnings, {
      title: `Stop requiring a password for ${app.app_id}?`,
      submitLabel: label,
      command: command("apps", "set", app.app_id, "--policy", ""),
    });
    await send("PATCH", resource, { ...request, query: { force: true } });
    refresh();
  };
  return button({ label, right: "write", onClick });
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
    const unavailable = !hasAllApps() && "A token for specific apps cannot manage passwords.";
    const actions = button({ label: "Require a password", right: "write", unavailable, onClick });
    return card({ title: "People", actions }, html`<p class="mb-0">Anyone can open this app.</p>`);
  }
  if (app.policy && !policy && hasAllApps()) {
    const text = `Policy ${app.policy} could not be loaded, or does not exist.`;
    return card({ title: "People" }, html`<p class="mb-0">${text}</p>`);
  }
  /** @type {Users | undefined} */
  const users = policy && entryWithUsers(policy)?.sign_in.users;
  if (!policy || !users) return nothing;
  const names = Object.keys(users);
  const removeButton = (/** @type {string} */ name) =>
    button({
      label: "Remove",
      ariaLabel: `Remove ${name}`,
      right: "write",
      kind: "danger",
      small: true,
      unavailable:
        names.length === 1 && "Add another person first, or stop requiring a password instead.",
      onClick: () => removePerson(policy, users, name),
    });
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
      actions: html`${removePolicyButton(app)} ${lengthButton}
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
