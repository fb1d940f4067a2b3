// The parts that all views are made of: words, problems, tables.
import { html, nothing } from "./lit-html/lit-html.js";
import { repeat } from "./lit-html/directives/repeat.js";
import { MOST, ROWS, route, show, to } from "./route.js";

const SIGNS = { critical: "✕", warning: "▲", info: "●" };
const COMMAND = /^(.*: )?((?:smartgw|systemctl|nats|ss|df|top|timedatectl)\b.*)(?<!\.)$/s;

export const clock = { now: 0 }; // by the gateway

// ---- words ----

export function lasting(seconds) {
  const units = [["d", 86_400], ["h", 3600], ["min", 60], ["s", 1]];
  const [name, size] = units.find(([, size]) => seconds >= size) ?? units[3];
  return `${Math.floor(seconds / size)} ${name}`;
}

export const since = (begun, end = clock.now) => lasting(Math.max(0, end - Date.parse(begun)) / 1000);
// In UTC, as in the log and on the command line.
export const moment = text => (text ? text.slice(0, 19).replace("T", " ") : "");
export const hour = time => `${new Date(time).toISOString().slice(11, 19)} UTC`;
export const counts = some => Object.entries(some).map(([name, count]) => `${count} ${name}`).join(", ");
export const plural = (count, word) => `${count.toLocaleString("en")} ${word}${count === 1 ? "" : "s"}`;

export const mark = (severity, word) =>
  html`<span class=${`mark ${severity}`}><span aria-hidden="true">${SIGNS[severity]}</span> ${word}</span>`;

export const state = (wrong, word) => (wrong ? mark("warning", word) : word);

export const link = (text, ...where) => html`<a href=${to(...where)}>${text}</a>`;

// A text that ends in a command, which can be copied where the browser allows it.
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

function problem(one) {
  const { subject, resolved_at: end } = one;
  const times = one.occurrences > 1 ? `, ${one.occurrences} times` : "";
  return html`<li class=${end ? "" : one.severity}>
    <h3>${end ? html`<span class="mark">✓ ended</span>` : mark(one.severity, one.severity)} ${one.message}</h3>
    <p>Since ${moment(one.since)} UTC, for ${since(one.since, end ? Date.parse(end) : clock.now)}${times}. ${end ? nothing : one.effect}</p>
    ${end ? nothing : html`<p class="next">Next: ${advice(one.next_step)}</p>`}
    <p class="quiet">${subject.kind in SUBJECTS ? html`${link(`See ${subject.name}`, SUBJECTS[subject.kind], subject.name)} · ` : nothing}
      reported by ${one.gateways.join(", ")} · more in ${one.runbook}</p>
  </li>`;
}

export const problems = some =>
  html`<ul class="problems">${repeat(some, one => `${one.id} ${one.subject.kind} ${one.subject.name}`, problem)}</ul>`;

// ---- tables ----

// A column is [head, member, cell]; the cell is the member's value unless a function makes it. With
// roles, since a phone shows rows as blocks, which are no table to a screen reader.
const value = (row, [, member, cell]) => (cell ? cell(row) : row[member]) ?? "";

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

function head([name, member], sorted) {
  if (!sorted || !member) return html`<th role="columnheader" scope="col">${name}</th>`;
  const present = route.sort.replace("-", "") === member;
  const largest = route.sort.startsWith("-");
  // Once for the largest first, then the smallest, then again what is wrong.
  const next = !present ? `-${member}` : largest ? member : "";
  const order = !present ? "none" : largest ? "descending" : "ascending";
  return html`<th role="columnheader" scope="col" aria-sort=${order}>
    <button class="sort" @click=${() => show({ sort: next })}>${name}
      <span aria-hidden="true">${present ? (largest ? "▼" : "▲") : ""}</span></button></th>`;
}

// A table with a filter, of which 100 rows are added at a time.
export function list(caption, columns, { rows, found, total }) {
  const more = found > rows.length && route.rows < MOST;
  return html`<label>Filter <span class="quiet">(key: f)</span><br>
      <input id="filter" type="search" autocomplete="off" .value=${route.match}
        @input=${event => show({ match: event.target.value, rows: ROWS })}></label>
    <p class="quiet">${found === total ? `${total.toLocaleString("en")} in all` : `${found.toLocaleString("en")} of ${total.toLocaleString("en")}`}
      ${found > rows.length ? `, the first ${rows.length} are shown` : ""}</p>
    ${rows.length ? table(caption, columns, rows, true) : html`<p>There are none.</p>`}
    ${more ? html`<p><button @click=${() => show({ rows: route.rows + ROWS })}>Show ${ROWS} more</button></p>` : nothing}`;
}

// Sorts and filters here what the gateway gives as a whole. `urgent` says which rows come first.
export function pick(rows, columns, urgent = () => false) {
  const [member, text] = [route.sort.replace("-", ""), route.match.toLowerCase()];
  const order = (a, b) => ((a ?? "") < (b ?? "") ? -1 : Number((a ?? "") > (b ?? "")));
  const found = rows.filter(row => columns.some(([, name]) => String(row[name] ?? "").toLowerCase().includes(text)));
  if (member) found.sort((a, b) => order(a[member], b[member]) * (route.sort.startsWith("-") ? -1 : 1));
  else found.sort((a, b) => urgent(b) - urgent(a));
  return { rows: found.slice(0, route.rows), found: found.length, total: rows.length };
}
