"""Runs one Python plugin: `python -IBu interpreter.py FILE SECONDS BYTES`.

Each call is a JSON line on stdin, and each result is a JSON line on stdout. This module imports
nothing from the gateway, so it starts quickly and can run standalone.
"""

import ctypes
import json
import os
import resource
import signal
import sys
import traceback
from collections.abc import Iterator
from types import FrameType, ModuleType
from typing import Any

HOOKS = ("before_request", "response", "error")
_PR_SET_PDEATHSIG = 1


class TookTooLongError(BaseException):
    """A call timed out. Derives from BaseException so that plugins do not swallow it."""


class Headers:
    """Case-insensitive HTTP headers. Repeated values are joined with `, `."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._values: dict[str, list[str]] | None = None
        self.changes: dict[str, str | None] = {}

    def all(self, name: str) -> list[str]:
        """Return each value of a header separately, as Set-Cookie requires."""
        return self._read().get(name.lower(), [])

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return a header's value, or `default` if it is missing."""
        values = self.all(name)
        return ", ".join(values) if values else default

    def __getitem__(self, name: str) -> str:
        return ", ".join(self._read()[name.lower()])

    def __setitem__(self, name: str, value: str) -> None:
        self.changes[name.lower()] = str(value)
        if self._values is not None:
            self._values[name.lower()] = [str(value)]

    def __delitem__(self, name: str) -> None:
        self._read().pop(name.lower(), None)
        self.changes[name.lower()] = None

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._read()

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def _read(self) -> dict[str, list[str]]:
        if self._values is None:
            self._values = {}
            for line in self._text.split("\r\n"):
                name, _, value = line.partition(":")
                self._values.setdefault(name.lower(), []).append(value.strip(" \t"))
            self._values |= {name: [new] for name, new in self.changes.items() if new is not None}
        return self._values


class PluginReply:
    """A response sent instead of the app's. Create one with `Request.answer`."""

    def __init__(self, status: int, body: str, headers: dict[str, str]) -> None:
        self.status = status
        self.body = body
        self.headers = headers


class Request:
    """An incoming request.

    Attributes:
        method, target: as received. The target is the path and query; assign it to rewrite.
        headers: the request headers. Changes are sent to the app.
        hostname, scheme, client: the hostname, `http` or `https`, and the client's address.
        route: the matched route's name, or None.
        variables: the route's path variables.
        settings: the plugin's `settings` object from the rules.
    """

    def __init__(self, call: dict[str, Any]) -> None:
        self.method: str = call["method"]
        self.target: str = call["target"]
        self.headers = Headers(call["fields"])
        self.hostname: str = call["hostname"]
        self.scheme: str = call["scheme"]
        self.client: str = call["client"]
        self.route: str | None = call["route"]
        self.variables: dict[str, str] = call["variables"]
        self.settings: dict[str, Any] = call["settings"]

    @property
    def path(self) -> str:
        """The target without its query."""
        return self.target.partition("?")[0]

    def answer(
        self, status: int = 200, body: str = "", headers: dict[str, str] | None = None
    ) -> PluginReply:
        """Create a response. Return it from `before_request` to skip the app."""
        return PluginReply(status, body, headers or {})


class Response:
    """A response that is about to be sent to the client.

    Attributes:
        status: the status code, which cannot be changed.
        headers: the response headers. Changes are sent to the client.
        reason: the error reason for gateway errors, otherwise None.
        body: the body of a gateway error, which can be replaced. None for other responses.
    """

    def __init__(self, call: dict[str, Any]) -> None:
        self.status: int = call["status"]
        self.headers = Headers(call["response_fields"])
        self.reason: str | None = call["reason"]
        self.body: str | None = call["body"]


def answer_of(plugin: ModuleType, call: dict[str, Any]) -> dict[str, Any]:
    """Run a plugin hook and return its changes or its response."""
    request = Request(call)
    name = call["hook"]
    if not hasattr(plugin, name):
        return {}
    if name != "before_request":
        response = Response(call)
        getattr(plugin, name)(request, response)
        body = response.body if response.body != call["body"] else None
        return {"changes": response.headers.changes, "body": body}
    result = plugin.before_request(request)
    if result is None:
        target = request.target if request.target != call["target"] else None
        return {"changes": request.headers.changes, "target": target}
    if not isinstance(result, PluginReply):
        raise TypeError("before_request must return None or request.answer(...)")
    return {"status": result.status, "fields": result.headers, "text": result.body}


def load(path: str) -> ModuleType:
    """Execute a plugin file, which may import other modules from its directory.

    The file is not imported, because an import could pick up stale bytecode.
    """
    sys.path.insert(0, os.path.dirname(path))
    plugin = ModuleType("plugin")
    with open(path, "rb") as file:
        exec(compile(file.read(), path, "exec"), vars(plugin))
    return plugin


def report(error: BaseException) -> None:
    """Print a traceback in one write, so that the gateway's log lines cannot end up inside it."""
    try:
        sys.stderr.write("".join(traceback.format_exception(error)))
    except MemoryError:
        sys.__excepthook__(type(error), error, error.__traceback__)  # needs no memory


def main(path: str, seconds: float, memory: int) -> None:
    """Serve calls until the gateway closes stdin or a call fails fatally."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    # Ignore shutdown signals, because a draining gateway still needs its plugins.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_DATA, (memory, memory))
    sys.excepthook = lambda _, error, __: report(error)
    results = os.dup(1)
    os.dup2(2, 1)  # keep the plugin's prints out of the result stream

    def on_timeout(number: int, frame: FrameType | None) -> None:
        raise TookTooLongError(f"it took more than {seconds} s")

    signal.signal(signal.SIGALRM, on_timeout)

    def write_result(result: str) -> None:
        data = result.encode() + b"\n"
        while data:
            data = data[os.write(results, data) :]

    try:
        plugin = load(path)
    except Exception as error:
        report(error)
        sys.exit(1)
    write_result(json.dumps([name for name in HOOKS if callable(getattr(plugin, name, None))]))
    buffer = b""
    while data := os.read(0, 1 << 18):
        *lines, buffer = (buffer + data).split(b"\n")
        for line in lines:
            call = json.loads(line.decode())
            try:
                signal.setitimer(signal.ITIMER_REAL, seconds)
                result = json.dumps(answer_of(plugin, call))
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Exception as error:
                signal.setitimer(signal.ITIMER_REAL, 0)
                result = json.dumps({"failed": type(error).__name__})
                report(error)
                if isinstance(error, MemoryError):
                    write_result(result)
                    return
            write_result(result)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]))
