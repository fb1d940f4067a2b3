// Dashboard entry point: signs in, subscribes to API updates and renders the view in the URL.
import { html, nothing, render } from "./lit-html/lit-html.js";
import { rights } from "./actions.js";
import { ApiError, SignedOut, isSignedIn, listen, signIn } from "./api.js";
import { clock, formatTime, formatDuration, badge } from "./parts.js";
import { readRoute, route, to } from "./route.js";
import { plot } from "./traffic.js";
import { currentView } from "./views.js";

const VIEWS = { now: "Now", apps: "Apps", hosts: "Hosts", clusters: "Clusters", names: "Names", changes: "Changes" };
const NO_RESPONSE = "The gateway is not responding.";
const KEYS_OFF = "smartgw-keys-off";
const MAX_STREAMS = 4; // across all windows; browsers allow six connections, and files and writes need some too
const YIELD_MS = 5000; // how long a window waits to reconnect after yielding its stream
const WINDOW_ID = Math.random();
const windows = new BroadcastChannel("smartgw-streams");
const newerWindows = new Set(); // windows that opened a stream after this window did
const $ = id => document.getElementById(id);

let answers = {}; // API responses by path
let last = {}; // the last rendered data, shown while a new query is loading
let loadError = ""; // why updates have stopped
let updatedAt = 0;
let signedOut = "";
let stream = null; // the stream's AbortController
let subscribedPaths = ""; // the API paths that the stream covers
let debounceTimer = 0;
let knownProblems = { present: [], ended: [] }; // problems
let announced = null;

function draw() {
  const links = Object.entries(VIEWS).map(
    ([name, title]) => html`<a href=${to(name)} aria-current=${name === route.view ? "page" : nothing}>
      ${name === "now" && knownProblems.present.length ? `${title} (${knownProblems.present.length})` : title}</a>`,
  );
  const focused = document.activeElement;
  render(signedOut ? nothing : links, $("views"));
  render(signedOut ? signInPrompt() : content(), $("content"));
  // A row loses focus when it moves, so restore it.
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
  plot();
}

const signInPrompt = () => html`<h2>${signedOut}</h2>
  <p>Run this command on the gateway's machine and open the link it prints:</p>
  <p><code>smartgw dashboard</code></p>`;

function content() {
  const [title, paths, view, drawsErrors] = currentView();
  document.title = `${knownProblems.present.length ? `(${knownProblems.present.length}) ` : ""}${title} · Smart Gateway`;
  const address = to(route.view, ...route.ids);
  const found = paths.map(path => answers[path]);
  if (!found.includes(undefined)) last = { address, found };
  if (last.address !== address) return html`<h2>${title}</h2><p>${loadError || "Loading."}</p>`;
  const stale = () => `${loadError} Showing data from ${formatTime(updatedAt)}, ${formatDuration((Date.now() - updatedAt) / 1000)} ago.`;
  const [{ error }] = last.found;
  return html`${loadError ? html`<p class="stale">${badge("critical", stale())}</p>` : nothing}
    ${error && !drawsErrors ? html`<h2>${title}</h2><p>${error.message}</p>` : view(...last.found, knownProblems)}`;
}

// Announces only new problems to screen readers.
function announce(problems) {
  knownProblems = { present: problems.filter(problem => !problem.resolved_at), ended: problems.filter(problem => problem.resolved_at) };
  const keys = new Map(knownProblems.present.map(problem => [`${problem.id} ${problem.subject.name}`, problem]));
  const fresh = [...keys].filter(([key]) => announced !== null && !announced.has(key));
  if (fresh.length) $("news").textContent = fresh.map(([, problem]) => `New: ${problem.severity}: ${problem.message}`).join(" ");
  announced = new Set(keys.keys());
}

function handleEvent(event) {
  answers = { ...answers, ...event.answers };
  if (event.answers.problems) announce(event.answers.problems.problems);
  [loadError, updatedAt, clock.now, rights.write] = ["", Date.now(), Date.parse(event.time), event.may_write];
  draw();
  yieldStream();
}

// When too many windows are visible, each gives up its stream once it has received data.
function yieldStream() {
  if (!stream || newerWindows.size < MAX_STREAMS || !answers.problems) return;
  stream.abort();
  const placeholder = (stream = new AbortController());
  answers = {};
  setTimeout(() => stream === placeholder && subscribe(), YIELD_MS);
}

// Subscribes to the data for the current view. Hidden tabs do not keep a stream open.
async function subscribe() {
  stream?.abort();
  stream = null;
  if (document.hidden || signedOut) return;
  const controller = (stream = new AbortController());
  answers = {};
  newerWindows.clear();
  windows.postMessage(WINDOW_ID);
  subscribedPaths = currentView()[1].join(" ");
  try {
    await listen(`problems ${subscribedPaths}`, handleEvent, controller);
  } catch (error) {
    if (stream !== controller) return;
    if (error instanceof SignedOut) signedOut = error.message;
    else loadError = error instanceof ApiError ? error.message : NO_RESPONSE;
    draw();
  }
  if (stream === controller) setTimeout(() => stream === controller && subscribe(), 1000);
}

async function open() {
  readRoute();
  if (route.view.startsWith("code=")) {
    const code = route.view.slice("code=".length);
    // Remove the sign-in code from the address bar and the browser history.
    history.replaceState(null, "", "#now");
    readRoute();
    try {
      await signIn(code);
    } catch (error) {
      // Opening an already used link must not end an existing session.
      if (!isSignedIn()) {
        signedOut = error instanceof SignedOut ? error.message : NO_RESPONSE;
        return draw();
      }
    }
  }
  [loadError, signedOut] = ["", ""];
  // The focused element may disappear with the previous view.
  if ($("content").contains(document.activeElement)) $("content").focus();
  scrollTo(0, 0);
  draw();
  subscribe();
}

// ---- keyboard shortcuts ----

const shortcutsEnabled = () => localStorage.getItem(KEYS_OFF) === null;

function handleKey(event) {
  const typing = event.target.matches("input:not([type=checkbox])");
  if (typing || event.ctrlKey || event.metaKey || event.altKey || !shortcutsEnabled()) return;
  const view = Object.keys(VIEWS)[Number(event.key) - 1];
  if (view) location.hash = to(view);
  else if (event.key === "?") $("keys").showModal();
  else if (event.key === "/") $("text").focus();
  else if (event.key === "f" && $("filter")) $("filter").focus();
  else return;
  event.preventDefault();
}

$("content").replaceChildren();
$("on").checked = shortcutsEnabled();
$("on").addEventListener("change", event =>
  event.target.checked ? localStorage.removeItem(KEYS_OFF) : localStorage.setItem(KEYS_OFF, "1"));
$("help").addEventListener("click", () => $("keys").showModal());
$("search").addEventListener("submit", event => {
  event.preventDefault();
  const text = $("text").value.trim();
  if (text) location.hash = to("find", text);
});
$("skip").addEventListener("click", event => {
  event.preventDefault();
  $("content").focus();
});
addEventListener("keydown", handleKey);
addEventListener("hashchange", open);
addEventListener("shown", () => {
  draw();
  clearTimeout(debounceTimer);
  // Wait for a pause in typing.
  debounceTimer = setTimeout(() => currentView()[1].join(" ") !== subscribedPaths && subscribe(), 250);
});
windows.addEventListener("message", event => {
  newerWindows.add(event.data);
  yieldStream();
});
document.addEventListener("visibilitychange", subscribe);
open();
