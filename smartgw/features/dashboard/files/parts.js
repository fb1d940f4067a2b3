// Components shared by all views: text formatting, problem lists and tables.
import { html, nothing } from "./lit-html/lit-html.js";
import { repeat } from "./lit-html/directives/repeat.js";
import { MAX_ROWS, ROWS, route, show, to } from "./route.js";

const SYMBOLS = { critical: "✕", warning: "▲", info: "●" };
const COMMAND = /^(.*: )?((?:smartgw|systemctl|nats|ss|df|top|timedatectl)\b.*)(?<!\.)$/s;

export const clock = { now: 0 }; // the gateway's clock

// ---- formatting ----

export function formatDuration(seconds) {
  const units = [["d", 86_400], ["h", 3600], ["min", 60], ["s", 1]];
  const [name, size] = units.find(([, size]) => seconds >= size) ?? units[3];
  return `${Math.floor(seconds / size)} ${name}`;
}

export const since = (start, end = clock.now) => formatDuration(Math.max(0, end - Date.parse(start)) / 1000);
// In UTC, as in the log and on the command line.
export const formatTimestamp = text => (text ? text.slice(0, 19).replace("T", " ") : "");
export const formatTime = time => `${new Date(time).toISOString().slice(11, 19)} UTC`;
export const counts = items => Object.entries(items).map(([name, count]) => `${count} ${name}`).join(", ");
export const plural = (count, word) => `${count.toLocaleString("en")} ${word}${count === 1 ? "" : "s"}`;

export const badge = (severity, word) =>
  html`<span class=${`mark ${severity}`}><span aria-hidden="true">${SYMBOLS[severity]}</span> ${word}</span>`;

export const state = (isProblem, word) => (isProblem ? badge("warning", word) : word);

export const link = (text, ...where) => html`<a href=${to(...where)}>${text}</a>`;

// Renders text that ends in a command, with a copy button if the clipboard is available.
export function advice(text) {
  const [, before = "", command] = COMMAND.exec(text) ?? [];
  if (!command) return text;
  const copy = event => {
    navigator.clipboard.writeText(command);
    event.target.textContent = "Copied";
  };
  return html`${before}<code>${command}</code>
    ${navigator.clipboard ? html`<button class="small" aria-label=${`Copy ${command}`} @click=${copy}>Copy</button>` : nothing}`;
}

// ---- problems ----

const SUBJECTS = { app: "apps", host: "hosts", cluster: "clusters" };

function problem(item) {
  const { subject, resolved_at: end } = item;
  const times = item.occurrences > 1 ? `, ${item.occurrences} times` : "";
  return html`<li class=${end ? "" : item.severity}>
    <h3>${end ? html`<span class="mark">✓ resolved</span>` : badge(item.severity, item.severity)} ${item.message}</h3>
    <p>Since ${formatTimestamp(item.since)} UTC, for ${since(item.since, end ? Date.parse(end) : clock.now)}${times}. ${end ? nothing : item.effect}</p>
    ${end ? nothing : html`<p class="next">Next: ${advice(item.next_step)}</p>`}
    <p class="quiet">${subject.kind in SUBJECTS ? html`${link(`See ${subject.name}`, SUBJECTS[subject.kind], subject.name)} · ` : nothing}
      reported by ${item.gateways.join(", ")} · runbook: ${item.runbook}</p>
  </li>`;
}

export const problems = items =>
  html`<ul class="problems">${repeat(items, item => `${item.id} ${item.subject.kind} ${item.subject.name}`, problem)}</ul>`;

// ---- tables ----

// A column is [heading, field, cell], where the optional `cell` function renders the value. ARIA roles
// are explicit because rows display as blocks on phones, which hides the table from screen readers.
const value = (row, [, field, cell]) => (cell ? cell(row) : row[field]) ?? "";

export function table(caption, columns, rows, sorted = false) {
  return html`<div class="scroll" role="region" tabindex="0" aria-label=${caption}>
    <table role="table" class=${sorted ? "sorted" : ""}>
      <thead role="rowgroup"><tr role="row">${columns.map(column => head(column, sorted))}</tr></thead>
      <tbody role="rowgroup">${repeat(rows, row => row.key ?? row[columns[0][1]], row => html`<tr role="row">
        <th role="rowheader" scope="row">${value(row, columns[0])}</th>
        ${columns.slice(1).map(column => html`<td role="cell" data-head=${column[0]}>${value(row, column)}</td>`)}
      </tr>`)}</tbody>
    </table></div>`;
}

function head([name, field], sorted) {
  if (!sorted || !field) return html`<th role="columnheader" scope="col">${name}</th>`;
  const isSorted = route.sort.replace("-", "") === field;
  const isDescending = route.sort.startsWith("-");
  // Clicks cycle through descending, ascending and the default order (problems first).
  const next = !isSorted ? `-${field}` : isDescending ? field : "";
  const order = !isSorted ? "none" : isDescending ? "descending" : "ascending";
  return html`<th role="columnheader" scope="col" aria-sort=${order}>
    <button class="sort" @click=${() => show({ sort: next })}>${name}
      <span aria-hidden="true">${isSorted ? (isDescending ? "▼" : "▲") : ""}</span></button></th>`;
}

// A filterable table that loads 100 rows at a time.
export function list(caption, columns, { rows, found, total }) {
  const more = found > rows.length && route.rows < MAX_ROWS;
  return html`<label>Filter <span class="quiet">(shortcut: f)</span><br>
      <input id="filter" type="search" autocomplete="off" .value=${route.match}
        @input=${event => show({ match: event.target.value, rows: ROWS })}></label>
    <p class="quiet">${found === total ? `${total.toLocaleString("en")} total` : `${found.toLocaleString("en")} of ${total.toLocaleString("en")}`}
      ${found > rows.length ? `, showing the first ${rows.length}` : ""}</p>
    ${rows.length ? table(caption, columns, rows, true) : html`<p>No results.</p>`}
    ${more ? html`<p><button @click=${() => show({ rows: route.rows + ROWS })}>Show ${ROWS} more</button></p>` : nothing}`;
}

// Sorts and filters a complete list in the browser. By default, `urgent` rows come first.
export function pick(rows, columns, urgent = () => false) {
  const [field, text] = [route.sort.replace("-", ""), route.match.toLowerCase()];
  const order = (a, b) => ((a ?? "") < (b ?? "") ? -1 : Number((a ?? "") > (b ?? "")));
  const found = rows.filter(row => columns.some(([, name]) => String(row[name] ?? "").toLowerCase().includes(text)));
  if (field) found.sort((a, b) => order(a[field], b[field]) * (route.sort.startsWith("-") ? -1 : 1));
  else found.sort((a, b) => urgent(b) - urgent(a));
  return { rows: found.slice(0, route.rows), found: found.length, total: rows.length };
}
