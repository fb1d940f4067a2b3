// The heading and tabs above each of an app's views.
import { getOrNull, path } from "../core/api.js";
import { href, readLocation } from "../core/router.js";
import { hasAllApps } from "../core/session.js";
import { accessBadge, html, icon, nothing, statusBadge } from "../ui/index.js";

const TABS = [
  { label: "Overview", segments: [], isShown: hasAllApps },
  { label: "Rules", segments: ["rules"] },
  { label: "Domains", segments: ["domains"] },
  { label: "Keys", segments: ["keys"], isShown: hasAllApps },
  { label: "Requests", segments: ["requests"], isShown: hasAllApps },
  { label: "Usage", segments: ["usage"], isShown: hasAllApps },
  { label: "Changes", segments: ["changes"], isShown: hasAllApps },
  { label: "Settings", segments: ["settings"] },
];

/** @param {string} appId */
export async function loadAppHeader(appId) {
  const app = await getOrNull(path`traffic/apps/${appId}`);
  const isRegistered = Boolean(app?.state);
  if (isRegistered || !hasAllApps()) return { app, deletion: null };
  const { loadDeletionNotice } = await import("../views/shared/deletion.js");
  return { app, deletion: await loadDeletionNotice(appId) };
}

/** @param {string} url */
function appLink(url) {
  return html`<a class="app-url" href=${url} target="_blank" rel="noreferrer">
    ${url.replace(/^https?:\/\/|\/$/g, "")} ${icon("box-arrow-up-right")}
  </a>`;
}

/**
 * @param {string} appId
 * @param {{app: any, deletion: unknown} | null} header Null while loading. Its `app` is null if the
 *   app does not exist.
 */
export function appHeader(appId, header) {
  const app = header?.app;
  const currentTab = readLocation().segments[2] ?? (hasAllApps() ? undefined : "settings");
  const tabs = TABS.filter((tab) => tab.isShown?.() ?? true).map(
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
  </div>
  ${header?.deletion ? html`<div class="mb-3">${header.deletion}</div>` : nothing}`;
}
