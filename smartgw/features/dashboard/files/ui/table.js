// A table with search, sorting and pages. Its state is in the URL: match, sort, offset, cursor
// and trail, which has the cursors of the earlier pages.
import { count } from "../core/format.js";
import { html, live, nothing, repeat } from "../core/lit.js";
import { route, setQuery } from "../core/router.js";
import { button } from "./button.js";
import { FIRST_PAGE, setFilter, tenantFilter } from "./filters.js";
import { icon } from "./icon.js";
import { emptyState } from "./page.js";

const PAGE_SIZE = 50;

/** @typedef {import("../core/router.js").Route} Route */

/**
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: any) => unknown} cell
 * @property {string} [sort] The field to sort by.
 * @property {boolean} [numeric] Aligns right, and sorts in descending order first.
 * @property {boolean} [actions] The column contains buttons, and its title is hidden.
 */

/**
 * @typedef {object} TableOptions
 * @property {string} label
 * @property {Column[]} columns
 * @property {any[]} rows The current page.
 * @property {(row: any, index: number) => unknown} [key] Identifies a row across updates.
 * @property {number} [found] The number of matching rows. Without a cursor, enables paging by offset.
 * @property {string | null} [nextCursor] Enables paging by cursor instead. Null on the last page.
 * @property {number} [pageSize] For paging by cursor, if the query is not that of `listQuery`.
 * @property {string | boolean} [search] Shows a search box, optionally with this placeholder.
 * @property {boolean} [byTenant] Shows the tenant filter, which is part of `listQuery`.
 * @property {unknown} [toolbar] Controls next to the search box.
 * @property {unknown} [empty] Shown instead of a table without rows.
 */

/**
 * Returns the API query for the page in the URL.
 * @param {Route} current
 */
export function listQuery(current) {
  const { match, sort, cursor, tenant } = current.query;
  const offset = current.query.offset && String(offsetOf(current));
  return { match, sort, offset, cursor, tenant, limit: PAGE_SIZE };
}

/** @param {Route} current */
function offsetOf({ query }) {
  return Math.max(0, Number.parseInt(query.offset, 10) || 0);
}

/**
 * @param {any} left
 * @param {any} right
 */
function compare(left, right) {
  if (typeof left === "number" && typeof right === "number") return left - right;
  return String(left ?? "").localeCompare(String(right ?? ""), "en", { numeric: true });
}

/**
 * @param {string} text
 * @param {string} search What the user has typed into a table's search box.
 */
export function matches(text, search) {
  return text.toLowerCase().includes(search.trim().toLowerCase());
}

/**
 * Searches, sorts and pages a complete list in the browser.
 * @param {any[]} rows
 * @param {Route} current
 * @param {{text?: (row: any) => string, sorters?: Record<string, (row: any) => unknown>}} [options]
 *   `text` returns what is searched. `sorters` is needed only for values that are not fields.
 */
export function paginate(rows, current, { text, sorters = {} } = {}) {
  const { match = "", sort = "" } = current.query;
  const textOf = text ?? ((row) => Object.values(row).join(" "));
  const found = rows.filter((row) => matches(textOf(row), match));
  if (sort) {
    const name = sort.replace(/^-/, "");
    const sortValue = sorters[name] ?? ((row) => row[name]);
    const direction = sort.startsWith("-") ? -1 : 1;
    found.sort((left, right) => direction * compare(sortValue(left), sortValue(right)));
  }
  const offset = offsetOf(current);
  return { rows: found.slice(offset, offset + PAGE_SIZE), found: found.length };
}

/** @param {Column} column */
function cellClass({ numeric, actions }) {
  if (actions) return "cell-actions";
  return numeric ? "cell-numeric" : nothing;
}

/** @param {Column} column */
function headerCell(column) {
  const { title, sort, numeric, actions } = column;
  if (!sort) {
    return html`<th role="columnheader" scope="col" class=${cellClass(column)}>
      <span class=${actions ? "visually-hidden" : nothing}>${title || "Actions"}</span>
    </th>`;
  }
  // Clicks cycle through both directions and back to the default order.
  const cycle = numeric ? [`-${sort}`, sort, ""] : [sort, `-${sort}`, ""];
  const current = route.query.sort;
  const next = cycle[cycle.indexOf(current) + 1];
  const order = { [sort]: "ascending", [`-${sort}`]: "descending" }[current];
  const arrow = icon(order === "ascending" ? "arrow-up" : "arrow-down");
  return html`<th role="columnheader" scope="col" class=${cellClass(column)}
    aria-sort=${order ?? "none"}>
    <button type="button" @click=${() => setQuery({ ...FIRST_PAGE, sort: next })}>
      ${title}${order ? arrow : nothing}
    </button>
  </th>`;
}

/**
 * @param {Column[]} columns
 * @param {unknown} row
 */
function bodyRow(columns, row) {
  const cells = columns.map(
    (column) => html`<td role="cell" class=${cellClass(column)} data-label=${column.title}
      ><div>${column.cell(row)}</div></td>`,
  );
  return html`<tr role="row">${cells}</tr>`;
}

/**
 * The ARIA roles are explicit because rows are displayed as blocks on phones, which would hide the
 * table from screen readers.
 * @param {TableOptions} options
 */
function grid({ label, columns, rows, key = (_, index) => index }) {
  return html`<div class="table-scroll" role="group" tabindex="0" aria-label=${label}>
    <table class="data-table" role="table" aria-label=${label}>
      <thead role="rowgroup"><tr role="row">${columns.map(headerCell)}</tr></thead>
      <tbody role="rowgroup">${repeat(rows, key, (row) => bodyRow(columns, row))}</tbody>
    </table>
  </div>`;
}

/** @param {TableOptions} options */
function searchBox({ label, search }) {
  const text = typeof search === "string" ? search : `Search ${label.toLowerCase()}`;
  /** @param {Event} event */
  const onInput = (event) => {
    setFilter("match", /** @type {HTMLInputElement} */ (event.target).value);
  };
  return html`<div class="search-box table-search">
    ${icon("search")}
    <input class="form-control" type="search" autocomplete="off" maxlength="2000" aria-label=${text}
      placeholder=${text} .value=${live(route.query.match ?? "")} @input=${onInput}>
  </div>`;
}

/**
 * @param {string} label
 * @param {import("../core/api.js").Query | null} target Null if there is no such page.
 */
function pageButton(label, target) {
  return button({ label, small: true, disabled: !target, onClick: () => setQuery(target ?? {}) });
}

/**
 * @param {TableOptions} options
 * @param {{offset: number, end: number, previous: import("../core/api.js").Query | null, next: import("../core/api.js").Query | null}} position
 */
function pager({ rows, found }, { offset, end, previous, next }) {
  if (!previous && !next) return nothing;
  const range = rows.length ? `${count(offset + 1)}–${count(end)}` : "0";
  return html`<div class="table-footer">
    <span>${range}${found === undefined ? "" : ` of ${count(found)}`}</span>
    ${pageButton("Previous", previous)} ${pageButton("Next", next)}
  </div>`;
}

/** @param {TableOptions} options */
function cursorPager(options) {
  const { cursor, trail } = route.query;
  const cursors = cursor ? [...(trail?.split(" ") ?? []), cursor] : [];
  /** @param {string[]} list The cursors up to a page. */
  const pageAt = (list) => ({ cursor: list.at(-1) ?? "", trail: list.slice(0, -1).join(" ") });
  const { rows, found, pageSize = PAGE_SIZE } = options;
  const offset = cursors.length * pageSize;
  // Until a page has loaded, the previous one is still shown, and a second click must not count.
  const following = (/** @type {string} */ next) => pageAt([...new Set([...cursors, next])]);
  return pager(options, {
    offset,
    end: options.nextCursor ? offset + pageSize : (found ?? offset + rows.length),
    previous: cursor ? pageAt(cursors.slice(0, -1)) : null,
    next: options.nextCursor ? following(options.nextCursor) : null,
  });
}

/** @param {TableOptions} options */
function offsetPager(options) {
  if (options.found === undefined) return nothing;
  const offset = offsetOf(route);
  const end = offset + options.rows.length;
  return pager(options, {
    offset,
    end,
    previous: offset ? { offset: Math.max(0, offset - PAGE_SIZE) || "" } : null,
    next: end < options.found ? { offset: end } : null,
  });
}

/** @param {TableOptions} options */
function placeholder({ search, empty, found, byTenant }) {
  if (found && (offsetOf(route) || route.query.cursor)) {
    const action = button({ label: "Go to the first page", onClick: () => setQuery(FIRST_PAGE) });
    return emptyState({ title: "The list ends before this page", action });
  }
  if (search && route.query.match) {
    return emptyState({
      icon: "search",
      title: "No matches",
      text: `Nothing matches “${route.query.match}”.`,
      action: button({ label: "Clear search", onClick: () => setQuery({ match: "" }) }),
    });
  }
  if (byTenant && route.query.tenant) {
    const action = button({ label: "Show all tenants", onClick: () => setFilter("tenant", "") });
    return emptyState({ title: `Nothing to show for tenant ${route.query.tenant}`, action });
  }
  return typeof empty === "object" ? empty : emptyState({ title: empty ?? "Nothing here yet" });
}

/** @param {TableOptions} options */
export function table(options) {
  const { rows, search, byTenant, toolbar, nextCursor } = options;
  const tools = html`<div class="table-toolbar">
    ${search ? searchBox(options) : nothing}${byTenant ? tenantFilter() : nothing}${toolbar}
  </div>`;
  return html`<div class="table-frame">
    ${search || toolbar ? tools : nothing}
    ${rows.length ? grid(options) : placeholder(options)}
    ${nextCursor === undefined ? offsetPager(options) : cursorPager(options)}
  </div>`;
}
