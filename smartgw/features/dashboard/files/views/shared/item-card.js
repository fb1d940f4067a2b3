// A card with the first few items of a list, and a link to the rest.
import { href } from "../../core/router.js";
import { card, html, time } from "../../ui/index.js";
import { UNAVAILABLE, viewAll } from "./common.js";
import { describeChange } from "./traffic.js";

const MAX_ITEMS = 5;
export const HISTORY_UNREAD =
  "Earlier changes are not known, because this gateway has not read the stored history yet.";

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
    : html`<p class="card-note">${items ? empty : UNAVAILABLE}</p>`;
  return card(
    { title, subtitle, flush: true, actions: target && viewAll(title.toLowerCase(), target) },
    body,
  );
}

/**
 * @param {import("./types.js").ChangeList | null} history Null if it could not be loaded.
 * @param {{tenant?: string}} [filter] Selects them in the complete list.
 */
export function changesCard(history, filter = {}) {
  const items = history?.changes.map((change) => ({
    name: html`<a href=${href("changes", change.request_id)}>${describeChange(change)}</a>`,
    note: `by ${change.author}`,
    value: html`<span class="text-muted">${time(change.time)}</span>`,
  }));
  const hasRoom = items && items.length > 0 && items.length < MAX_ITEMS;
  return itemCard({
    title: "Recent changes",
    subtitle: hasRoom && !history?.complete && HISTORY_UNREAD,
    target: href("changes", filter),
    items,
    empty: history?.complete ? "No recent changes." : HISTORY_UNREAD,
  });
}
