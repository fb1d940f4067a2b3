// Shows the difference between two texts or JSON values.
import { diffLines, formatJson } from "./diff-lines.js";
import { html, loadStyles } from "./index.js";

loadStyles(new URL("./diff.css", import.meta.url));

const SIGNS = { same: " ", removed: "-", added: "+" };

/**
 * Shows added and removed lines with their context.
 * @param {unknown} before Null if the value did not exist.
 * @param {unknown} after Null if the value was deleted.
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

/** @param {unknown} value */
function linesOf(value) {
  if (typeof value === "string") return value ? value.trimEnd().split("\n") : [];
  return value === null || value === undefined ? [] : formatJson(value).split("\n");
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
