// The results of the search box, with an offer to explain how a URL is routed.
import { href } from "../core/router.js";
import { emptyState, html, page } from "../ui/index.js";
import { omissions, requestNote, resultsOf, resultsTable, search } from "./shared/search.js";

const HINT =
  "Search for a tenant, an app, a host, a domain, a key, a label, a URL, or the request ID from an error page.";

/** @param {string} text */
function explainResults(text) {
  if (!/^\S+[./]\S+$/.test(text)) return [];
  const detail = "Explain how a request is routed";
  return [{ type: "URL", name: text, target: href("explain", { url: text }), detail }];
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Search",
  // Each load searches everything.
  interval: 30_000,
  load: async ({ query }) => (query.q ? search(query.q) : []),

  render(answers, { query: { q = "" } }) {
    const text = `${HINT} ${requestNote(answers)}`;
    const empty = emptyState({ icon: "search", title: "No results", text });
    return page(
      { title: "Search", subtitle: q && `The best matches for “${q}”.` },
      html`${resultsTable([...explainResults(q), ...resultsOf(answers)], empty)}
      ${omissions(answers, q)}`,
    );
  },
};
