// The summaries on an app's page. Each links to the tab that has the complete list.
import { ago, count, plural } from "../../core/format.js";
import { href } from "../../core/router.js";
import { html } from "../../ui/index.js";
import { certificateStatus } from "../certificates/shared.js";
import { domainHref, domainStatus } from "../domains/actions.js";
import { CERTIFICATES_UNREAD } from "../shared/common.js";
import { itemCard } from "../shared/item-card.js";

/**
 * @param {string} appId
 * @param {any[] | undefined} routes
 */
export function routesCard(appId, routes) {
  const items = routes?.map((route) => ({
    name: route.name,
    note: [route.match, ...route.plugins].join(" · "),
    value: html`<code>${route.to}</code>`,
  }));
  const empty = "No routes. All requests go to the app's hosts.";
  return itemCard({ title: "Routes", target: href("apps", appId, "rules"), items, empty });
}

/**
 * @param {string} appId
 * @param {any[] | undefined} domains
 */
export function domainsCard(appId, domains) {
  const items = domains?.map((claim) => ({
    name: html`<a href=${domainHref(claim)}>${claim.unicode_name ?? claim.domain}</a>`,
    value: domainStatus(claim),
  }));
  return itemCard({
    title: "Domains",
    target: href("apps", appId, "domains"),
    items,
    empty: "No custom domains.",
  });
}

/** @param {{certificates: any[], complete: boolean} | null} list */
export function certificatesCard(list) {
  const items = list?.certificates.map((certificate) => ({
    name: certificate.name,
    note: certificate.not_after && `Expiry ${ago(certificate.not_after)}`,
    value: certificateStatus(certificate),
  }));
  const isPartial = list?.complete === false;
  return itemCard({
    title: "Certificates",
    subtitle: isPartial && Boolean(items?.length) && CERTIFICATES_UNREAD,
    target: href("certificates"),
    items,
    empty: isPartial ? CERTIFICATES_UNREAD : "This app has no certificates of its own.",
  });
}

/**
 * @param {string} appId
 * @param {any[] | undefined} keys
 */
export function keysCard(appId, keys) {
  const items = keys
    ?.filter((key) => !key.revoked_at)
    .map(({ id, labels, expires }) => ({
      name: html`<code>${id}</code>`,
      note: Object.values(labels).join(", "),
      value: html`<span class="text-muted">${expires ? `Expiry ${ago(expires)}` : "Does not expire"}</span>`,
    }));
  return itemCard({
    title: "API keys",
    target: href("apps", appId, "keys"),
    items,
    empty: "No API keys.",
  });
}

/**
 * @param {string} appId
 * @param {any[] | undefined} usage One row per model.
 */
export function usageCard(appId, usage) {
  const items = usage
    ?.filter((row) => row.model)
    .sort((left, right) => right.calls - left.calls)
    .map(({ model, calls, input, output }) => ({
      name: model,
      note: `${count(input)} input and ${count(output)} output tokens`,
      value: plural(calls, "call"),
    }));
  const empty = "No model calls in the last 7 days.";
  return itemCard({
    title: "Model usage this week",
    target: href("apps", appId, "usage"),
    items,
    empty,
  });
}
