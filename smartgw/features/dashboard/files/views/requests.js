// The live list of recent requests of the installation, or of one app.
import { get } from "../core/api.js";
import { href, setQuery } from "../core/router.js";
import {
  button,
  coverageNote,
  emptyState,
  filterChips,
  html,
  nothing,
  notice,
  page,
  paginate,
  segmented,
} from "../ui/index.js";
import { LIVE_COLUMNS, requestTable } from "./shared/request-table.js";

/** @import { RecentRequest } from "./shared/types.js" */

const MAX_REQUESTS = 200;
const MAX_SAMPLED_ROWS = 3;
const SAMPLED = "Traffic is heavy, so this list is a sample. The access log has every request.";

const KINDS = [
  { value: "", label: "All", filter: {} },
  { value: "failed", label: "Failed", filter: { failed: "true" } },
  { value: "2xx", label: "2xx", filter: { status: "2xx" } },
  { value: "4xx", label: "4xx", filter: { status: "4xx" } },
  { value: "5xx", label: "5xx", filter: { status: "5xx" } },
  { value: "slow", label: "Slow", filter: { reason: "slow" } },
];

/** @param {Record<string, string>} query */
function selectedKind(query) {
  return KINDS.find(({ value }) => value === query.kind) ?? KINDS[0];
}

/**
 * Keeps only the newest samples of each app and reason, so that quiet apps stay on the screen.
 * @param {RecentRequest[]} requests
 */
function withFewSamples(requests) {
  const counts = new Map();
  return requests.filter(({ app_id: app, reason, sampled }) => {
    if (!sampled) return true;
    const key = `${app} ${reason}`;
    counts.set(key, (counts.get(key) ?? 0) + 1);
    return counts.get(key) <= MAX_SAMPLED_ROWS;
  });
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Requests",
  interval: 1000,

  load({ params, query }) {
    return get("requests", {
      app: params.app ?? query.app,
      id: query.id,
      match: query.match,
      tenant: query.tenant,
      since: query.since,
      until: query.until,
      ...selectedKind(query).filter,
      limit: MAX_REQUESTS,
    });
  },

  render({ requests, coverage, sampled, note }, route) {
    const showsAllApps = !(route.params.app ?? route.query.app);
    const rows = sampled && showsAllApps ? withFewSamples(requests) : requests;
    const kindPicker = segmented({
      label: "Kind of request",
      options: KINDS,
      value: selectedKind(route.query).value,
      onChange: (value) => setQuery({ kind: value, offset: "" }),
    });
    return page(
      {
        title: "Requests",
        subtitle: `Requests on all gateways, as they happen. Up to ${MAX_REQUESTS} matches are shown.`,
        actions: button({ label: "Explain a URL", icon: "signpost-split", href: href("explain") }),
      },
      html`${coverageNote(coverage)}
      ${note ? notice("info", note) : nothing}
      ${sampled ? html`<p role="status">${SAMPLED}</p>` : nothing}
      ${requestTable({
        ...paginate(rows, { ...route, query: { offset: route.query.offset } }),
        search: "Search by path, reason or request ID",
        byTenant: true,
        toolbar: html`${filterChips({ app: "App", id: "Request ID", since: "From", until: "Until" })}${kindPicker}`,
        label: "Requests",
        columns: LIVE_COLUMNS,
        empty: emptyState({
          icon: "activity",
          title: "No requests",
          text: "Matching requests appear here as they happen.",
        }),
      })}`,
    );
  },
};
