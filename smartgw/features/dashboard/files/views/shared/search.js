// Finds requests, apps, domains, keys, hosts and tenants. The API interprets the text.
import { ApiError, errorMessage, get } from "../../core/api.js";
import { count, plural } from "../../core/format.js";
import { href } from "../../core/router.js";
import { coverageNote, html, nothing, notice, statusBadge, table } from "../../ui/index.js";
import { domainHref, domainStatus } from "../domains/actions.js";
import { hostBadge } from "../hosts/columns.js";
import { tenantColumn } from "./common.js";
import { requestBadge } from "./request-table.js";

const MAX_RESULTS_PER_KIND = 10;

/** @typedef {{name: string, target: string, detail: unknown}} Result */

/**
 * @typedef {object} Kind
 * @property {string} label
 * @property {string} resource
 * @property {string} list The field of the response, and the view that shows all matches.
 * @property {(text: string) => import("../../core/api.js").Query} query
 * @property {(row: any) => Result} result
 */

/** @typedef {{kind: Kind, response?: any, error?: ApiError}} Answer */

/** @type {Kind[]} */
const KINDS = [
  {
    label: "Tenant",
    resource: "tenant-overview",
    list: "tenants",
    query: (match) => ({ match }),
    result: ({ tenant, app_count, record }) => ({
      name: tenant,
      target: href("tenants", tenant),
      detail: `${record?.suspended ? "Suspended" : "Active"}, with ${plural(app_count, "app")}`,
    }),
  },
  {
    label: "Request",
    resource: "requests",
    list: "requests",
    query: (id) => ({ id }),
    result: (request) => ({
      name: request.request_id,
      target: href("explain", { url: request.request_id }),
      detail: html`${requestBadge(request)} ${request.method} ${request.hostname}${request.path}`,
    }),
  },
  {
    label: "App",
    resource: "traffic/apps",
    list: "apps",
    query: (match) => ({ match }),
    result: ({ app_id, status }) => ({
      name: app_id,
      target: href("apps", app_id),
      detail: statusBadge(status),
    }),
  },
  {
    label: "Domain",
    resource: "domains",
    list: "domains",
    query: (match) => ({ match, count: true }),
    result: (claim) => ({
      name: claim.unicode_name ?? claim.domain,
      target: domainHref(claim),
      detail: domainStatus(claim),
    }),
  },
  {
    label: "API key",
    resource: "keys",
    list: "keys",
    query: (match) => ({ match, count: true }),
    result: ({ id, labels, apps }) => ({
      name: labels.name ?? id,
      target: href("keys", { match: id }),
      detail: `For ${apps.join(", ")}`,
    }),
  },
  {
    label: "Host",
    resource: "hosts",
    list: "hosts",
    query: (match) => ({ match }),
    result: (host) => ({
      name: host.host_id,
      target: href("hosts", host.host_id, { cluster: host.cluster }),
      detail: html`${hostBadge(host)} in ${host.cluster}`,
    }),
  },
];

/**
 * @param {Kind} kind
 * @param {string} text
 * @returns {Promise<Answer>}
 */
async function find(kind, text) {
  try {
    const query = { ...kind.query(text), limit: MAX_RESULTS_PER_KIND };
    return { kind, response: await get(kind.resource, query) };
  } catch (error) {
    if (!(error instanceof ApiError) || ![400, 403, 503].includes(error.status)) throw error;
    // A session that may not list a kind has nothing to find in it.
    return error.status === 403 ? { kind } : { kind, error };
  }
}

/** @param {string} text */
export function search(text) {
  return Promise.all(KINDS.map((kind) => find(kind, text)));
}

/** @param {Answer[]} answers */
export function resultsOf(answers) {
  return answers.flatMap(({ kind, response }) => {
    /** @type {any[]} */
    const rows = kind.list === "requests" ? requestsIn(answers) : (response?.[kind.list] ?? []);
    return rows.map((row) => ({ type: kind.label, tenant: row.tenant, ...kind.result(row) }));
  });
}

/**
 * Returns the newest record of each request, which has one for every retry. Only the gateway that
 * the client called knows what the client got.
 * @param {Answer[]} answers
 * @returns {import("./types.js").RecentRequest[]}
 */
export function requestsIn(answers) {
  /** @type {import("./types.js").RecentRequest[]} */
  const records = answers.flatMap(({ response }) => response?.requests ?? []);
  const ids = new Set(records.map((record) => record.request_id));
  return [...ids].map((id) => {
    const own = records.filter((record) => record.request_id === id);
    return own.find((record) => !record.from_cluster) ?? own[0];
  });
}

/**
 * Says what the results leave out.
 * @param {Answer[]} answers
 * @param {string} text
 */
export function omissions(answers, text) {
  const lines = answers.map(({ kind, response, error }) => {
    if (error)
      return notice("warning", `The ${kind.list} were not searched. ${errorMessage(error)}`);
    if (!(response?.found > MAX_RESULTS_PER_KIND)) return nothing;
    const target = href(kind.list, { match: text });
    return html`<p><a href=${target}>View all ${count(response.found)} matching ${kind.list}</a></p>`;
  });
  const incomplete = answers.find(({ response }) => response?.coverage?.complete === false);
  return html`${coverageNote(incomplete?.response.coverage)}${lines}`;
}

/**
 * Returns why a request with this ID may have existed although it was not found.
 * @param {Answer[]} answers
 * @returns {string}
 */
export function requestNote(answers) {
  return answers.find(({ kind }) => kind.list === "requests")?.response?.note ?? "";
}

/**
 * @param {(Result & {type: string})[]} rows
 * @param {unknown} [empty]
 */
export function resultsTable(rows, empty) {
  return table({
    label: "Results",
    columns: [
      {
        title: "Name",
        cell: ({ name, target }) => html`<a class="text-break" href=${target}>${name}</a>`,
      },
      { title: "Type", cell: ({ type }) => type },
      ...tenantColumn(),
      { title: "Details", cell: ({ detail }) => html`<span class="text-break">${detail}</span>` },
    ],
    rows,
    empty,
  });
}
