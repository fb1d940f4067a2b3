// Arranges the sidebar and the open view, and shows loading and error states.
import { ApiError, errorMessage } from "../core/api.js";
import { ago, sentence } from "../core/format.js";
import { href, navigate, redraw, refresh, route } from "../core/router.js";
import { hasAllApps, session } from "../core/session.js";
import { button, emptyState, formValues, html, icon, keyed, nothing, notice } from "../ui/index.js";
import { appHeader } from "./app-header.js";
import { showShortcuts } from "./shortcuts.js";
import { brand, problemCount, sidebar } from "./sidebar.js";

/** @typedef {import("../main.js").Screen} Screen */

/** @type {Record<number, string>} */
const ERROR_TITLES = { 403: "You do not have access to this page", 404: "Not found" };

const SUSPENDED =
  "Your tenant is suspended, so its apps are not served and you cannot make changes. To have it resumed, contact support.";

/** Whether the navigation is expanded on a phone. */
let isMenuOpen = false;

export function closeMenu() {
  isMenuOpen = false;
}

/**
 * A link to the current view causes no navigation, which would otherwise close the menu.
 * @param {Event} event
 */
function closeMenuAfterLink({ target }) {
  if (isMenuOpen && target instanceof Element && target.closest("a")) toggleMenu();
}

function toggleMenu() {
  isMenuOpen = !isMenuOpen;
  redraw();
}

/** @param {Event} event */
function skipToContent(event) {
  event.preventDefault();
  document.getElementById("content")?.focus();
}

/** @param {SubmitEvent} event */
function search(event) {
  event.preventDefault();
  const form = /** @type {HTMLFormElement} */ (event.target);
  const text = formValues(form).text.trim();
  if (text) navigate(href("search", { q: text }));
  form.reset();
}

function searchForm() {
  return html`<form class="search-box" role="search" @submit=${search}>
    ${icon("search")}
    <input id="search" name="text" class="form-control" type="search" autocomplete="off"
      placeholder="Search" aria-label="Search for a tenant, app, host, domain, URL or request ID">
    <kbd aria-hidden="true">/</kbd>
  </form>`;
}

function skeleton() {
  return html`<div class="skeleton" aria-busy="true">
    <span class="visually-hidden">Loading…</span>
    <div></div><div></div><div></div>
  </div>`;
}

/** @param {unknown} error */
function errorPage(error) {
  const status = error instanceof ApiError ? error.status : 0;
  const title = ERROR_TITLES[status] ?? "This page could not be loaded";
  // The browser remembers a failed import until the page is reloaded.
  const retry = error instanceof ApiError && session.signedIn ? refresh : () => location.reload();
  return html`
    ${route.params.app ? nothing : html`<h1 class="visually-hidden">Error</h1>`}
    ${emptyState({
      icon: "exclamation-octagon",
      title,
      text: sentence(errorMessage(error)),
      action: button({ label: "Try again", onClick: retry }),
    })}
  `;
}

/** @param {Screen} screen */
function staleNotice({ error, loadedAt }) {
  const text = `${errorMessage(error)} Last updated ${ago(loadedAt / 1000)}.`;
  return html`<div class="stale">${notice("warning", text)}</div>`;
}

/** @param {Screen} screen */
function content(screen) {
  const { view, data, loadedAt, error } = screen;
  const isGone = error instanceof ApiError && error.status in ERROR_TITLES;
  if (error && (isGone || !loadedAt)) return errorPage(error);
  if (!view || !loadedAt) return skeleton();
  try {
    return html`${error ? staleNotice(screen) : nothing}${view.render(data, route)}`;
  } catch (renderError) {
    reportError(renderError);
    return errorPage(renderError);
  }
}

/** @param {Screen} screen */
export function layout(screen) {
  if (!session.signedIn) {
    return html`<main id="content" class="signed-out" tabindex="-1">
      ${brand()}
      <div class="panel stack">${content(screen)}</div>
    </main>`;
  }
  return html`
    <header class="sidebar ${isMenuOpen ? "open" : ""}">
      <a class="skip-link visually-hidden-focusable" href="#content" @click=${skipToContent}>
        Skip to content
      </a>
      <div class="sidebar-top">
        ${brand()} ${problemCount()}
        <button type="button" class="icon-button menu-button" aria-label="Menu"
          aria-expanded=${isMenuOpen} @click=${toggleMenu}>
          ${icon(isMenuOpen ? "x-lg" : "list")}
        </button>
      </div>
      <div class="sidebar-body" @click=${closeMenuAfterLink}>${hasAllApps() ? searchForm() : nothing} ${sidebar(showShortcuts)}</div>
    </header>
    <main id="content" class="content" tabindex="-1">
      <div class="content-width">
        ${session.suspended ? html`<div class="mb-3">${notice("neutral", SUSPENDED)}</div>` : nothing}
        ${route.params.app ? appHeader(route.params.app, screen.app) : nothing}
        ${keyed(screen.path, content(screen))}
      </div>
    </main>
  `;
}
