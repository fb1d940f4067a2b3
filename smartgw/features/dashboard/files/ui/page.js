// The building blocks of a page.
import { ago, dateTime } from "../core/format.js";
import { html, nothing } from "../core/lit.js";
import { route } from "../core/router.js";
import { icon } from "./icon.js";

/**
 * @typedef {object} Heading
 * @property {unknown} [title]
 * @property {unknown} [subtitle]
 * @property {unknown} [actions]
 */

/**
 * @param {string} className
 * @param {unknown} titleElement
 * @param {Heading} heading
 */
function headingRow(className, titleElement, { title, subtitle, actions }) {
  if (!title && !subtitle && !actions) return nothing;
  return html`<div class=${className}>
    <div class="heading-text">
      ${title ? titleElement : nothing}
      ${subtitle ? html`<p>${subtitle}</p>` : nothing}
    </div>
    ${actions ? html`<div class="actions">${actions}</div>` : nothing}
  </div>`;
}

/**
 * The outermost element of a view. In an app's tabs, the app's name is the main heading.
 * @param {Heading} heading
 * @param {unknown} body
 */
export function page(heading, body) {
  const { title } = heading;
  const titleElement = route.params.app ? html`<h2>${title}</h2>` : html`<h1>${title}</h1>`;
  return html`<div class="page">${headingRow("page-heading", titleElement, heading)}${body}</div>`;
}

/**
 * @param {Heading & {flush?: boolean}} options `flush` removes the padding around the body.
 * @param {unknown} body
 */
export function card(options, body) {
  return html`<section class="panel">
    ${headingRow("panel-heading", html`<h2>${options.title}</h2>`, options)}
    <div class=${options.flush ? "panel-flush" : "panel-body stack"}>${body}</div>
  </section>`;
}

/**
 * A headline figure.
 * @param {{label: unknown, value: unknown, hint?: unknown}} options
 */
export function stat({ label, value, hint }) {
  return html`<div class="stat panel">
    <div class="stat-label">${label}</div>
    <div class="stat-value">${value}</div>
    ${hint ? html`<div class="stat-hint">${hint}</div>` : nothing}
  </div>`;
}

/**
 * A row of `stat` elements.
 * @param {unknown} items
 */
export function stats(items) {
  return html`<div class="stats">${items}</div>`;
}

/**
 * A list of labels and values, without the pairs that have no value.
 * @param {unknown[][]} pairs
 */
export function details(pairs) {
  /** @type {unknown[]} */
  const missing = [undefined, null, "", false, nothing];
  const rows = pairs
    .filter(([, value]) => !missing.includes(value))
    .map(([label, value]) => html`<div><dt>${label}</dt><dd>${value}</dd></div>`);
  return html`<dl class="details">${rows}</dl>`;
}

/**
 * Explains why there is nothing to show, and what to do next.
 * @param {{icon?: import("./icon.js").IconName, title: unknown, text?: unknown, action?: unknown}} options
 */
export function emptyState(options) {
  return html`<div class="empty-state">
    <div class="empty-icon">${icon(options.icon ?? "inbox")}</div>
    <p class="empty-title">${options.title}</p>
    ${options.text ? html`<p class="text-muted">${options.text}</p>` : nothing}
    ${options.action ? html`<div class="actions">${options.action}</div>` : nothing}
  </div>`;
}

/**
 * A relative time, with the exact time as its tooltip.
 * @param {import("../core/format.js").MaybeTime} value
 */
export function time(value) {
  return html`<span class="text-nowrap" title=${dateTime(value)}>${ago(value)}</span>`;
}

/**
 * Renders the parts of a message that are in backticks as code.
 * @param {string} text
 */
export function inlineCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
}
