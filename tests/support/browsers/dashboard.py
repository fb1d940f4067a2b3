"""Operates the dashboard in Chromium as a user does: by visible text and field labels.

    async with open_dashboard(chromium, gateway, route="apps") as dashboard:
        await dashboard.click("Add app")
        await dashboard.fill("App ID", "shop")
        await dashboard.click("Create app")
        await dashboard.wait_text("Waiting for a host")

Every action waits for its element. While a dialog is open, only the dialog can be operated.
"""

import base64
import contextlib
import functools
import json
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.browsers.browser import Chromium, Page
from tests.support.gateways.gateway import Gateway
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.processes.third_party import npm_install

AXE_VERSION = "4.14.1"
DESKTOP_WIDTH = 1440
PHONE_WIDTH = 390
THEMES = ("light", "dark")
TOKEN_KEY = "smartgw-token"
"""The key under which the dashboard keeps its token in `sessionStorage`."""

_PAGE_SCRIPT = Path(__file__).with_suffix(".js")
_SERIOUS_VIOLATIONS = """
axe.run({ resultTypes: ["violations"] }).then(({ violations }) => violations
  .filter(({ impact }) => impact === "serious" || impact === "critical")
  .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`)))
"""
_FINISH_TRANSITIONS = """
for (const item of document.getAnimations()) {
  if (item instanceof CSSTransition) item.finish();
}
"""


@dataclass(frozen=True, slots=True)
class RecordedResponse:
    """A response that the dashboard received."""

    method: str
    url: str
    status: int
    body: str


class Dashboard:
    """The dashboard in a browser tab.

    Attributes:
        page: The tab, for scripts and key presses.
    """

    def __init__(self, page: Page) -> None:
        self.page = page
        self._responses: list[RecordedResponse] = []
        self._exceptions: list[str] = []
        page.on_event = self._record

    async def go(self, route: str) -> None:
        """Open a route such as "apps/shop/rules", and wait until its view has loaded."""
        fragment = "#/" + route.removeprefix("#").removeprefix("/")
        await self.page.evaluate(f"location.hash = {json.dumps(fragment)}")
        await self.settle()

    async def settle(self) -> None:
        """Wait until the view is drawn and no request is pending."""
        await self.page.wait_for("testing.isSettled()")

    async def click(self, name: str, *, within: str = "") -> None:
        """Click the button or link with exactly this text or `aria-label`.

        Args:
            name: The text of the element.
            within: Text that identifies the table row, list item or card around the element.
        """
        await self.page.wait_for(_call("click", name, within))

    async def can_click(self, name: str, *, within: str = "") -> bool:
        """Return whether such a button or link is visible now."""
        return bool(await self.page.evaluate(f"!!{_call('findClickable', name, within)}"))

    async def fill(self, label: str, value: str | bool) -> None:
        """Set the text field, select (by option value or text) or checkbox with this label."""
        await self.page.wait_for(_call("fill", label, value))

    async def value(self, label: str) -> str:
        """Return the value of the field with this label."""
        control = _call("findControl", label)
        await self.page.wait_for(f"!!{control}")
        return str(await self.page.evaluate(f"{control}.value"))

    async def text(self, selector: str = "body") -> str:
        """Return the visible text of the first element that matches, or "" if none does."""
        return str(await self.page.evaluate(_text_of(selector)))

    async def wait_text(
        self, text: str, selector: str = "body", *, timeout: float = WAIT_TIMEOUT
    ) -> None:
        """Wait until the text is visible."""
        await self.page.wait_for(f"{_text_of(selector)}.includes({json.dumps(text)})", timeout)

    async def wait_no_text(self, text: str, selector: str = "body") -> None:
        """Wait until the text is no longer visible."""
        await self.page.wait_for(f"!{_text_of(selector)}.includes({json.dumps(text)})")

    async def wait_dialog_closed(self) -> None:
        """Wait until no dialog is open, which means that its action has succeeded."""
        await self.page.wait_for("!document.querySelector('dialog[open]')")

    async def responses(self) -> list[RecordedResponse]:
        """Return every response to `fetch` since the tab was opened, including before reloads."""
        await self.page.evaluate("0")  # The reply arrives after all pending events.
        return list(self._responses)

    async def assert_never_received(self, *names: str) -> None:
        """Check that no response contained any of these names, such as another tenant's."""
        responses = await self.responses()
        assert responses, "the dashboard has not received any response"
        for response in responses:
            leaked = [name for name in names if name in response.body]
            assert not leaked, f"{response.method} {response.url} reveals {leaked}: {response.body}"

    async def errors(self) -> list[str]:
        """Return uncaught exceptions and logged errors, except for error responses of the API."""
        logged = await self.page.errors()
        unexpected = [text for text in logged if "the server responded with a status" not in text]
        return [*self._exceptions, *unexpected]

    async def assert_accessible(self) -> None:
        """Check that axe-core finds no serious violation, and that the page fits its window."""
        if not await self.page.evaluate("'axe' in globalThis"):
            await self.page.evaluate(f"{axe_source()}; 0")
        await self.page.evaluate(_FINISH_TRANSITIONS)
        violations = await self.page.evaluate(_SERIOUS_VIOLATIONS)
        assert violations == [], "\n".join(violations)
        root = "document.documentElement"
        overflow = await self.page.evaluate(f"{root}.scrollWidth - {root}.clientWidth")
        assert overflow <= 0, f"the page is {overflow} pixels wider than the window"

    async def emulate(self, width: int = DESKTOP_WIDTH, theme: str = "light") -> None:
        """Set the width of the window and the preferred color scheme."""
        await self._resize(width, height=900)
        features = [{"name": "prefers-color-scheme", "value": theme}]
        await self.page.command("Emulation.setEmulatedMedia", features=features)
        await self._wait_for_paint()

    async def screenshot(
        self,
        path: Path | str,
        width: int = DESKTOP_WIDTH,
        theme: str = "light",
        *,
        height: int | None = None,
    ) -> None:
        """Save a PNG or WebP file of the whole page, or of a window with this height."""
        path = Path(path)
        await self.emulate(width, theme)
        # A taller window, unlike a capture beyond the viewport, also stretches the sidebar.
        page_height = await self.page.evaluate("document.documentElement.scrollHeight")
        await self._resize(width, height=height or page_height)
        await self._wait_for_paint()
        image = await self.page.command("Page.captureScreenshot", format=path.suffix[1:])
        _save(path, base64.b64decode(image["data"]))

    async def _resize(self, width: int, height: int) -> None:
        await self.page.command(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )

    async def _wait_for_paint(self) -> None:
        await self.page.evaluate(
            "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
        )
        await self.page.evaluate(_FINISH_TRANSITIONS)

    def _record(self, event: str, parameters: dict[str, Any]) -> None:
        if event == "Runtime.bindingCalled":
            self._responses.append(RecordedResponse(**json.loads(parameters["payload"])))
        elif event == "Runtime.exceptionThrown":
            details = parameters["exceptionDetails"]
            self._exceptions.append(details.get("exception", {}).get("description", str(details)))
        elif event == "Runtime.consoleAPICalled" and parameters["type"] == "error":
            parts = (part.get("description", part.get("value")) for part in parameters["args"])
            self._exceptions.append(" ".join(map(str, parts)))


@contextlib.asynccontextmanager
async def open_url(
    chromium: Chromium, url: str, token: str = "", *, settle: bool = True, check_errors: bool = True
) -> AsyncIterator[Dashboard]:
    """Open the dashboard at a URL, signed out unless there is a token.

    A script error or a violation of the content security policy fails the test on exit.
    Pass `settle=False` for a page other than the dashboard, and `check_errors=False` for
    third-party pages that log errors.
    """
    async with chromium.page("about:blank") as page:
        dashboard = Dashboard(page)
        await page.command("Page.enable")
        await page.command("Runtime.enable")
        await page.command("Runtime.addBinding", name="recordResponse")
        await page.command("Emulation.setFocusEmulationEnabled", enabled=True)
        await page.command("Emulation.setScrollbarsHidden", hidden=True)
        await dashboard.emulate()
        add_script = "Page.addScriptToEvaluateOnNewDocument"
        await page.command(add_script, source=_page_script())
        store_token = f"sessionStorage.setItem({json.dumps(TOKEN_KEY)}, {json.dumps(token)})"
        sign_in = await page.command(add_script, source=store_token if token else "")
        await page.command("Page.navigate", url=url)
        if settle:
            await dashboard.settle()
        # Otherwise a reload would undo signing out.
        await page.command("Page.removeScriptToEvaluateOnNewDocument", **sign_in)
        yield dashboard
        errors = await dashboard.errors() if check_errors else []
        # Tests stop gateways on purpose.
        errors = [text for text in errors if "net::ERR_" not in text]
        assert errors == [], "\n".join(errors)


@contextlib.asynccontextmanager
async def open_dashboard(
    chromium: Chromium,
    gateway: Gateway,
    token: str | None = None,
    *,
    route: str = "",
    write: bool = True,
) -> AsyncIterator[Dashboard]:
    """Open the dashboard on the internal listener, signed in.

    Args:
        chromium: The browser.
        gateway: The gateway that serves the dashboard.
        token: An API token. Without a token, the operator signs in with a one-time link.
        route: The first view, such as "apps/shop".
        write: Whether the operator's link allows changes.
    """
    url = f"http://127.0.0.1:{gateway.internal_port}/"
    if token is None:
        status, body = gateway.internal(f"/dashboard/{'write' if write else 'code'}", "POST")
        assert status in (200, 201), body
        url += f"#code={json.loads(body)['code']}"
    async with open_url(chromium, url, token or "") as dashboard:
        if route:
            await dashboard.go(route)
        yield dashboard


@functools.cache
def axe_source() -> str:
    """Download axe-core with npm and return its source."""
    with tempfile.TemporaryDirectory() as folder:
        npm_install(Path(folder), f"axe-core@{AXE_VERSION}")
        return Path(folder, "node_modules/axe-core/axe.min.js").read_text()


@functools.cache
def _page_script() -> str:
    return _PAGE_SCRIPT.read_text()


def _call(function: str, *arguments: object) -> str:
    return f"testing.{function}(...{json.dumps(arguments)})"


def _text_of(selector: str) -> str:
    return f"(document.querySelector({json.dumps(selector)})?.innerText ?? '')"


def _save(path: Path, image: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(image)


async def sign_in_at_provider(dashboard: Dashboard, login: str) -> None:
    """Complete the sign-in and consent forms of a `NodeProvider`."""
    await dashboard.page.wait_for("!!document.querySelector('[name=password]')")
    await dashboard.page.evaluate(
        f"document.querySelector('[name=login]').value = {json.dumps(login)};"
        "document.querySelector('[name=password]').value = 'any'"
    )
    await dashboard.click("Sign-in")
    await dashboard.click("Continue")
