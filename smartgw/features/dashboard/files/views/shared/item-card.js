// A card with the first few items of a list, and a link to the rest.
import { card, html } from "../../ui/index.js";
import { viewAll } from "./common.js";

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
 * @param {string} options.target The URL of the complete list.
 * @param {Item[] | undefined} options.items Undefined if the list could not be loaded.
 * @param {string} options.empty
 */
export function itemCard({ title, target, items, empty }) {
  const rows = items?.slice(0, MAX_ITEMS).map(
    ({ name, note, value }) => html`<li>
      <div>${name}<span class="cell-note">${note}</span></div>
      <div>${value}</div>
    </li>`,
  );
  const body = rows?.length
    ? html`<ul class="item-list">${rows}</ul>`
    : html`<p class="card-note">${items ? empty : "This information is not available."}</p>`;
  return card({ title, flush: true, actions: viewAll(title.toLowerCase(), target) }, body);
}
