// Shareable view URLs, such as #apps/shop or #hosts?sort=-requests&match=eu.
export const ROWS = 100;
export const MAX_ROWS = 1000; // the most rows that the API returns

const TEXT_PARAMS = ["sort", "match", "host"]; // `host` selects the host shown in the chart

export const route = { view: "now", ids: [], sort: "", match: "", host: "", rows: ROWS };

export const to = (view, ...ids) => `#${[view, ...ids.map(encodeURIComponent)].join("/")}`;

export function readRoute() {
  const [path, query = ""] = location.hash.slice(1).split("?");
  const [view, ...ids] = path.split("/").map(safeDecode);
  const params = new URLSearchParams(query);
  const [sort, match, host] = TEXT_PARAMS.map(name => params.get(name) ?? "");
  const rows = Math.min(MAX_ROWS, Number(params.get("rows")) || ROWS);
  Object.assign(route, { view, ids, sort, match, host, rows });
}

// Updates the current table's options without adding a browser history entry.
export function show(changes) {
  Object.assign(route, changes);
  const params = new URLSearchParams();
  for (const name of TEXT_PARAMS) if (route[name]) params.set(name, route[name]);
  if (route.rows !== ROWS) params.set("rows", route.rows);
  history.replaceState(null, "", `${to(route.view, ...route.ids)}${params.size ? `?${params}` : ""}`);
  dispatchEvent(new Event("shown"));
}

function safeDecode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}
