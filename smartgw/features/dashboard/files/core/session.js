// Who is signed in, and what they may do. The gateway enforces permissions; this only hides controls.
import {
  ApiError,
  apiEvents,
  errorMessage,
  forgetPendingReads,
  request,
  send,
  storedToken,
} from "./api.js";

const WHOAMI = "api/v3/whoami";
const SESSION_TOKEN = /^(sgw_servicetoken_[0-9a-f]+_session\.|smartgw-dashboard-)/;
const NOTICE_KEY = "smartgw-notice";
const SUSPENSION_MAX_AGE_MS = 10_000;

let checkedAt = 0;

export const session = {
  signedIn: false,
  subject: "",
  /** @type {string[]} */
  permissions: [],
  /** @type {string[] | null} Null for operators, who see all tenants. */
  tenants: null,
  /** @type {string[] | null} Null unless the token is limited to some apps. */
  apps: null,
  /** @type {string | null} */
  expires: null,
  /** Whether the token's tenants are suspended, so that it can only read. */
  suspended: false,
  /** Why the user has to sign in, if there is a particular reason. */
  notice: "",
};

/** Emits `change` after signing in. */
export const sessionEvents = new EventTarget();

/** @param {string} permission Such as "write". */
export function can(permission) {
  return session.permissions.includes(permission) && (permission === "read" || !session.suspended);
}

/** A token for some apps cannot use what a tenant's apps share, such as keys and policies. */
export function hasAllApps() {
  return session.apps === null;
}

export function isOperator() {
  return session.signedIn && session.tenants === null && hasAllApps();
}

export function seesSeveralTenants() {
  return hasAllApps() && session.tenants?.length !== 1;
}

/**
 * Returns who a token belongs to. Throws ApiError if the token cannot use the dashboard.
 * @param {string} [token] Replaces the stored token.
 */
async function identify(token) {
  const caller = await request(WHOAMI, { token });
  if (!caller.permissions.includes("read")) {
    const message = "This token lacks the read permission, which the dashboard needs.";
    throw new ApiError(403, { reason: "not_allowed", message });
  }
  return caller;
}

/** @param {any} caller The response of `whoami`. */
function begin(caller) {
  Object.assign(session, caller, { signedIn: true, notice: "" });
  checkedAt = Date.now();
  forgetPendingReads();
}

/** Notices that the operator has suspended or resumed the user's tenant. Never throws. */
export async function checkSuspension() {
  if (!session.tenants || Date.now() - checkedAt < SUSPENSION_MAX_AGE_MS) return;
  checkedAt = Date.now();
  session.suspended = (await identify().catch(() => session)).suspended;
}

/**
 * Reloads the page, so that no data or draft of this user remains in memory for the next user.
 * @param {string} notice
 */
function end(notice) {
  storedToken.clear();
  sessionStorage.setItem(NOTICE_KEY, notice);
  location.reload();
}

/**
 * Verifies a token and signs in with it. Throws ApiError if the gateway rejects the token.
 * @param {string} token
 */
export async function setToken(token) {
  const caller = await identify(token);
  storedToken.set(token);
  begin(caller);
  sessionEvents.dispatchEvent(new Event("change"));
}

/** Forgets the token, and ends its session everywhere. An API token stays valid elsewhere. */
export async function signOut() {
  let notice = "";
  if (SESSION_TOKEN.test(storedToken.get() ?? "")) {
    await send("DELETE", "sessions/current").catch(() => {
      notice = "This tab is signed out, but the gateway could not end the session early.";
    });
  }
  history.replaceState(null, "", "#/");
  end(notice);
}

/** Resumes this tab's session, if it has one. Throws ApiError if the gateway cannot tell. */
export async function restoreSession() {
  session.notice ||= sessionStorage.getItem(NOTICE_KEY) ?? "";
  sessionStorage.removeItem(NOTICE_KEY);
  try {
    begin(await identify());
  } catch (error) {
    if (!(error instanceof ApiError) || ![401, 403].includes(error.status)) throw error;
    if (storedToken.get()) session.notice ||= "Your session has ended. Sign in again.";
    storedToken.clear();
  }
}

/**
 * Exchanges the code in a link from `smartgw dashboard` for a token. A link that was already used
 * does not end an existing session. Returns why the link does not work, or "".
 * @param {string} code
 */
export async function redeemLinkCode(code) {
  try {
    const { token } = await request("dashboard/token", { method: "POST", token: code });
    storedToken.set(token);
    return "";
  } catch (error) {
    session.notice = errorMessage(error);
    return session.notice;
  }
}

apiEvents.addEventListener("unauthorized", () => {
  if (session.signedIn) end("Your session has ended. Sign in again.");
});
