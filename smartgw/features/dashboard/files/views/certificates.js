// The TLS certificates that the gateways order, renew and serve.
import { href } from "../core/router.js";
import { isOperator } from "../core/session.js";
import { button, emptyState, html, listQuery, page, table } from "../ui/index.js";
import { certificateColumns, listCertificates, uploadButton } from "./certificates/shared.js";

function notConfigured() {
  return emptyState({
    icon: "shield-check",
    title: "Automatic certificates are not set up",
    text: isOperator()
      ? html`Set <code>acme.directories</code> in the configuration, and the gateways will order and
          renew a certificate for each hostname. Certificates from <code>certs.files</code> are not
          listed here.`
      : "The operator of this installation provides certificates in another way.",
  });
}

/** @param {any} list */
function certificateTable(list) {
  return table({
    label: "Certificates",
    columns: certificateColumns({ withApp: true }),
    rows: list.certificates,
    key: (certificate) => certificate.name,
    found: list.found,
    nextCursor: list.next_cursor,
    search: "Search by hostname or app",
    empty: emptyState({
      icon: "shield-check",
      title: "No certificates yet",
      text: "Each custom domain gets a certificate as soon as it is verified.",
      action: button({ label: "Go to domains", href: href("domains") }),
    }),
  });
}

/** @type {import("../core/router.js").View} */
export default {
  title: "Certificates",
  load: (route) => listCertificates(listQuery(route)),
  render: (list) =>
    page(
      {
        title: "Certificates",
        subtitle: "The gateways order and renew certificates automatically.",
        actions: list && uploadButton(),
      },
      list ? certificateTable(list) : notConfigured(),
    ),
};
