// The controls that filter a list. Each keeps its value in the URL's query.
import { html, nothing } from "../core/lit.js";
import { href, route, setQuery } from "../core/router.js";
import { seesSeveralTenants } from "../core/session.js";
import { button } from "./button.js";
import { field } from "./field.js";
import { findNames, namesOf, unknownName } from "./names.js";
import { toast } from "./toast.js";

export const FIRST_PAGE = { offset: "", cursor: "", trail: "" };

/**
 * @param {string} name The query parameter.
 * @param {string} value Empty to remove the filter.
 */
export function setFilter(name, value) {
  setQuery({ ...FIRST_PAGE, [name]: value });
}

/**
 * Shows the filters that a link has put into the URL, so that the user can remove them.
 * @param {Record<string, string>} labels By query parameter.
 */
export function filterChips(labels) {
  return Object.entries(labels)
    .filter(([name]) => route.query[name])
    .map(([name, label]) => {
      const text = `${label}: ${route.query[name]}`;
      return button({
        label: text,
        ariaLabel: `Remove filter ${text}`,
        icon: "x-lg",
        small: true,
        onClick: () => setFilter(name, ""),
      });
    });
}

/**
 * @param {string} name The query parameter.
 * @param {string} label
 * @param {Record<string, string>} choices The label of each value.
 */
export function selectFilter(name, label, choices) {
  const options = Object.entries({ "": "Any", ...choices }).map(([value, label]) => ({
    value,
    label,
  }));
  const onInput = (/** @type {string} */ value) => setFilter(name, value);
  return html`<div class="filter">
    ${field({ name: `filter-${name}`, label, options, value: route.query[name], onInput })}
  </div>`;
}

/**
 * Limits a list to one tenant, and links to its page.
 * @param {{allowsDeleted?: boolean}} [options] A deleted tenant still has usage.
 */
export function tenantFilter({ allowsDeleted = false } = {}) {
  if (route.params.app || !seesSeveralTenants()) return nothing;
  /** @param {Event} event */
  const choose = async (event) => {
    const typed = /** @type {HTMLInputElement} */ (event.target).value.trim();
    if (!typed) return;
    const found = await findNames("tenant", typed).catch(() => null);
    if (!found || found.match || allowsDeleted) setFilter("tenant", found?.match?.name ?? typed);
    else toast(unknownName("tenant", typed, found), "warning");
  };
  const value = route.query.tenant;
  const input = field({
    name: "filter-tenant",
    label: "Tenant",
    type: "search",
    placeholder: "All tenants",
    value,
    suggest: namesOf("tenant").suggest,
    onInput: (text) => text || setFilter("tenant", ""),
  });
  const open = {
    label: "Open",
    ariaLabel: `Open tenant ${value}`,
    href: href("tenants", value ?? ""),
  };
  return html`<div class="filter" @change=${choose}>${input}${value ? button(open) : nothing}</div>`;
}
