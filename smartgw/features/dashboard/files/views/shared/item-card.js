// A card with the first few items of a list, and a link to the rest.
import { href } from "../../core/router.js";
import { card, html, time } from "../../ui/index.js";
import { viewAll } from "./common.js";
import { describeChange } from "./traffic.js";

const MAX_ITEMS = 5;

/**
 * @typedef {object} Item
 * @property {unknown} name
 * @property {unknown} [note] Appears below the name.
 * @property {unknown} [value] Appears on the right.
 */

/**
 * @param {object} options
 * @param {string} options.title
 * @param {unknown} [options.subtitle]
 * @param {string} [options.target] The URL of the complete list.
 * @param {Item[] | undefined} options.items Undefined if the list could not be loaded.
 * @param {string} options.empty
 */
export function itemCard({ title, subtitle, target, items, empty }) {
  const rows = items?.slice(0, MAX_ITEMS).map(
    ({ name, note, value }) => html`<li>
      <div>${name}<span class="cell-note">${note}</span></div>
      <div>${value}</div>
    </li>`,
  );
  const body = rows?.length
    ? html`<ul class="item-list">${rows}</ul>`
    : html`<p class="card-note">${items ? empty : "This information is not available."}</p>`;
  return card(
    { title, subtitle, flush: true, actions: target && viewAll(title.toLowerCase(), target) },
    body,
  );
}

/**
 * @param {import("./types.js").Change[] | undefined} changes
 * @param {{tenant?: string}} [filter] Selects them in the complete list.
 */
export function changesCard(changes, filter = {}) {
  const items = changes?.map((change) => ({
    name: html`<a href=${href("changes", change.request_id)}>${describeChange(change)}</a>`,
    note: `by ${change.author}`,
    value: html`<span class="text-muted">${time(change.time)}</span>`,
  }));
  const target = href("changes", filter);
  return itemCard({ title: "Recent changes", target, items, empty: "No recent changes." });
}
