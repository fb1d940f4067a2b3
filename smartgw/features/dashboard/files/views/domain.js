// One custom domain: the DNS records to create, and its progress up to the certificate.
import { ApiError, get, path, send } from "../core/api.js";
import { humanize, sentence } from "../core/format.js";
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
  steps,
  table,
  time,
  toast,
} from "../ui/index.js";
import {
  certificateAction,
  failureText,
  hasFailed,
  isUsable,
  uploadButton,
} from "./certificates/shared.js";
import {
  addAgainButton,
  domainPath,
  domainStatus,
  hasEnded,
  removeDomainButton,
} from "./domains/actions.js";
import { dnsRecords } from "./domains/records.js";

const NOT_MANAGED = "acme_not_configured";
const NO_RECORD = "nothing_there";
const CHECK_INTERVAL_SECONDS = 30;

/** The domain that this tab last opened or checked, and when. */
let lastCheck = { resource: "", at: 0 };

/** @type {Record<string, string>} The failure reasons whose names are not self-explanatory. */
const FAILURE_LABELS = {
  altered: "Altered value",
  remembered: "Old answer still cached",
  not_everywhere: "Missing on some name servers",
  no_answer: "Name servers do not answer",
};

/**
 * Returns the certificate, null if none is planned yet, or NOT_MANAGED.
 * @param {string} domain
 */
async function loadCertificate(domain) {
  try {
    return await get(path`certificates/${domain}`);
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 404) throw error;
    return error.reason === NOT_MANAGED ? NOT_MANAGED : null;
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
  return claim.state === "pending" && can("write");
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
  const { state } = await requestCheck(claim);
  if (state === "active") toast(`${claim.domain} is verified.`);
  else toast(`${claim.domain} is not verified yet.`, "info");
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
function verificationStep(claim) {
  const title = "Verify ownership";
  if (claim.state === "active") {
    return {
      title,
      state: "done",
      body: html`<p class="text-muted">Verified ${time(claim.since)}.</p>`,
    };
  }
  // Until the user has created the record, its absence is no mistake.
  const isWaiting = claim.state === "pending" && [null, NO_RECORD].includes(claim.reason);
  const waitingText = claim.reason
    ? "No record has been found yet. DNS changes can take a few minutes."
    : claim.hint;
  const text = isWaiting ? waitingText : claim.hint;
  return {
    title,
    state: claim.state === "pending" ? "current" : "failed",
    body: html`
      <p class="text-muted">Add the following at the DNS provider of <strong>${claim.zone}</strong>.</p>
      ${dnsRecords(claim)}
      ${text ? notice(isWaiting ? "info" : "warning", sentence(text)) : nothing}
      ${checkControls(claim)}
    `,
  };
}

/**
 * @param {any} claim
 * @param {any} certificate The result of `loadCertificate`.
 */
function certificateStep(claim, certificate) {
  const title = "Issue a certificate";
  if (certificate === NOT_MANAGED) {
    const body =
      "This installation does not order certificates. For HTTPS, its operator has to provide one.";
    return { title, state: "pending", body };
  }
  if (!claim.served) {
    return {
      title,
      state: "pending",
      body: "A certificate is ordered once the domain is verified.",
    };
  }
  if (!certificate || !(isUsable(certificate) || hasFailed(certificate))) {
    return {
      title,
      state: "current",
      body: "Ordering a certificate. This usually takes less than a minute.",
    };
  }
  const source = certificate.source === "ordered" ? "Issued" : "Uploaded";
  const expiry = html`<p class="text-muted">${source}. It expires ${time(certificate.not_after)}.</p>`;
  return {
    title,
    state: isUsable(certificate) ? "done" : "failed",
    body: html`
      ${certificate.not_after && isUsable(certificate) ? expiry : nothing}
      ${hasFailed(certificate) ? notice("warning", failureText(certificate)) : nothing}
      <div class="actions">
        ${certificateAction(certificate)} ${uploadButton({ hostname: claim.domain, small: true })}
      </div>
    `,
  };
}

/**
 * @param {any} claim
 * @param {any} certificate
 */
function progressCard(claim, certificate) {
  const added = { title: "Add the domain", state: "done" };
  const hasHttps = claim.served && certificate?.state && isUsable(certificate);
  return [
    hasHttps && claim.state === "active"
      ? notice("ok", html`The gateways serve <strong>${claim.domain}</strong> over HTTPS.`)
      : nothing,
    card(
      { title: "Setup" },
      steps([added, verificationStep(claim), certificateStep(claim, certificate)]),
    ),
  ];
}

/** @param {any} claim */
function recordsCard(claim) {
  if (claim.state !== "active") return nothing;
  const subtitle = `Keep these in ${claim.zone}, because ownership is checked regularly.`;
  return card({ title: "DNS records", subtitle }, dnsRecords(claim));
}

/** @param {any} check */
function checkResult({ verdict, reason }) {
  if (verdict === "proven") return badge("ok", "Found");
  if (verdict === "reachable") return badge("ok", "Reaches the gateways");
  if (reason === NO_RECORD) return badge("neutral", "No record");
  return badge("warning", FAILURE_LABELS[reason] ?? humanize(reason ?? verdict));
}

/** @param {any} claim */
function checksCard(claim) {
  const rows = Object.entries(claim.checks).map(([cluster, check]) => ({ cluster, ...check }));
  return card({ title: "Checks by cluster" }, [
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
    const title = html`<span class="me-2">${claim.domain}</span>${domainStatus(claim)}`;
    if (hasEnded(claim) || claim.taken) {
      return page({ title, actions: addAgainButton(claim) }, notice("info", sentence(claim.hint)));
    }
    const actions = [
      claim.state === "proven" ? addAgainButton(claim) : nothing,
      removeDomainButton(claim),
    ];
    return page({ title, actions }, [
      progressCard(claim, certificate),
      recordsCard(claim),
      checksCard(claim),
    ]);
  },
};
