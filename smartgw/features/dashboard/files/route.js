// The address of a view, such as #apps/shop or #hosts?sort=-requests&match=eu. It can be shared.
export const ROWS = 100;
export const MOST = 1000; // rows of a table, as the API gives them

const TEXTS = ["sort", "match", "host"]; // the last is whose chart is drawn

export const route = { view: "now", ids: [], sort: "", match: "", host: "", rows: ROWS };

export const to = (view, ...ids) => `#${[view, ...ids.map(encodeURIComponent)].join("/")}`;

export function readRoute() {
  const [path, query = ""] = location.hash.slice(1).split("?");
  const [view, ...ids] = path.split("/").map(decoded);
  const asked = new URLSearchParams(query);
  const [sort, match, host] = TEXTS.map(name => asked.get(name) ?? "");
  const rows = Math.min(MOST, Number(asked.get("rows")) || ROWS);
  Object.assign(route, { view, ids, sort, match, host, rows });
}

// Changes how the present table is shown. That makes no entry in the history.
export function show(changes) {
  Object.assign(route, changes);
  const asked = new URLSearchParams();
  for (const name of TEXTS) if (route[name]) asked.set(name, route[name]);
  if (route.rows !== ROWS) asked.set("rows", route.rows);
  history.replaceState(null, "", `${to(route.view, ...route.ids)}${asked.size ? `?${asked}` : ""}`);
  dispatchEvent(new Event("shown"));
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}
