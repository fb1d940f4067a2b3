// Maps URLs to views, which are imported when they are first opened. The first match wins.
import { hasAllApps, seesSeveralTenants } from "../core/session.js";

/**
 * @typedef {object} RouteEntry
 * @property {string} pattern
 * @property {() => Promise<{default: import("../core/router.js").View}>} module
 */

/** @type {RouteEntry} */
export const SIGN_IN = { pattern: "", module: () => import("./sign-in.js") };

/** @type {RouteEntry} */
export const NOT_FOUND = { pattern: "", module: () => import("./not-found.js") };

/** @type {RouteEntry[]} Replacements for the views that a token for specific apps cannot load. */
const APP_TOKEN_ROUTES = [
  { pattern: "", module: () => import("./apps/own.js") },
  { pattern: "apps", module: () => import("./apps/own.js") },
  { pattern: "apps/:app", module: () => import("./app/settings.js") },
];

/** @type {RouteEntry[]} */
const ROUTES = [
  { pattern: "", module: () => import("./overview.js") },
  { pattern: "apps", module: () => import("./apps.js") },
  { pattern: "add-app", module: () => import("./apps/new.js") },
  { pattern: "apps/:app", module: () => import("./app.js") },
  { pattern: "apps/:app/rules", module: () => import("./rules.js") },
  { pattern: "apps/:app/domains", module: () => import("./domains.js") },
  { pattern: "apps/:app/domains/:domain", module: () => import("./domain.js") },
  { pattern: "apps/:app/keys", module: () => import("./keys.js") },
  { pattern: "apps/:app/requests", module: () => import("./requests.js") },
  { pattern: "apps/:app/usage", module: () => import("./usage.js") },
  { pattern: "apps/:app/changes", module: () => import("./changes.js") },
  { pattern: "apps/:app/settings", module: () => import("./app/settings.js") },
  { pattern: "apps/:app/connect", module: () => import("./app/connect.js") },
  { pattern: "hosts", module: () => import("./hosts.js") },
  { pattern: "hosts/:id", module: () => import("./hosts/detail.js") },
  { pattern: "explain", module: () => import("./explain.js") },
  { pattern: "runbooks/:id", module: () => import("./runbook.js") },
  { pattern: "requests", module: () => import("./requests.js") },
  { pattern: "domains", module: () => import("./domains.js") },
  { pattern: "certificates", module: () => import("./certificates.js") },
  { pattern: "keys", module: () => import("./keys.js") },
  { pattern: "usage", module: () => import("./usage.js") },
  { pattern: "rollouts/:id?", module: () => import("./rollouts.js") },
  { pattern: "changes/:id?", module: () => import("./changes.js") },
  {
    pattern: "tenants",
    module: () => (seesSeveralTenants() ? import("./tenants.js") : import("./tenant.js")),
  },
  { pattern: "tenants/:tenant", module: () => import("./tenant.js") },
  { pattern: "tokens", module: () => import("./tokens.js") },
  { pattern: "search", module: () => import("./search.js") },
];

export function routes() {
  return hasAllApps() ? ROUTES : [...APP_TOKEN_ROUTES, ...ROUTES];
}
