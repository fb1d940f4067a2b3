"""The service worker that a browser gets instead of an app's while it has no cookie for the app.

An app's worker can answer every navigation from its cache, including the callback of a sign-in.
However, browsers check its script for updates after each navigation. This replacement handles no
requests, and leaves the app's caches, storage and registration alone. The next check after the
sign-in restores the app's worker.
"""

from typing import Final

from smartgw.features.sign_in.data.tickets import CALLBACK_PATH, OPEN_PATH
from smartgw.routing.rules.routed import PluginAnswer

_LINES: Final = (
    b"Content-Type: text/javascript",
    # The app may have registered its worker for more than the script's directory.
    b"Service-Worker-Allowed: /",
)
# A push message also causes a check. Failing to install then keeps the app's worker in place.
_TAKE_OVER: Final = """addEventListener("install", (event) => event.waitUntil(takeOver()));
async function takeOver() {
  const tabs = await clients.matchAll({ type: "window", includeUncontrolled: true });
  if (!tabs.some((tab) => tab.visibilityState === "visible")) throw new Error("Nobody is here.");
  skipWaiting();
}
"""
# A sign-in is stuck if the app's worker has answered the callback from its cache. Any other tab may
# hold unsaved work. A tab that navigated straight to its own URL would only scroll, if that has a
# fragment.
_FINISH_SIGN_IN: Final = f"""addEventListener("activate", (event) => event.waitUntil(finish()));
async function finish() {{
  for (const tab of await clients.matchAll({{ type: "window" }})) {{
    const {{ pathname, search, hash }} = new URL(tab.url);
    if (tab.visibilityState !== "visible" || pathname !== "{CALLBACK_PATH}") continue;
    tab.navigate("{OPEN_PATH}?" + pathname + search + hash).catch(() => {{}});
  }}
}}
"""

REPLACEMENT_WORKER: Final = PluginAnswer(
    200,
    _LINES,
    (_TAKE_OVER + _FINISH_SIGN_IN).encode(),
    "the visitor is not signed in, so sign_in replaced the app's service worker",
)
