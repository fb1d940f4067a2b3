// Shows the difference between two texts.
import { diffLines } from "./diff-lines.js";
import { html, loadStyles } from "./index.js";

loadStyles(new URL("./diff.css", import.meta.url));

const SIGNS = { same: " ", removed: "-", added: "+" };

/**
 * Shows added and removed lines with their context.
 * @param {string} before
 * @param {string} after
 * @param {string} [title] The name of the value, such as "rules/shop".
 */
export function diff(before, after, title = "Changes") {
  const rows = diffLines(linesOf(before), linesOf(after));
  const added = rows.filter((row) => row.kind === "added").length;
  const removed = rows.filter((row) => row.kind === "removed").length;
  return html`<figure class="diff">
    <figcaption>
      <span class="diff-title">${title}</span>
      <span class="diff-counts">${added} added, ${removed} removed</span>
    </figcaption>
    <div class="diff-lines" tabindex="0" role="group" aria-label="Changed lines of ${title}">
      ${rows.map(diffRow)}
    </div>
  </figure>`;
}

/** @param {{record: string, text: {before: string, after: string}}} item As the gateway formats it. */
export function recordDiff({ record, text }) {
  return diff(text.before, text.after, record);
}

/** @param {string} text */
function linesOf(text) {
  return text ? text.trimEnd().split("\n") : [];
}

/** @param {import("./diff-lines.js").DiffRow} row */
function diffRow(row) {
  if (row.kind === "skipped") {
    const text = `${row.count} unchanged ${row.count === 1 ? "line" : "lines"}`;
    return html`<div class="diff-skipped">${text}</div>`;
  }
  return html`<div class="diff-line diff-${row.kind}">
    <span class="diff-sign">${SIGNS[row.kind]}</span><span>${row.text}</span>
  </div>`;
}
