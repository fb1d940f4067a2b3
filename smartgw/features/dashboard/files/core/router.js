// Shareable URLs such as #/apps/shop or #/hosts?sort=-rate, and requests to update the view.
import { queryString } from "./api.js";

/**
 * @typedef {object} Route
 * @property {Record<string, string>} params Values of the `:name` segments in the route's pattern.
 * @property {Record<string, string>} query
 */

/**
 * @typedef {object} View
 * @property {string | ((route: Route) => string)} title
 * @property {(route: Route) => Promise<any>} [load] Fetches the data. The shell calls it repeatedly.
 * @property {(data: any, route: Route) => unknown} render
 * @property {(data: any, route: Route) => void} [rendered] Runs after the DOM has been updated.
 * @property {number} [interval] Milliseconds between loads.
 */

/** @type {Route} The current route. */
export const route = { params: {}, query: {} };

/** Emits `refresh`, `redraw` and `query`, which the shell acts on. */
export const routerEvents = new EventTarget();

/**
 * Returns the URL of a view, as in `href("apps", id, {range: "1h"})`.
 * @param {...(string | number | import("./api.js").Query)} parts Segments, then an optional query.
 */
export function href(...parts) {
  const segments = parts.filter((part) => typeof part !== "object").map(encodeURIComponent);
  const query = parts.find((part) => typeof part === "object") ?? {};
  return `#/${segments.join("/")}${queryString(query)}`;
}

/** @param {string} target A URL from `href`. */
export function navigate(target) {
  location.hash = target;
}

/** Loads the view's data now. */
export function refresh() {
  routerEvents.dispatchEvent(new Event("refresh"));
}

/** Renders the view again with the data that it has. */
export function redraw() {
  routerEvents.dispatchEvent(new Event("redraw"));
}

/**
 * Changes query parameters without adding a history entry. Empty values remove a parameter.
 * @param {import("./api.js").Query} changes
 */
export function setQuery(changes) {
  const target = href(...readLocation().segments, { ...route.query, ...changes });
  history.replaceState(null, "", target);
  route.query = readLocation().query;
  routerEvents.dispatchEvent(new Event("query"));
}

/** Parses the URL in the address bar. */
export function readLocation() {
  const [path, ...rest] = location.hash.slice(1).split("?");
  return {
    segments: path.split("/").filter(Boolean).map(decodeSegment),
    query: Object.fromEntries(new URLSearchParams(rest.join("?"))),
  };
}

/** @param {string} text */
function decodeSegment(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/**
 * Returns the parameters if the segments match a pattern such as "changes/:id?", or else null.
 * @param {string} pattern
 * @param {string[]} segments
 */
export function matchPattern(pattern, segments) {
  const parts = pattern.split("/").filter(Boolean);
  // In an API path, the browser would resolve a dot segment to a different resource.
  if (segments.length > parts.length || segments.some((text) => /^\.\.?$/.test(text))) return null;
  /** @type {Record<string, string>} */
  const params = {};
  for (const [index, part] of parts.entries()) {
    const segment = segments[index];
    if (segment === undefined) return part.endsWith("?") ? params : null;
    if (part.startsWith(":")) params[part.slice(1).replace("?", "")] = segment;
    else if (part !== segment) return null;
  }
  return params;
}
