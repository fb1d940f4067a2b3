// The TLS certificates that the gateways order, renew and serve.
import { get } from "../core/api.js";
import { href } from "../core/router.js";
import { isOperator } from "../core/session.js";
import {
  button,
  emptyState,
  html,
  listQuery,
  nothing,
  notice,
  page,
  selectFilter,
  table,
} from "../ui/index.js";
import { certificateColumns, uploadButton } from "./certificates/shared.js";
import { CERTIFICATES_UNREAD } from "./shared/common.js";

function notConfigured() {
  return emptyState({
    icon: "shield-check",
    title: "Automatic certificates are not set up",
    text: isOperator()
      ? html`Set <code>acme.directories</code> in the configuration, and the gateways will order and
          renew a certificate for each hostname.`
      : "The operator of this installation provides certificates in another way.",
  });
}

function noCertificates() {
  return emptyState({
    icon: "shield-check",
    title: "No certificates yet",
    text: "Each custom domain gets a certificate as soon as it is verified.",
    action: button({ label: "Go to domains", href: href("domains") }),
  });
}

const STATES = {
  valid: "Valid",
  ordering: "Ordering",
  failing: "Renewal failed",
  missing: "Not issued or expired",
  untrusted: "Not trusted",
  unused: "Not in use",
};

/**
 * @param {any} list
 * @param {string | undefined} state
 */
function certificateTable(list, state) {
  const none = list.automatic ? noCertificates() : notConfigured();
  const empty = state ? "No certificates match the filter" : none;
  return table({
    label: "Certificates",
    columns: certificateColumns({ withApp: true }),
    rows: list.certificates,
    key: (certificate) => `${certificate.name} ${list.certificates.indexOf(certificate)}`,
    found: list.found,
    nextCursor: list.next_cursor,
    search: "Search by hostname or app",
    byTenant: true,
    toolbar: selectFilter("state", "Status", STATES),
    empty: list.complete === false ? "None has been read so far" : empty,
  });
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Certificates",
  load: (route) => get("certificates", { ...listQuery(route), state: route.query.state }),
  render: (list, { query }) =>
    page(
      {
        title: "Certificates",
        subtitle: "Ordered automatically, uploaded, or loaded from files.",
        actions: list.automatic || isOperator() ? uploadButton() : undefined,
      },
      html`${list.complete === false ? notice("info", CERTIFICATES_UNREAD) : nothing}
      ${certificateTable(list, query.state)}`,
    ),
};
