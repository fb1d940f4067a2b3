// Shown instead of any other view while nobody is signed in.
import { ApiError, errorMessage } from "../core/api.js";
import { redraw } from "../core/router.js";
import { session, setToken } from "../core/session.js";
import { cli, field, formValues, html, nothing, notice } from "../ui/index.js";

/** @param {SubmitEvent} event */
async function submit(event) {
  event.preventDefault();
  const { token } = formValues(/** @type {HTMLFormElement} */ (event.target));
  try {
    await setToken(token.trim());
  } catch (error) {
    const isRejected = error instanceof ApiError && error.status === 401;
    session.notice = isRejected ? "This token is not valid, or has expired." : errorMessage(error);
    redraw();
  }
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Sign in",
  render: () => html`
    <h1>Sign in</h1>
    ${session.notice ? notice("warning", session.notice) : nothing}
    <form @submit=${submit}>
      ${field({ name: "token", label: "API token", type: "password", required: true })}
      <button class="btn btn-primary w-100">Sign in</button>
    </form>
    <p class="text-muted mb-0">Or run this on the gateway's machine and open the link it prints:</p>
    ${cli("smartgw dashboard")}
  `,
};
