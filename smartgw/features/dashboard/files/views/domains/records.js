// The DNS records that verify a domain and route its traffic.
import { sentence } from "../../core/format.js";
import { route, setQuery } from "../../core/router.js";
import { copyable, html, segmented, table } from "../../ui/index.js";

/** @type {Record<string, string>} */
const PROOF_LABELS = { cname: "CNAME", txt: "TXT", delegation: "Delegation", file: "File" };

/**
 * The record that sends traffic to the gateways, which only the CNAME proof includes.
 * @param {any} claim
 */
function routingRecord({ domain, zone, target }) {
  const text = "routes traffic to the gateways";
  if (domain !== zone) {
    return { type: "CNAME", host: domain.slice(0, -zone.length - 1), value: target, text };
  }
  return { type: "ALIAS", host: "@", value: target, text: `${text}; also called ANAME` };
}

/**
 * Returns the record that the user has chosen, or the one that verified the domain, or the simplest.
 * @param {any} claim
 */
function chosenRecord({ expected, checks }) {
  const proven = Object.values(checks).find((check) => check.verdict === "proven");
  const proof = route.query.proof ?? proven?.proof;
  return expected.find((/** @type {any} */ record) => record.proof === proof) ?? expected[0];
}

/**
 * Without a trailing dot, many providers treat a target as relative to the zone.
 * @param {any} record
 */
function recordValue({ type, value }) {
  return type === "CNAME" || type === "ALIAS" ? `${value}.` : value;
}

/** @param {any} record */
function valueCell(record) {
  return html`${copyable(recordValue(record))}<div class="cell-note">${sentence(record.text)}</div>`;
}

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { title: "Type", cell: ({ type }) => html`<strong>${type === "file" ? "File" : type}</strong>` },
  { title: "Name", cell: (record) => copyable(record.host || record.name) },
  { title: "Value", cell: valueCell },
];

/** @param {any} claim */
export function dnsRecords(claim) {
  const chosen = chosenRecord(claim);
  const methods = segmented({
    label: "Verification method",
    options: claim.expected.map((/** @type {any} */ { proof }) => ({
      value: proof,
      label: PROOF_LABELS[proof] ?? proof,
    })),
    value: chosen.proof,
    onChange: (proof) => setQuery({ proof }),
  });
  return table({
    label: "DNS records",
    columns: COLUMNS,
    rows: chosen.proof === "cname" ? [chosen] : [chosen, routingRecord(claim)],
    toolbar: html`<span class="text-muted">Verify with</span>${methods}`,
  });
}
