// Explains how a URL, an app or a past request is handled, without sending a request to the app.
import { ApiError, errorMessage } from "../core/api.js";
import { href, setQuery } from "../core/router.js";
import { card, cli, command, field, formValues, html, nothing, notice, page } from "../ui/index.js";
import { viewAll } from "./shared/common.js";
import { explanation, loadExplanation } from "./shared/explanation.js";
import { loadHelp } from "./shared/help.js";
import { requestFacts } from "./shared/request-table.js";
import { requestNote, requestsIn, resultsOf, resultsTable, search } from "./shared/search.js";

const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault();
  setQuery(formValues(/** @type {HTMLFormElement} */ (event.target)));
}

/**
 * @param {string} url
 * @param {string} method
 * @returns {Promise<{result?: any, error?: ApiError}>}
 */
async function explain(url, method) {
  try {
    return { result: await loadExplanation(url, method) };
  } catch (error) {
    if (error instanceof ApiError && [400, 404].includes(error.status)) return { error };
    throw error;
  }
}

/** @param {{url: string, method: string, result?: any, error?: ApiError, answers: any[], help: any}} answer */
function resultCard({ url, method, result, error, answers, help }) {
  const [past] = requestsIn(answers);
  if (past) {
    const actions = viewAll("records of this request", href("requests", { id: past.request_id }));
    return card(
      { title: "What was recorded", actions },
      requestFacts(past, help.errors[past.reason]),
    );
  }
  const matches = resultsOf(answers);
  if (matches.length) return resultsTable(matches);
  const note = requestNote(answers);
  return card(
    { title: `${method} ${url}` },
    html`${result ? explanation(result) : notice("warning", errorMessage(error))}
    ${note ? notice("info", `No recent request has this ID. ${note}`) : nothing}
    ${cli(command("explain", url, "--method", method))}`,
  );
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Explain a URL",

  async load({ query: { url, method = "GET" } }) {
    if (!url) return null;
    const answer = await explain(url, method);
    const mayBeId = !answer.result?.app_id && !/\/|\w\.\w/.test(url);
    const [answers, help] = mayBeId ? await Promise.all([search(url), loadHelp()]) : [[], null];
    return { url, method, ...answer, answers, help };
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
        subtitle:
          "See how the gateway would handle a request. Enter a URL, an app or a request ID. Nothing is sent to the app.",
      },
      html`${card({}, form)}${answer ? resultCard(answer) : nothing}`,
    );
  },
};
