"""Drives headless Chromium and Firefox over WebSocket.

Only aiohttp and the browser are required. Set `SMARTGW_CHROMIUM` or `SMARTGW_FIREFOX` to use a
binary that is not in PATH.
"""

import abc
import asyncio
import contextlib
import itertools
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

from aiohttp import ClientError, ClientSession, ClientWebSocketResponse

from tests.support.processes.servers import WAIT_TIMEOUT, Server, find_binary

FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-background-timer-throttling",
    "--disable-renderer-backgrounding",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--remote-debugging-port=0",
)


class Browser(Server):
    """Base class for browsers."""

    def kill(self) -> None:
        """Kill the browser's entire process group."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        super().kill()

    @abc.abstractmethod
    def page(self, url: str) -> contextlib.AbstractAsyncContextManager[Page]:
        """Open a page."""


class Chromium(Browser):
    """Chromium with an empty profile. Raises FileNotFoundError if it is not installed."""

    def __init__(self, *flags: str) -> None:
        super().__init__()
        self.flags = flags
        self.binary = find_binary("chromium", "SMARTGW_CHROMIUM")

    def command(self) -> list[str]:
        flags = (*FLAGS, *self.flags)
        return [self.binary, *flags, f"--user-data-dir={self.folder / 'profile'}", "about:blank"]

    def ready(self) -> bool:
        # The file is created shortly before it is written.
        with contextlib.suppress(FileNotFoundError, ValueError, IndexError):
            lines = (self.folder / "profile" / "DevToolsActivePort").read_text().splitlines()
            self.port = int(lines[0])
            return len(lines) > 1
        return False

    @contextlib.asynccontextmanager
    async def page(self, url: str) -> AsyncIterator[Page]:
        """Open a page in a new tab."""
        async with ClientSession() as session:
            tabs = f"http://127.0.0.1:{self.port}/json"
            async with session.put(f"{tabs}/new?{url}") as response:
                tab = await response.json()
            async with session.ws_connect(tab["webSocketDebuggerUrl"], max_msg_size=0) as websocket:
                try:
                    yield Page(websocket)
                finally:
                    # An open tab would keep polling during later tests.
                    with contextlib.suppress(ClientError):
                        await session.get(f"{tabs}/close/{tab['id']}")


KEYS = {"Enter": (13, "\r"), "Tab": (9, ""), "Escape": (27, "")}
"""The virtual key code and text of each special key."""


class Page:
    """A browser tab. Expressions are evaluated in the page.

    Attributes:
        on_event: Receives the name and parameters of each event that arrives during a command.
    """

    def __init__(self, websocket: ClientWebSocketResponse) -> None:
        self._websocket = websocket
        self._command_ids = itertools.count(1)
        self._entries: list[dict[str, Any]] = []
        self.on_event: Callable[[str, dict[str, Any]], None] = lambda name, parameters: None

    async def errors(self) -> list[str]:
        """Return the errors logged so far, such as policy violations and failed requests."""
        await self.command("Log.enable")
        await self.evaluate("0")  # The reply arrives after all pending log entries.
        return [entry["text"] for entry in self._entries if entry["level"] == "error"]

    async def command(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send a DevTools command and return its result. Raises RuntimeError on failure."""
        command_id = next(self._command_ids)
        await self._websocket.send_json({"id": command_id, "method": method, "params": parameters})
        while True:
            message = await self._websocket.receive_json(timeout=WAIT_TIMEOUT)
            if message.get("method") == "Log.entryAdded":
                self._entries.append(message["params"]["entry"])
            elif "method" in message:
                self.on_event(message["method"], message["params"])
            if message.get("id") != command_id:
                continue  # an event
            if "error" in message:
                raise RuntimeError(f"{method}: {message['error']}")
            result: dict[str, Any] = message["result"]
            return result

    async def press(self, *keys: str) -> None:
        """Press keys in order (Chromium only). Each is a character or a name from `KEYS`."""
        for key in keys:
            code, text = KEYS.get(key, (0, key))
            key_event = {"key": key, "windowsVirtualKeyCode": code}
            await self.command("Input.dispatchKeyEvent", type="keyDown", text=text, **key_event)
            await self.command("Input.dispatchKeyEvent", type="keyUp", **key_event)

    async def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression. Raises RuntimeError if it throws."""
        result = await self.command(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        if "exceptionDetails" in result:
            raise RuntimeError(f"{expression}: {result['exceptionDetails']}")
        return result["result"].get("value")

    async def wait_for(self, expression: str, timeout: float = WAIT_TIMEOUT) -> Any:
        """Wait for an expression to be truthy and return it. Raises TimeoutError otherwise."""
        deadline = time.monotonic() + timeout
        while True:
            with contextlib.suppress(RuntimeError):
                if value := await self.evaluate(expression):
                    return value
            if time.monotonic() > deadline:
                text = await self.evaluate("document.documentElement.innerText")
                raise TimeoutError(f"timed out waiting for: {expression}\n{text}")
            await asyncio.sleep(0.05)


PREFERENCES = {
    "app.update.auto": False,
    "browser.shell.checkDefaultBrowser": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
}
"""Firefox preferences that prevent requests to anything but the test servers."""


class Firefox(Browser):
    """Headless Firefox, driven by WebDriver BiDi. It accepts any certificate.

    Raises FileNotFoundError if Firefox is not installed.
    """

    def __init__(self) -> None:
        super().__init__()
        self.binary = find_binary("firefox", "SMARTGW_FIREFOX")
        self.profile = self.folder / "profile"
        self.profile.mkdir()
        lines = (
            f"user_pref({json.dumps(name)}, {json.dumps(value)});\n"
            for name, value in PREFERENCES.items()
        )
        (self.profile / "user.js").write_text("".join(lines))

    def command(self) -> list[str]:
        profile_flags = ("--profile", str(self.profile), "--remote-debugging-port", "0")
        return [self.binary, "--headless", "--no-remote", *profile_flags]

    def ready(self) -> bool:
        with contextlib.suppress(FileNotFoundError, ValueError):
            server_info = json.loads((self.profile / "WebDriverBiDiServer.json").read_text())
            self.port = int(server_info["ws_port"])
            return True
        return False

    @contextlib.asynccontextmanager
    async def page(self, url: str) -> AsyncIterator[Page]:
        profile_flags = f"ws://127.0.0.1:{self.port}/session"
        async with (
            ClientSession() as session,
            session.ws_connect(profile_flags, max_msg_size=0) as websocket,
        ):
            page = FirefoxPage(websocket)
            capabilities = {"alwaysMatch": {"acceptInsecureCerts": True}}
            await page.command("session.new", capabilities=capabilities)
            tree = await page.command("browsingContext.getTree")
            page.tab = tree["contexts"][0]["context"]
            await page.command("browsingContext.navigate", context=page.tab, url=url, wait="none")
            yield page


class FirefoxPage(Page):
    """A Firefox tab.

    Attributes:
        tab: The browsing context ID.
    """

    tab: str

    async def evaluate(self, expression: str) -> Any:
        evaluation = await self.command(
            "script.evaluate",
            expression=expression,
            target={"context": self.tab},
            awaitPromise=True,
        )
        if evaluation["type"] != "success":
            raise RuntimeError(f"{expression}: {evaluation['exceptionDetails']}")
        return evaluation["result"].get("value")
