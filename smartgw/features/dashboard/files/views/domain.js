// One custom domain: its status, the DNS records to create, and its certificate.
import { ApiError, get, path, send } from "../core/api.js";
import { refresh } from "../core/router.js";
import { can } from "../core/session.js";
import {
  badge,
  button,
  card,
  cli,
  command,
  html,
  nothing,
  notice,
  page,
  table,
  time,
  toast,
} from "../ui/index.js";
import {
  certificateAction,
  certificateNotes,
  certificateStatus,
  uploadButton,
} from "./certificates/shared.js";
import {
  addAgainButton,
  domainLabels,
  domainPath,
  domainStatus,
  hasEnded,
  labelDomainButton,
  moveDomainButton,
  pauseDomainButton,
  redirectDomainButton,
  removeDomainButton,
} from "./domains/actions.js";
import { dnsRecords } from "./domains/records.js";
import { statusNotice } from "./shared/problems.js";

const NO_RECORD = "nothing_there";
const CHECK_INTERVAL_SECONDS = 30;

/** The domain that this tab last opened or checked, and when. */
let lastCheck = { resource: "", at: 0 };

/** @type {Record<string, string>} The status above the table has the details. */
const FAILURE_LABELS = {
  altered: "Altered value",
  remembered: "Old answer still cached",
  not_everywhere: "Missing on some name servers",
  gateway_resolver: "The gateway cannot query DNS",
  no_answer: "Name servers do not answer",
  no_cname: "No CNAME record",
  dnssec_bogus: "Invalid DNSSEC signatures",
  address_refused: "Private address",
  http_answer: "Wrong file",
  http_unreachable: "Server unreachable",
};

/**
 * Returns the certificate, or null if none is planned.
 * @param {string} domain
 */
async function loadCertificate(domain) {
  try {
    return await get(path`certificates/${domain}`);
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 404) throw error;
    return null;
  }
}

/**
 * Requests a check. A domain can be checked only every few seconds, so this may have to wait.
 * @param {any} claim
 */
async function requestCheck(claim) {
  lastCheck = { resource: domainPath(claim), at: performance.now() };
  const resource = `${domainPath(claim)}/check`;
  try {
    return await send("POST", resource);
  } catch (error) {
    if (!(error instanceof ApiError) || error.reason !== "checked_too_recently") throw error;
    await new Promise((resolve) => setTimeout(resolve, 1000 * error.retryAfter));
    return send("POST", resource);
  }
}

/** @param {any} claim */
function isWatched(claim) {
  return claim.status.state === "pending" && can("write");
}

/**
 * Checks a pending domain regularly, because the gateways' own checks slow down to hours.
 * @param {any} claim
 */
function checkIfDue(claim) {
  const resource = domainPath(claim);
  if (lastCheck.resource !== resource) lastCheck = { resource, at: performance.now() };
  const isDue = performance.now() - lastCheck.at >= 1000 * CHECK_INTERVAL_SECONDS;
  // The next update shows the result, and a check that fails is repeated.
  if (isDue && isWatched(claim)) requestCheck(claim).catch(() => {});
}

/** @param {any} claim */
function schedule(claim) {
  if (isWatched(claim)) {
    return `Checked every ${CHECK_INTERVAL_SECONDS} seconds while this page is open, and less often after you leave.`;
  }
  return claim.next_check_at ? html`Next automatic check ${time(claim.next_check_at)}` : nothing;
}

/** @param {any} claim */
async function checkNow(claim) {
  const { status } = await requestCheck(claim);
  if (status.live) toast(`${claim.domain} is live.`);
  else toast(`Checked ${claim.domain}.`, "info");
  refresh();
}

/** @param {any} claim */
function checkControls(claim) {
  const onClick = () => checkNow(claim);
  return html`<div class="actions">
    ${button({ label: "Check now", icon: "arrow-clockwise", right: "write", small: true, onClick })}
    <span class="text-muted">${schedule(claim)}</span>
  </div>`;
}

/** @param {any} claim */
function recordsAdvice(claim) {
  if (!claim.status.live || claim.records.some((/** @type {any} */ record) => record.verified)) {
    return `The zone ${claim.zone} needs every record shown, for as long as you use the domain.`;
  }
  /** @type {any[]} */
  const checks = Object.values(claim.checks);
  const proven = checks.find((check) => check.verdict === "proven" && check.observed);
  return proven
    ? `The domain works with its current CNAME record, which leads to ${proven.observed}. To move it to the current target, set every record shown in the zone ${claim.zone}.`
    : `The domain is live, but the record that proves ownership was not found. Unless a CDN hides that record, set every record shown in the zone ${claim.zone}.`;
}

/** @param {any} claim */
function recordsCard(claim) {
  const subtitle = recordsAdvice(claim);
  return card({ title: "DNS records", subtitle }, [dnsRecords(claim), checkControls(claim)]);
}

/**
 * @param {any} claim
 * @param {any} certificate The result of `loadCertificate`.
 */
function certificateCard(claim, certificate) {
  if (!certificate) return nothing;
  const source = certificate.source === "ordered" ? "Issued" : "Uploaded";
  const text =
    certificate.state === "missing" || !certificate.not_after
      ? "There is no valid certificate."
      : html`${source}. It expires ${time(certificate.not_after)}.`;
  const actions = [
    certificateAction(certificate),
    uploadButton({ hostname: claim.domain, small: true }),
  ];
  return card(
    { title: "Certificate", actions },
    html`<p>${certificateStatus(certificate)} <span class="text-muted">${text}</span></p>
      ${certificateNotes(certificate)}`,
  );
}

/** @param {any} check */
function checkResult({ verdict, reason }) {
  if (verdict === "proven") return badge("ok", "Found");
  if (verdict === "reachable") return badge("ok", "Reaches the gateways");
  if (reason === NO_RECORD) return badge("neutral", "No record");
  return badge("warning", FAILURE_LABELS[reason] ?? "Incorrect record");
}

/** @param {any} claim */
function checksCard(claim) {
  const rows = Object.entries(claim.checks).map(([cluster, check]) => ({ cluster, ...check }));
  return card({ title: "Ownership checks by cluster" }, [
    table({
      label: "Checks",
      columns: [
        { title: "Cluster", cell: ({ cluster }) => cluster },
        { title: "Result", cell: checkResult },
        { title: "Observed", cell: ({ observed }) => html`<code>${observed || "–"}</code>` },
        { title: "Since", cell: ({ at }) => time(at) },
      ],
      rows,
      empty: "The first check is about to run",
    }),
    cli(command("domains", "check", claim.domain, "--app", claim.app_id)),
  ]);
}

/** @type {import("../core/router.js").View} */
export default {
  title: ({ params }) => params.domain,
  interval: 2000,
  async load({ params }) {
    const [claim, certificate] = await Promise.all([
      get(domainPath({ app_id: params.app, domain: params.domain })),
      loadCertificate(params.domain),
    ]);
    checkIfDue(claim);
    return { claim, certificate };
  },
  render({ claim, certificate }) {
    const title = html`<span class="me-2">${claim.unicode_name ?? claim.domain}</span>${domainStatus(claim)}`;
    const explained = statusNotice({ ...claim.status, next_step: claim.advice });
    if (hasEnded(claim)) {
      return page({ title, actions: addAgainButton(claim) }, explained);
    }
    const actions = [
      claim.movable_from ? moveDomainButton(claim) : nothing,
      claim.state === "proven" ? addAgainButton(claim) : nothing,
      labelDomainButton(claim),
      redirectDomainButton(claim),
      pauseDomainButton(claim),
      removeDomainButton(claim),
    ];
    const heading = {
      title,
      subtitle: [claim.unicode_name && `${claim.domain} `, domainLabels(claim)],
      actions,
    };
    // The records, the certificate and the checks are those of the other app until the move.
    if (claim.movable_from) return page(heading, explained);
    return page(heading, [
      claim.status.reason ? explained : notice("ok", claim.status.message),
      recordsCard(claim),
      certificateCard(claim, certificate),
      checksCard(claim),
    ]);
  },
};
