// Explains how any URL is handled, without sending a request to the app.
import { ApiError, errorMessage } from "../core/api.js";
import { setQuery } from "../core/router.js";
import { card, cli, command, field, formValues, html, nothing, notice, page } from "../ui/index.js";
import { explanation, loadExplanation } from "./shared/explanation.js";

const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault();
  setQuery(formValues(/** @type {HTMLFormElement} */ (event.target)));
}

/** @param {{url: string, method: string, result?: any, error?: ApiError}} answer */
function resultCard({ url, method, result, error }) {
  return card(
    { title: `${method} ${url}` },
    html`${result ? explanation(result) : notice("warning", errorMessage(error))}
    ${cli(command("explain", url, "--method", method))}`,
  );
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Explain a URL",

  async load({ query: { url, method = "GET" } }) {
    if (!url) return null;
    try {
      return { url, method, result: await loadExplanation(url, method) };
    } catch (error) {
      if (error instanceof ApiError && [400, 404].includes(error.status))
        return { url, method, error };
      throw error;
    }
  },

  render(answer, { query }) {
    const form = html`<form class="explain-form" @submit=${submit}>
      ${field({ name: "method", label: "Method", options: METHODS, value: query.method })}
      ${field({ name: "url", label: "URL", value: query.url, placeholder: "shop.example.com/cart", required: true })}
      <button type="submit" class="btn btn-primary">Explain</button>
    </form>`;
    return page(
      {
        title: "Explain a URL",
        subtitle: "See how the gateway would handle a request. Nothing is sent to the app.",
      },
      html`${card({}, form)}${answer ? resultCard(answer) : nothing}`,
    );
  },
};
