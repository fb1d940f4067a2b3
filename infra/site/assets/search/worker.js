// Answers the theme's search box in place of Zensical's worker. The messages are not documented,
// so run tests/e2e/project/test_docs_search.py after upgrading Zensical.
const [SETUP, READY, QUERY, RESULT, FAILED] = [0, 1, 2, 3, 4];
const PAGE_SIZE = 10;

/** @type {import("./ranking.js").Index} */
let index;

/** Returns each section's keywords by its absolute URL, which is how the theme identifies it. */
async function fetchKeywords() {
  const response = await fetch("keywords.txt");
  const rows = (await response.text()).matchAll(/^([^#\s]\S*) +(.*)$/gm);
  const site = new URL("../../", self.location.href);
  return new Map([...rows].map(([, path, keywords]) => [new URL(path, site).href, keywords]));
}

/** @param {{type: number, data: any}} message */
async function answer({ type, data }) {
  if (type === SETUP) {
    // The theme starts a classic worker, which cannot have import statements.
    const { Index } = await import("./ranking.js");
    index = new Index(data.items, await fetchKeywords());
    postMessage({ type: READY });
  } else if (type === QUERY) {
    // The theme escapes the query as HTML.
    const results = index.search(data.input.replace(/&(amp|lt|gt);/g, " "));
    const from = data.page?.from ?? 0;
    const end = from + PAGE_SIZE;
    const items = results.slice(from, end).map((result) => ({
      id: result.id,
      matches: /** @type {const} */ (["title", "text"]).map((field) => ({
        field,
        value: { highlight: { ranges: index.highlights(result, field) } },
      })),
    }));
    const pagination = {
      total: results.length,
      prev: from > 0 ? { from: from - PAGE_SIZE } : undefined,
      next: end < results.length ? { from: end } : undefined,
    };
    postMessage({ type: RESULT, data: { items, pagination } });
  }
}

self.onmessage = (event) =>
  answer(event.data).catch((error) => {
    console.error(error);
    postMessage({ type: FAILED });
  });
