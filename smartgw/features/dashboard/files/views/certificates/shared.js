// Certificate status, table columns and actions, which the domain views show too.
import { path, send } from "../../core/api.js";
import { sentence } from "../../core/format.js";
import { href } from "../../core/router.js";
import { isOperator } from "../../core/session.js";
import {
  badge,
  button,
  command,
  dialog,
  field,
  html,
  inlineCode,
  nothing,
  time,
} from "../../ui/index.js";

/** @type {Record<string, string>} */
const SOURCES = { ordered: "Automatic", uploaded: "Uploaded", file: "File" };

/**
 * Whether this is a base domain's wildcard, without which each app gets its own certificate.
 * @param {any} certificate
 */
function isOptionalWildcard({ hostnames, app_id, reason, not_after }) {
  const hasWildcard = hostnames.some((/** @type {string} */ name) => name.startsWith("*."));
  return hasWildcard && !app_id && !not_after && reason === "no_challenge";
}

/** @param {any} certificate */
function hasFailed({ state, reason }) {
  return state !== "ordering" && reason !== null && !["covered", "busy"].includes(reason);
}

/** @param {any} certificate */
export function certificateStatus(certificate) {
  const { state, not_after } = certificate;
  if (state === "ordering") return badge("info", not_after ? "Renewing" : "Ordering");
  if (state === "valid")
    return certificate.expiring ? badge("warning", "Expires soon") : badge("ok", "Valid");
  if (state === "failing") return badge("warning", "Renewal failed");
  if (state === "untrusted") return badge("critical", "Not trusted");
  if (state === "unused") return badge("neutral", "Not in use");
  if (isOptionalWildcard(certificate)) return badge("neutral", "Optional");
  if (not_after) return badge("critical", "Expired");
  return hasFailed(certificate) ? badge("critical", "Not issued") : badge("info", "Queued");
}

/**
 * Explains a failure and how to fix it.
 * @param {any} certificate
 */
function failureText(certificate) {
  if (isOptionalWildcard(certificate)) {
    return "Each app gets its own certificate instead. A wildcard needs a DNS provider or a delegated zone.";
  }
  const { message, hint } = certificate;
  return html`${message} ${hint ? inlineCode(sentence(hint)) : nothing}`;
}

/**
 * Returns what the status badge leaves out.
 * @param {any} certificate
 */
export function certificateNotes(certificate) {
  const { name, served_by, warning } = certificate;
  return [
    served_by && served_by !== name && `Visitors get the certificate ${served_by}.`,
    warning && sentence(warning),
    certificate.expiring &&
      !certificate.renew &&
      "The gateways do not renew it. Provide a new one.",
    hasFailed(certificate) && failureText(certificate),
  ]
    .filter(Boolean)
    .map((note) => html`<div class="cell-note">${note}</div>`);
}

/** @param {any} certificate */
export function certificateAction(certificate) {
  if (certificate.actions.includes("renew")) return renewButton(certificate);
  return certificate.actions.includes("delete") ? deleteButton(certificate) : nothing;
}

/** @param {any} certificate */
function deleteButton({ name, hostnames }) {
  const onClick = () =>
    dialog({
      title: `Delete certificate ${name}?`,
      body: `HTTPS fails for ${hostnames.join(", ")} unless another certificate applies.`,
      submitLabel: "Delete certificate",
      danger: true,
      command: command("certs", "delete", name),
      success: `Deleted ${name}.`,
      onSubmit: () => send("DELETE", path`certificates/${name}`),
    });
  const ariaLabel = `Delete ${name}`;
  return button({ label: "Delete", ariaLabel, right: "write", small: true, onClick });
}

/** @param {any} certificate */
function renewButton(certificate) {
  const { name } = certificate;
  const label = certificate.state === "missing" ? "Retry" : "Renew";
  const openDialog = () =>
    dialog({
      title: `Order a certificate for ${name}?`,
      body: `The gateways order a certificate with a new key now. Any current certificate stays in
        use until the new one has been issued.`,
      submitLabel: "Order certificate",
      command: command("certs", "renew", name),
      success: `Ordering a certificate for ${name}.`,
      onSubmit: () => send("POST", path`certificates/${name}/renew`),
    });
  return button({
    label,
    ariaLabel: `${label} ${name}`,
    right: "write",
    small: true,
    unavailable: certificate.state === "ordering" && "A certificate is already being ordered.",
    onClick: openDialog,
  });
}

/** @param {string} hostname */
function openUploadDialog(hostname) {
  dialog({
    title: "Upload a certificate",
    body: html`
      ${field({
        name: "hostname",
        label: "Hostname",
        value: hostname,
        placeholder: "shop.example.com",
        required: true,
        help: isOperator() ? "" : "A verified domain of one of your apps.",
      })}
      ${field({
        name: "certificate",
        label: "Certificate",
        type: "textarea",
        rows: 4,
        placeholder: "-----BEGIN CERTIFICATE-----",
        required: true,
        help: "In PEM format, with its intermediates. It replaces the current certificate.",
      })}
      ${field({
        name: "key",
        label: "Private key",
        type: "textarea",
        rows: 4,
        required: true,
        help: "In PEM format, without a passphrase. The key is stored encrypted.",
      })}
      ${isOperator() ? field({ name: "noRenew", label: "Do not renew", type: "checkbox" }) : nothing}
    `,
    submitLabel: "Upload",
    success: "The certificate was uploaded.",
    command(values) {
      const files = ["--certificate", "cert.pem", "--key", "key.pem"];
      const { name, hostnames } = uploadNames(values);
      if (values.noRenew) files.push("--no-renew");
      if (hostnames) files.push("--hostname", ...hostnames);
      return command("certs", "upload", name || "HOSTNAME", ...files);
    },
    onSubmit(values) {
      const { name, hostnames } = uploadNames(values);
      const { certificate, key, noRenew } = values;
      return send("PUT", path`certificates/${name}`, {
        body: { certificate, key, hostnames, renew: !noRenew },
      });
    },
  });
}

/**
 * Without renewal, a wildcard is stored under a name without dots.
 * @param {any} values
 * @returns {{name: string, hostnames?: string[]}}
 */
function uploadNames({ hostname, noRenew }) {
  const name = hostname.trim();
  if (!noRenew || !name.startsWith("*.")) return { name };
  return { name: name.replace("*", "wildcard").replaceAll(".", "_"), hostnames: [name] };
}

/** @param {{hostname?: string, small?: boolean}} [options] */
export function uploadButton({ hostname = "", small } = {}) {
  return button({
    label: "Upload certificate",
    unavailable:
      hostname.startsWith("*.") &&
      !isOperator() &&
      "Only the platform can upload a wildcard certificate.",
    icon: "upload",
    right: "write",
    small,
    onClick: () => openUploadDialog(hostname),
  });
}

/** @param {any} certificate */
function nameCell(certificate) {
  const { name, hostnames, listener } = certificate;
  const others = hostnames.filter((/** @type {string} */ other) => other !== name).join(", ");
  return html`<span class="fw-medium text-break">${name}</span>
    ${others ? html`<div class="cell-note">Serves ${others}</div>` : nothing}
    ${listener ? html`<div class="cell-note">On listener ${listener}</div>` : nothing}
    ${certificateNotes(certificate)}`;
}

/** @param {any} certificate */
function appCell({ app_id, tenant, state }) {
  if (!app_id)
    return html`<span class="text-muted">${tenant ?? (state === "unused" ? "None" : "Platform")}</span>`;
  return html`<a href=${href("apps", app_id, "domains")}>${app_id}</a>`;
}

/**
 * @param {{withApp: boolean}} options
 * @returns {import("../../ui/table.js").Column[]}
 */
export function certificateColumns({ withApp }) {
  return [
    { title: "Hostname", cell: nameCell },
    ...(withApp ? [{ title: "App", cell: appCell }] : []),
    { title: "Status", cell: certificateStatus },
    { title: "Source", cell: ({ source }) => SOURCES[source] },
    {
      title: "Expires",
      sort: withApp ? "not_after" : undefined,
      cell: ({ not_after }) => time(not_after),
    },
    { title: "Next order", cell: ({ next_order_at }) => time(next_order_at) },
    { title: "Actions", actions: true, cell: certificateAction },
  ];
}
