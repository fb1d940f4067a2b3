// Finds apps, hosts, domains and recent requests, and offers to explain how a URL is routed.
import { ApiError, get } from "../core/api.js";
import { href } from "../core/router.js";
import { badge, emptyState, html, page, statusBadge, table } from "../ui/index.js";
import { domainHref, domainStatus } from "./domains/actions.js";
import { hostBadge } from "./hosts/columns.js";

const MAX_RESULTS_PER_KIND = 10;

/** @typedef {{kind: string, name: string, target: string, detail: unknown}} Result */

/**
 * Returns no rows if the API rejects the text, or if the shared state is unavailable.
 * @param {string} resource
 * @param {string} field The list in the response.
 * @param {import("../core/api.js").Query} query
 * @returns {Promise<any[]>}
 */
async function find(resource, field, query) {
  try {
    return (await get(resource, { ...query, limit: MAX_RESULTS_PER_KIND }))[field];
  } catch (error) {
    if (error instanceof ApiError && [400, 503].includes(error.status)) return [];
    throw error;
  }
}

/**
 * @param {string} text
 * @returns {Result[]}
 */
function explainResults(text) {
  if (!/^\S+[./]\S+$/.test(text)) return [];
  const detail = "Explain how a request is routed";
  return [{ kind: "URL", name: text, target: href("explain", { url: text }), detail }];
}

/**
 * @param {string} text
 * @returns {Promise<Result[]>}
 */
async function search(text) {
  const [apps, hosts, domains, requests] = await Promise.all([
    find("traffic/apps", "apps", { match: text }),
    find("hosts", "hosts", { match: text }),
    find("domains", "domains", { match: text }),
    find("requests", "requests", { id: text }),
  ]);
  return [
    ...requests.map((request) => ({
      kind: "Request",
      name: request.request_id,
      target: href("requests", { id: request.request_id }),
      detail: badge("critical", request.status || "No response"),
    })),
    ...explainResults(text),
    ...apps.map((app) => ({
      kind: "App",
      name: app.app_id,
      target: href("apps", app.app_id),
      detail: statusBadge(app.status),
    })),
    ...domains.map((claim) => ({
      kind: "Domain",
      name: claim.domain,
      target: domainHref(claim),
      detail: domainStatus(claim),
    })),
    ...hosts.map((host) => ({
      kind: "Host",
      name: host.host_id,
      target: href("hosts", host.host_id, { cluster: host.cluster }),
      detail: html`${hostBadge(host)} in ${host.cluster}`,
    })),
  ];
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Search",
  load: async ({ query }) => (query.q ? search(query.q) : []),
  render: (results, { query }) =>
    page(
      { title: "Search", subtitle: query.q && `The best matches for “${query.q}”.` },
      table({
        label: "Results",
        columns: [
          {
            title: "Name",
            cell: ({ name, target }) => html`<a class="text-break" href=${target}>${name}</a>`,
          },
          { title: "Type", cell: ({ kind }) => kind },
          { title: "Details", cell: ({ detail }) => detail },
        ],
        rows: results,
        empty: emptyState({
          icon: "search",
          title: "No results",
          text: "Search for an app, a host, a domain, a URL, or the request ID from an error page.",
        }),
      }),
    ),
};
