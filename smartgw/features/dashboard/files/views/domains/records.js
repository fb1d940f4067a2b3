// The DNS records that verify a domain and route its traffic.
import { sentence } from "../../core/format.js";
import { route, setQuery } from "../../core/router.js";
import { copyable, html, nothing, segmented, table } from "../../ui/index.js";

/** @type {Record<string, string>} */
const PROOF_LABELS = {
  shared: "Shared CNAME",
  cname: "CNAME",
  txt: "TXT",
  delegation: "Delegation",
  file: "File",
};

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

/** @param {string} value */
function routingChoice(value) {
  const options = [
    { value: "addresses", label: "Addresses" },
    { value: "alias", label: "ALIAS" },
  ];
  const onChange = (/** @type {string} */ routing) => setQuery({ routing });
  return html`<span class="text-muted">Route with</span>
    ${segmented({ label: "Routing method", options, value, onChange })}`;
}

/**
 * Shows the required records, or the alternatives that the user has chosen instead.
 * @param {{records: any[]}} claim
 */
export function dnsRecords({ records }) {
  const proofs = records.filter(({ proof }) => proof);
  const chosen = proofs.find(({ proof }) => proof === route.query.proof) ?? proofs[0];
  if (!chosen) return nothing;
  const alias = records.find(({ type, required }) => type === "ALIAS" && !required);
  const usesAlias = alias && route.query.routing === "alias";
  const routing = usesAlias ? [alias] : records.filter((item) => item.required && item.routes);
  const validation = records.filter((item) => item.for_certificate && item !== chosen);
  const methods = segmented({
    label: "Verification method",
    options: proofs.map(({ proof }) => ({ value: proof, label: PROOF_LABELS[proof] ?? proof })),
    value: chosen.proof,
    onChange: (proof) => setQuery({ proof }),
  });
  return table({
    label: "DNS records",
    columns: COLUMNS,
    rows: chosen.routes ? [chosen] : [chosen, ...validation, ...routing],
    toolbar: html`<span class="text-muted">Verify with</span>${methods}
      ${alias ? routingChoice(usesAlias ? "alias" : "addresses") : nothing}`,
  });
}
