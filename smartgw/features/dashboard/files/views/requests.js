// The recent failed requests of the installation, or of one app.
import { get } from "../core/api.js";
import { href, setQuery } from "../core/router.js";
import { button, coverageNote, html, page, paginate, segmented } from "../ui/index.js";
import { requestTable } from "./shared/failed-requests.js";
import { filterChips } from "./shared/filters.js";

const MAX_REQUESTS = 200;

const KINDS = [
  { value: "", label: "All", filter: {} },
  { value: "5xx", label: "5xx", filter: { status: "5xx" } },
  { value: "4xx", label: "4xx", filter: { status: "4xx" } },
  { value: "slow", label: "Slow", filter: { reason: "slow" } },
];

/** @param {Record<string, string>} query */
function selectedKind(query) {
  return KINDS.find(({ value }) => value === query.kind) ?? KINDS[0];
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Failed requests",

  load({ params, query }) {
    return get("requests", {
      app: params.app,
      id: query.id,
      match: query.match,
      ...selectedKind(query).filter,
      limit: MAX_REQUESTS,
    });
  },

  render({ requests, coverage }, route) {
    const kindPicker = segmented({
      label: "Kind of failure",
      options: KINDS,
      value: selectedKind(route.query).value,
      onChange: (value) => setQuery({ kind: value, offset: "" }),
    });
    return page(
      {
        title: "Failed requests",
        subtitle: `Requests that failed, were rejected or took more than a second. The newest ${MAX_REQUESTS} matches are shown.`,
        actions: button({ label: "Explain a URL", icon: "signpost-split", href: href("explain") }),
      },
      html`${coverageNote(coverage)}
      ${requestTable({
        ...paginate(requests, { ...route, query: { offset: route.query.offset } }),
        search: "Search by path, reason or request ID",
        toolbar: html`${filterChips({ id: "Request ID" })}${kindPicker}`,
      })}`,
    );
  },
};
