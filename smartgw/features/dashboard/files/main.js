// Entry point: signs in, opens the view in the URL, and keeps its data up to date.
import { ApiError, get } from "./core/api.js";
import { now } from "./core/format.js";
import { render } from "./core/lit.js";
import { Poller } from "./core/poller.js";
import { matchPattern, readLocation, route, routerEvents } from "./core/router.js";
import {
  checkSuspension,
  redeemLinkCode,
  restoreSession,
  session,
  sessionEvents,
} from "./core/session.js";
import { stylesLoaded } from "./core/styles.js";
import { loadAppHeader } from "./shell/app-header.js";
import { closeMenu, layout } from "./shell/layout.js";
import { problemTotal, updateProblems } from "./shell/problems.js";
import { handleShortcut } from "./shell/shortcuts.js";
import { closeDialog } from "./ui/dialog.js";
import { toast } from "./ui/toast.js";
import { NOT_FOUND, routes, SIGN_IN } from "./views/index.js";

const POLL_INTERVAL_MS = 5000;
const RETRY_INTERVAL_MS = 2000;
const RATE_LIMITED_INTERVAL_MS = 15_000;
const TYPING_PAUSE_MS = 200;
const LINK_PREFIX = "#code=";

/**
 * The open view and what has been loaded for it.
 * @typedef {object} Screen
 * @property {string} path
 * @property {import("./core/router.js").View | null} view Null until its module has loaded.
 * @property {any} data
 * @property {any} app What the app's header shows, if the view is one of an app's tabs.
 * @property {number} loadedAt Unix milliseconds of the last successful load, or 0.
 * @property {unknown} error Why the last load failed, or null.
 */

const root = /** @type {HTMLElement} */ (document.getElementById("root"));

/** @type {Screen} */
let screen = { path: "", view: null, data: null, app: null, loadedAt: 0, error: null };
/** @type {Poller | null} */
let poller = null;

function draw() {
  const { view, data, loadedAt } = screen;
  const focused = document.activeElement;
  render(layout(screen), root);
  // A table row loses focus when it moves.
  if (focused instanceof HTMLElement && document.activeElement === document.body) {
    focused.focus({ preventScroll: true });
  }
  document.title = documentTitle();
  if (loadedAt) view?.rendered?.(data, route);
}

function documentTitle() {
  const title = screen.view?.title;
  const name = typeof title === "function" ? title(route) : title;
  const parts = new Set([name, route.params.app, "Smart Gateway"].filter(Boolean));
  const problemCount = problemTotal();
  return (problemCount ? `(${problemCount}) ` : "") + [...parts].join(" · ");
}

/**
 * Loads a screen's module and data, and returns the milliseconds until the next load.
 * @param {Screen} target
 * @param {import("./views/index.js").RouteEntry} entry
 */
async function load(target, entry) {
  const requested = { ...route };
  try {
    target.view ??= (await entry.module()).default;
    const [data, app] = await Promise.all([
      target.view.load?.(requested),
      requested.params.app ? loadAppHeader(requested.params.app) : null,
      // The count in the sidebar is not worth failing the view for.
      session.signedIn ? get("problems").then(updateProblems, () => {}) : null,
      checkSuspension(),
      stylesLoaded(),
    ]);
    Object.assign(target, { data, app, loadedAt: now(), error: null });
  } catch (error) {
    target.error = error;
    if (!(error instanceof ApiError)) reportError(error);
  }
  if (target === screen) {
    if (entry === SIGN_IN && !target.error) poller?.stop();
    routerEvents.dispatchEvent(new Event("redraw"));
  }
  return nextDelay(target);
}

/** @param {Screen} target */
function nextDelay({ error, view }) {
  if (error instanceof ApiError && error.status === 429) {
    return Math.max(RATE_LIMITED_INTERVAL_MS, 1000 * error.retryAfter);
  }
  if (error instanceof ApiError && error.status === 0) return RETRY_INTERVAL_MS;
  return view?.interval ?? POLL_INTERVAL_MS;
}

/** @param {string[]} segments */
function findRoute(segments) {
  if (!session.signedIn) return { entry: SIGN_IN, params: {} };
  for (const entry of routes()) {
    const params = matchPattern(entry.pattern, segments);
    if (params) return { entry, params };
  }
  return { entry: NOT_FOUND, params: {} };
}

function openView() {
  const { segments, query } = readLocation();
  const { entry, params } = findRoute(segments);
  const app = params.app === route.params.app ? screen.app : null;
  const isFirstView = poller === null;
  Object.assign(route, { params, query });
  /** @type {Screen} */
  const target = { path: location.hash, view: null, data: null, app, loadedAt: 0, error: null };
  screen = target;
  poller?.stop();
  poller = new Poller(() => load(target, entry));
  closeDialog();
  closeMenu();
  draw();
  scrollTo(0, 0);
  if (!isFirstView) document.getElementById("content")?.focus({ preventScroll: true });
  poller.run();
}

async function start() {
  let linkError = "";
  if (location.hash.startsWith(LINK_PREFIX)) {
    const code = location.hash.slice(LINK_PREFIX.length);
    // Keep the code out of the address bar and the browser history.
    history.replaceState(null, "", "#/");
    linkError = await redeemLinkCode(code);
  }
  try {
    await restoreSession();
  } catch (error) {
    screen.error = error;
    draw();
    setTimeout(start, nextDelay(screen));
    return;
  }
  // Without a session, the sign-in page shows the error.
  if (linkError && session.signedIn) toast(linkError, "critical");
  openView();
}

routerEvents.addEventListener("redraw", draw);
routerEvents.addEventListener("refresh", () => poller?.run());
routerEvents.addEventListener("query", () => {
  draw();
  poller?.schedule(TYPING_PAUSE_MS);
});
sessionEvents.addEventListener("change", openView);
addEventListener("hashchange", () => {
  if (location.hash.startsWith(LINK_PREFIX)) start();
  else if (poller) openView();
});
addEventListener("keydown", handleShortcut);
document.addEventListener("visibilitychange", () => document.hidden || poller?.schedule(0));
start();
