// The operators' page: signs in, follows the API, and draws the view that the address names.
import { html, nothing, render } from "./lit-html/lit-html.js";
import { rights } from "./actions.js";
import { Refused, SignedOut, isSignedIn, listen, signIn } from "./api.js";
import { clock, hour, lasting, mark } from "./parts.js";
import { readRoute, route, to } from "./route.js";
import { plot } from "./traffic.js";
import { viewed } from "./views.js";

const VIEWS = { now: "Now", apps: "Apps", hosts: "Hosts", clusters: "Clusters", names: "Names", changes: "Changes" };
const SILENT = "The gateway does not answer.";
const KEYS_OFF = "smartgw-keys-off";
const STREAMS = 4; // of all windows: a browser opens six connections only, and needs some for files and changes
const ASIDE = 5000; // until a window that has left its stream to another one has its turn again
const ME = Math.random();
const windows = new BroadcastChannel("smartgw-streams");
const later = new Set(); // the windows that have begun a stream since this one did
const $ = id => document.getElementById(id);

let answers = {}; // of the API, by path
let last = {}; // what the view has shown, while the answers to another question are under way
let failed = ""; // why there are no newer ones
let answeredAt = 0;
let signedOut = "";
let stream = null; // its AbortController
let followed = ""; // the paths of the stream
let waiting = 0;
let known = { present: [], ended: [] }; // problems
let announced = null;

function draw() {
  const links = Object.entries(VIEWS).map(
    ([name, title]) => html`<a href=${to(name)} aria-current=${name === route.view ? "page" : nothing}>
      ${name === "now" && known.present.length ? `${title} (${known.present.length})` : title}</a>`,
  );
  const held = document.activeElement;
  render(signedOut ? nothing : links, $("views"));
  render(signedOut ? invitation() : content(), $("content"));
  // A row that moves to another place loses the focus.
  if (held !== document.activeElement && held.isConnected) held.focus({ preventScroll: true });
  plot();
}

const invitation = () => html`<h2>${signedOut}</h2>
  <p>Run this on the gateway's machine, and open the link that it prints:</p>
  <p><code>smartgw dashboard</code></p>`;

function content() {
  const [title, paths, view, drawsErrors] = viewed();
  document.title = `${known.present.length ? `(${known.present.length}) ` : ""}${title} · Smart Gateway`;
  const place = to(route.view, ...route.ids);
  const found = paths.map(path => answers[path]);
  if (!found.includes(undefined)) last = { place, found };
  if (last.place !== place) return html`<h2>${title}</h2><p>${failed || "Loading."}</p>`;
  const stale = () => `${failed} What follows is of ${hour(answeredAt)}, ${lasting((Date.now() - answeredAt) / 1000)} ago.`;
  const [{ error }] = last.found;
  return html`${failed ? html`<p class="stale">${mark("critical", stale())}</p>` : nothing}
    ${error && !drawsErrors ? html`<h2>${title}</h2><p>${error.message}</p>` : view(...last.found, known)}`;
}

// Tells screen readers of new problems only.
function announce(problems) {
  known = { present: problems.filter(one => !one.resolved_at), ended: problems.filter(one => one.resolved_at) };
  const keys = new Map(known.present.map(one => [`${one.id} ${one.subject.name}`, one]));
  const fresh = [...keys].filter(([key]) => announced !== null && !announced.has(key));
  if (fresh.length) $("news").textContent = fresh.map(([, one]) => `New: ${one.severity}: ${one.message}`).join(" ");
  announced = new Set(keys.keys());
}

function take(event) {
  answers = { ...answers, ...event.answers };
  if (event.answers.problems) announce(event.answers.problems.problems);
  [failed, answeredAt, clock.now, rights.write] = ["", Date.now(), Date.parse(event.time), event.may_write];
  draw();
  makeRoom();
}

// Many visible windows take turns, each until it has had its answers.
function makeRoom() {
  if (!stream || later.size < STREAMS || !answers.problems) return;
  stream.abort();
  const aside = (stream = new AbortController());
  answers = {};
  setTimeout(() => stream === aside && follow(), ASIDE);
}

// Follows what the view shows. A hidden tab has no stream.
async function follow() {
  stream?.abort();
  stream = null;
  if (document.hidden || signedOut) return;
  const own = (stream = new AbortController());
  answers = {};
  later.clear();
  windows.postMessage(ME);
  followed = viewed()[1].join(" ");
  try {
    await listen(`problems ${followed}`, take, own);
  } catch (error) {
    if (stream !== own) return;
    if (error instanceof SignedOut) signedOut = error.message;
    else failed = error instanceof Refused ? error.message : SILENT;
    draw();
  }
  if (stream === own) setTimeout(() => stream === own && follow(), 1000);
}

async function open() {
  readRoute();
  if (route.view.startsWith("code=")) {
    const code = route.view.slice("code=".length);
    // Neither the history nor whoever looks at the screen needs it any more.
    history.replaceState(null, "", "#now");
    readRoute();
    try {
      await signIn(code);
    } catch (error) {
      // A link that was used before signs nobody out.
      if (!isSignedIn()) {
        signedOut = error instanceof SignedOut ? error.message : SILENT;
        return draw();
      }
    }
  }
  [failed, signedOut] = ["", ""];
  // What had the focus may be gone with the view before.
  if ($("content").contains(document.activeElement)) $("content").focus();
  scrollTo(0, 0);
  draw();
  follow();
}

// ---- keys ----

const keysAreOn = () => localStorage.getItem(KEYS_OFF) === null;

function pressed(event) {
  const typing = event.target.matches("input:not([type=checkbox])");
  if (typing || event.ctrlKey || event.metaKey || event.altKey || !keysAreOn()) return;
  const view = Object.keys(VIEWS)[Number(event.key) - 1];
  if (view) location.hash = to(view);
  else if (event.key === "?") $("keys").showModal();
  else if (event.key === "/") $("text").focus();
  else if (event.key === "f" && $("filter")) $("filter").focus();
  else return;
  event.preventDefault();
}

$("content").replaceChildren();
$("on").checked = keysAreOn();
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
addEventListener("keydown", pressed);
addEventListener("hashchange", open);
addEventListener("shown", () => {
  draw();
  clearTimeout(waiting);
  // After what is being typed.
  waiting = setTimeout(() => viewed()[1].join(" ") !== followed && follow(), 250);
});
windows.addEventListener("message", event => {
  later.add(event.data);
  makeRoom();
});
document.addEventListener("visibilitychange", follow);
open();
