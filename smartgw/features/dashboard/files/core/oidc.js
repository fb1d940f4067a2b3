// Single sign-on: the browser's part of OpenID Connect's authorization code flow, with PKCE.
import { get, queryString, send } from "./api.js";

const ATTEMPT_KEY = "smartgw-sign-in";

/**
 * What this tab remembers while the user is at the provider.
 * @typedef {object} Attempt
 * @property {string} state Proves that this tab started the sign-in.
 * @property {string} verifier Proves the same to the gateway and the provider.
 * @property {string} view The view to open afterward.
 */

/** @param {Uint8Array} bytes */
function base64Url(bytes) {
  const text = btoa(String.fromCharCode(...bytes));
  return text.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

function randomText() {
  return base64Url(crypto.getRandomValues(new Uint8Array(32)));
}

/** @param {string} verifier */
async function codeChallenge(verifier) {
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  return base64Url(new Uint8Array(digest));
}

function redirectUri() {
  return `${location.origin}/`;
}

/**
 * Leaves the page for the provider. Throws ApiError if the gateway cannot reach the provider.
 * @param {{switchAccount?: boolean}} [options]
 */
export async function startSignIn({ switchAccount = false } = {}) {
  const provider = await get("sign-in/oidc");
  /** @type {Attempt} */
  const attempt = { state: randomText(), verifier: randomText(), view: location.hash };
  const challenge = await codeChallenge(attempt.verifier);
  const query = queryString({
    response_type: "code",
    client_id: provider.client_id,
    scope: provider.scope,
    redirect_uri: redirectUri(),
    state: attempt.state,
    nonce: challenge,
    code_challenge: challenge,
    code_challenge_method: "S256",
    prompt: switchAccount ? "login" : null,
  });
  const url = new URL(provider.authorization_endpoint);
  for (const [name, value] of new URLSearchParams(query)) url.searchParams.set(name, value);
  sessionStorage.setItem(ATTEMPT_KEY, JSON.stringify(attempt));
  location.assign(url);
}

/** Returns whether the provider has just sent the user back. */
export function isReturning() {
  return new URLSearchParams(location.search).has("state");
}

/**
 * Exchanges the provider's response for a session's token. Throws an error to show to the user.
 * @returns {Promise<string>}
 */
export async function finishSignIn() {
  const response = new URLSearchParams(location.search);
  /** @type {Attempt | null} */
  const attempt = JSON.parse(sessionStorage.getItem(ATTEMPT_KEY) ?? "null");
  sessionStorage.removeItem(ATTEMPT_KEY);
  // Keep the code out of the address bar and the browser history.
  history.replaceState(null, "", `${location.pathname}${attempt?.view ?? ""}`);
  // Otherwise a link could sign the user in to somebody else's account.
  if (!attempt || attempt.state !== response.get("state")) {
    throw new Error("This sign-in was not started in this tab. Sign in again.");
  }
  const code = response.get("code");
  if (!code) {
    const reason = response.get("error_description") ?? response.get("error") ?? "no reason given";
    throw new Error(`The identity provider did not sign you in: ${reason}`);
  }
  const body = { code, code_verifier: attempt.verifier, redirect_uri: redirectUri() };
  const { token } = await send("POST", "sign-in/oidc", { body });
  return token;
}
