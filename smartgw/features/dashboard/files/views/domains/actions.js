// A custom domain's status badge, and the dialogs that add and remove a domain.
import { path, previewDeletion, send } from "../../core/api.js";
import { href, navigate, refresh } from "../../core/router.js";
import {
  button,
  command,
  dialog,
  field,
  html,
  namesOf,
  nothing,
  statusBadge,
  warningNotices,
} from "../../ui/index.js";
import { options } from "../keys/dialogs.js";
import { labelsButton } from "../shared/labels.js";

/** @param {any} claim */
export function domainStatus({ status }) {
  return statusBadge(status);
}

/**
 * Returns a domain's labels, each linked to the domains that share it.
 * @param {any} claim
 */
export function domainLabels({ labels }) {
  return Object.entries(labels)
    .map((pair) => pair.join("="))
    .map((label) => html`<a class="me-2" href=${href("domains", { label })}>${label}</a> `);
}

/** @param {any} claim */
export function hasEnded({ state }) {
  return state === "expired" || state === "released";
}

/** @param {any} claim */
export function domainHref(claim) {
  return href("apps", claim.app_id, "domains", claim.domain);
}

/** @param {{app_id: string, domain: string}} claim */
export function domainPath(claim) {
  return path`apps/${claim.app_id}/domains/${claim.domain}`;
}

/**
 * Returns the hostname in what was typed, which is often a pasted URL.
 * @param {string} text
 */
export function hostnameIn(text) {
  const [hostname] = text
    .trim()
    .replace(/^https?:\/\//i, "")
    .split("/");
  // Only the gateway maps other letters, because IDNA folds their case differently.
  return hostname.replace(/\.+$/, "").replace(/[A-Z]/g, (letter) => letter.toLowerCase());
}

function appField() {
  const help = html`Type to search your apps, or <a href=${href("add-app")}>add an app</a>.`;
  return field({ ...namesOf("app"), name: "app_id", label: "App", required: true, help });
}

/** @param {string | undefined} appId Undefined lets the user choose the app. */
function openAddDialog(appId) {
  /** @param {Record<string, string>} values */
  const claimOf = (values) => ({
    app_id: appId ?? values.app_id.trim(),
    domain: hostnameIn(values.domain),
  });
  dialog({
    title: "Add a custom domain",
    body: html`
      ${field({
        name: "domain",
        label: "Domain",
        placeholder: "shop.example.com",
        required: true,
        help: "Next, you get a DNS record that proves that the domain is yours.",
      })}
      ${appId ? nothing : appField()}
    `,
    submitLabel: "Add domain",
    command(values) {
      const { domain, app_id } = claimOf(values);
      return command("domains", "create", domain || "DOMAIN", "--app", app_id || "APP");
    },
    async onSubmit(values) {
      navigate(domainHref(await send("PUT", domainPath(claimOf(values)), { body: {} })));
    },
  });
}

/** @param {string | undefined} appId */
export function addDomainButton(appId) {
  return button({
    label: "Add domain",
    kind: "primary",
    icon: "plus-lg",
    right: "write",
    onClick: () => openAddDialog(appId),
  });
}

/**
 * Claims a domain again that has expired, was removed, or is held by another app.
 * @param {any} claim
 * @param {{small?: boolean}} [options]
 */
export function addAgainButton(claim, { small } = {}) {
  return button({
    label: "Add again",
    ariaLabel: `Add again: ${claim.domain}`,
    right: "write",
    small,
    async onClick() {
      await send("PUT", domainPath(claim), { body: {} });
      navigate(domainHref(claim));
      refresh();
    },
  });
}

/**
 * Moves a domain from the app that serves it to the app of this claim.
 * @param {any} claim
 */
export function moveDomainButton(claim) {
  const { domain, app_id, movable_from: source } = claim;
  const openDialog = () =>
    dialog({
      title: `Move ${domain} to ${app_id}?`,
      body: `Requests for ${domain} will reach ${app_id} instead of ${source}. The domain's DNS
        records stay as they are.`,
      submitLabel: "Move domain",
      command: command("domains", "create", domain, "--app", app_id, "--from", source),
      success: `Moved ${domain}.`,
      onSubmit: () => send("PUT", domainPath(claim), { body: { from: source } }),
    });
  const label = `Move from ${source}`;
  return button({ label, kind: "primary", right: "write", onClick: openDialog });
}

/**
 * Pauses a domain that is mapped, and resumes any other.
 * @param {any} claim
 */
export function pauseDomainButton(claim) {
  const { domain, app_id, mapped } = claim;
  const verb = mapped ? "Pause" : "Resume";
  const openDialog = () =>
    dialog({
      title: `${verb} ${domain}?`,
      body: mapped
        ? "Visitors get an error until you resume it. It keeps its verification and certificate."
        : `Requests for ${domain} will reach ${app_id} while the domain is verified.`,
      submitLabel: `${verb} domain`,
      danger: mapped,
      command: command("domains", verb.toLowerCase(), domain, "--app", app_id),
      success: `${verb}d ${domain}.`,
      onSubmit: () => send("PUT", domainPath(claim), { body: { mapped: !mapped } }),
    });
  return button({ label: verb, right: "write", onClick: openDialog });
}

/** @param {any} claim */
export function labelDomainButton(claim) {
  const { domain, app_id, etag } = claim;
  return labelsButton({
    name: domain,
    labels: claim.labels,
    words: (pairs) => [
      "domains",
      "create",
      domain,
      "--app",
      app_id,
      ...options("--label", pairs),
      "--force",
    ],
    // Without `mapped`, a domain that is only reserved would be served.
    save: (labels) =>
      send("PUT", domainPath(claim), {
        body: { labels, mapped: claim.mapped ? null : false },
        etag,
      }),
  });
}

/** @param {any} claim */
export function redirectDomainButton(claim) {
  const { domain, app_id, mapped, redirect_to: current } = claim;
  /** @param {Record<string, string>} values */
  const targetOf = (values) => hostnameIn(values.target) || null;
  const openDialog = () =>
    dialog({
      title: `Redirect ${domain}`,
      body: field({
        name: "target",
        apiName: "redirect_to",
        label: "Redirect to",
        value: current ?? "",
        help: `Another domain of ${app_id}. Leave it empty to serve the app at ${domain}.`,
      }),
      submitLabel: "Save redirect",
      command(values) {
        const target = targetOf(values);
        const option = target ? ["--to", target] : ["--off"];
        return command("domains", "redirect", domain, "--app", app_id, ...option);
      },
      success: `Saved ${domain}.`,
      // Without `mapped`, a domain that is only reserved would be served.
      onSubmit: (values) =>
        send("PUT", domainPath(claim), {
          body: { redirect_to: targetOf(values), mapped: mapped ? null : false },
        }),
    });
  const label = current ? "Change redirect" : "Redirect";
  return button({ label, right: "write", onClick: openDialog });
}

/**
 * @param {any} claim
 * @param {{small?: boolean}} [options]
 */
export function removeDomainButton(claim, { small } = {}) {
  const { domain, app_id } = claim;
  const openDialog = async () =>
    dialog({
      title: `Remove ${domain}?`,
      body: html`<p>If you add the domain again within 30 days, the same DNS records apply.</p>
        ${warningNotices(await previewDeletion(domainPath(claim)))}`,
      submitLabel: "Remove domain",
      danger: true,
      command: command("domains", "delete", domain, "--app", app_id),
      success: `Removed ${domain}.`,
      onSubmit: () => send("DELETE", domainPath(claim), { quiet: true }),
    });
  return button({
    label: "Remove",
    ariaLabel: `Remove ${domain}`,
    kind: "danger",
    right: "write",
    small,
    onClick: openDialog,
  });
}
