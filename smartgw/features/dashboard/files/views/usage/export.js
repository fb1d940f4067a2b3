// Downloads the rows of the usage table as CSV, from all of its pages.
import { queryString, request } from "../../core/api.js";
import { matches } from "../../ui/index.js";

const CSV_CELL = /,(?:"((?:[^"]|"")*)"|([^,]*))/g;

/**
 * Returns the text of a row that the search looks at.
 * @param {any} row
 * @param {string} field
 */
export function searchedText(row, field) {
  return `${row[field]} ${row.caller_name ?? ""}`;
}

/** @param {string} line */
function cellsOf(line) {
  const cells = `,${line}`.matchAll(CSV_CELL);
  return Array.from(cells, ([, quoted, plain]) => quoted?.replaceAll('""', '"') ?? plain);
}

/**
 * Keeps the header and the rows that match a search. No cell of a report has a line break.
 * @param {string} csv
 * @param {string} search
 */
function matchingLines(csv, search) {
  const [header, ...lines] = csv.split("\r\n").filter(Boolean);
  const names = cellsOf(header);
  const found = lines.filter((line) => {
    const row = Object.fromEntries(cellsOf(line).map((cell, index) => [names[index], cell]));
    return matches(searchedText(row, names[0]), search);
  });
  return [header, ...found, ""].join("\r\n");
}

/**
 * @param {{app?: string, tenant?: string, from: string, to: string}} filters
 * @param {string} by
 * @param {string} search
 */
export async function downloadCsv(filters, by, search) {
  const url = `api/v3/usage${queryString({ ...filters, group_by: by, format: "csv" })}`;
  const text = matchingLines(await request(url, { asText: true }), search);
  const { tenant, app, from, to } = filters;
  const matching = search.trim() && `matching-${search.trim().slice(0, 40)}`;
  const parts = ["usage", tenant, app, `by-${by}`, matching, from, to];
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "text/csv" }));
  link.download = `${parts.filter(Boolean).join("-")}.csv`;
  link.click();
  URL.revokeObjectURL(link.href);
}
