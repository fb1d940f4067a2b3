// The heading and tabs above each of an app's views.
import { getOrNull, path } from "../core/api.js";
import { href, readLocation } from "../core/router.js";
import { accessBadge, html, icon, nothing, statusBadge } from "../ui/index.js";

const TABS = [
  { label: "Overview", segments: [] },
  { label: "Rules", segments: ["rules"] },
  { label: "Domains", segments: ["domains"] },
  { label: "Keys", segments: ["keys"] },
  { label: "Requests", segments: ["requests"] },
  { label: "Usage", segments: ["usage"] },
  { label: "Changes", segments: ["changes"] },
  { label: "Settings", segments: ["settings"] },
];

/** @param {string} appId */
export function loadAppHeader(appId) {
  return getOrNull(path`traffic/apps/${appId}`);
}

/** @param {string} url */
function appLink(url) {
  return html`<a class="app-url" href=${url} target="_blank" rel="noreferrer">
    ${url.replace(/^https?:\/\/|\/$/g, "")} ${icon("box-arrow-up-right")}
  </a>`;
}

/**
 * @param {string} appId
 * @param {any} app Null while loading, or if the app does not exist.
 */
export function appHeader(appId, app) {
  const currentTab = readLocation().segments[2];
  const tabs = TABS.map(
    ({ label, segments }) => html`<a
      href=${href("apps", appId, ...segments)}
      aria-current=${segments[0] === currentTab ? "page" : nothing}
    >${label}</a>`,
  );
  return html`<div class="app-header">
    <a class="back-link" href=${href("apps")}>${icon("chevron-left")} Apps</a>
    <div class="app-title">
      <h1>${appId}</h1>
      ${app ? statusBadge(app.status) : nothing}
      ${app?.access ? accessBadge(app.access) : nothing}
      ${app?.url ? appLink(app.url) : nothing}
    </div>
    <nav class="tabs" aria-label="App">${tabs}</nav>
  </div>`;
}
