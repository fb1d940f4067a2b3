// Shown instead of any other view while nobody is signed in.
import { ApiError, errorMessage, get } from "../core/api.js";
import { finishSignIn, isReturning, startSignIn } from "../core/oidc.js";
import { redraw } from "../core/router.js";
import { session, setToken } from "../core/session.js";
import { button, cli, field, formValues, html, loadStyles, nothing, notice } from "../ui/index.js";

loadStyles(new URL("./sign-in.css", import.meta.url));

const INVALID_TOKEN = "This token is not valid, or has expired.";
const METHODS_UNAVAILABLE = "The other ways to sign in could not be loaded. Reload to try again.";
const TEMPORARY_STATUSES = [0, 429, 502, 503, 504];
const API_KEY = /^sgw_(?!servicetoken_)/;
const PRINTABLE = /^[!-~]+$/;

/** Why the last attempt failed. */
let failure = "";
/** Whether the provider signed in a person who has no access. */
let wasDenied = false;

/** @param {() => Promise<unknown>} signIn */
async function attempt(signIn) {
  failure = "";
  session.notice = "";
  try {
    await signIn();
  } catch (error) {
    const rejection = error instanceof ApiError ? error : null;
    failure = rejection?.status === 401 ? INVALID_TOKEN : errorMessage(error);
    wasDenied ||= rejection?.reason === "not_granted";
  }
  redraw();
}

/** @param {string} token */
async function signInWithToken(token) {
  if (API_KEY.test(token)) {
    throw new Error("This is an API key, which calls apps. Signing in needs an API token.");
  }
  if (!PRINTABLE.test(token)) throw new Error(INVALID_TOKEN);
  await setToken(token);
}

/** @param {SubmitEvent} event */
function submitToken(event) {
  event.preventDefault();
  const { token } = formValues(/** @type {HTMLFormElement} */ (event.target));
  attempt(() => signInWithToken(token.trim()));
}

/** @param {string} provider */
function singleSignOn(provider) {
  return html`
    <div class="d-grid">
      ${button({
        label: wasDenied ? "Use another account" : "Continue with single sign-on",
        icon: "person-circle",
        kind: "primary",
        onClick: () => attempt(() => startSignIn({ switchAccount: wasDenied })),
      })}
      <div class="form-text text-center text-break">You will sign in at ${provider}.</div>
    </div>
    <div class="sign-in-divider">or</div>
  `;
}

/** @param {boolean} isPrimary */
function tokenForm(isPrimary) {
  return html`<form class="stack" @submit=${submitToken}>
    ${field({ name: "token", label: "API token", type: "password", required: true })}
    <button class="btn w-100 ${isPrimary ? "btn-primary" : "btn-default"}">Sign in</button>
  </form>`;
}

/** @param {boolean} acceptsLinks */
function help(acceptsLinks) {
  const linkHelp = html`
    <p>Or, on a gateway's machine, get a sign-in link:</p>
    ${cli("smartgw dashboard --write")}
  `;
  return html`<details class="sign-in-help" ?open=${acceptsLinks}>
    <summary>How do I get a token?</summary>
    <p>An operator creates it. For a tenant, add <code class="text-nowrap">--tenant ID</code>.</p>
    ${cli("smartgw tokens create NAME")}
    ${acceptsLinks ? linkHelp : nothing}
  </details>`;
}

function message() {
  if (failure) return notice("critical", failure);
  return session.notice ? notice("warning", session.notice) : nothing;
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Sign in",

  async load() {
    if (isReturning()) await attempt(async () => setToken(await finishSignIn()));
    // A remote gateway lacks this operation, and the token form works without it.
    return get("sign-in").catch(({ status }) => ({
      provider: null,
      links: true,
      hasFailed: TEMPORARY_STATUSES.includes(status),
    }));
  },

  render: ({ provider, links, hasFailed }) => html`
    <h1>Sign in</h1>
    ${message()}
    ${hasFailed ? notice("warning", METHODS_UNAVAILABLE) : nothing}
    ${provider ? singleSignOn(provider) : nothing}
    ${tokenForm(!provider)}
    ${help(links)}
  `,
};
