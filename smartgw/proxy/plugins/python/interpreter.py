"""Runs one plugin in Python: `python -IBu interpreter.py FILE SECONDS BYTES`.

It reads a JSON line for each call and writes one with the result. It imports nothing of the
gateway, so it starts fast and can be run by itself.
"""

import ctypes
import json
import os
import resource
import signal
import sys
from collections.abc import Iterator
from types import FrameType, ModuleType
from typing import Any

HOOKS = ("before_request", "response", "error")
_PR_SET_PDEATHSIG = 1


class TookTooLongError(BaseException):
    """A call has run for too long. No `except Exception` catches it."""


class Headers:
    """The header fields of a message, in any case. Several values of a name are joined by `, `."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._values: dict[str, list[str]] | None = None
        self.changes: dict[str, str | None] = {}

    def all(self, name: str) -> list[str]:
        """Return the values of a field one by one, as Set-Cookie needs it."""
        return self._read().get(name.lower(), [])

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return the value of a field, or the default if it is missing."""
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
    """A response in place of the app's. Make it with `Request.answer`."""

    def __init__(self, status: int, body: str, headers: dict[str, str]) -> None:
        self.status = status
        self.body = body
        self.headers = headers


class Request:
    """A request.

    Attributes:
        method, target: as received; the target is path and query. A new target goes to the app.
        headers: the header fields. Changes go to the app.
        hostname, scheme, client: the hostname, `http` or `https`, and the client's address.
        route: the name of the route, None without one.
        variables: the variables in its path.
        settings: what the rules say under `settings`.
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
        """Return a response. Return it from `before_request`, and the app gets no request."""
        return PluginReply(status, body, headers or {})


class Response:
    """A response on its way to the client.

    Attributes:
        status: the status, which stays.
        headers: the header fields. Changes go to the client.
        reason: why the gateway made this error, None for other responses.
        body: the body of the gateway's error. A new text replaces it. None for other responses.
    """

    def __init__(self, call: dict[str, Any]) -> None:
        self.status: int = call["status"]
        self.headers = Headers(call["response_fields"])
        self.reason: str | None = call["reason"]
        self.body: str | None = call["body"]


def answer_of(plugin: ModuleType, call: dict[str, Any]) -> dict[str, Any]:
    """Call a function of the plugin. Return what it has changed or answered."""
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
    """Run the file of a plugin. It may import others of its folder.

    An import of the file itself could find the bytecode of its former content.
    """
    sys.path.insert(0, os.path.dirname(path))
    plugin = ModuleType("plugin")
    with open(path, "rb") as file:
        exec(compile(file.read(), path, "exec"), vars(plugin))
    return plugin


def main(path: str, seconds: float, memory: int) -> None:
    """Serve calls until the gateway closes stdin, or until a call has failed beyond repair."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    # A gateway that drains still needs its plugins.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_DATA, (memory, memory))
    results = os.dup(1)
    os.dup2(2, 1)  # what the plugin prints is no result

    def late(number: int, frame: FrameType | None) -> None:
        raise TookTooLongError(f"it took more than {seconds} s")

    signal.signal(signal.SIGALRM, late)

    def tell(result: str) -> None:
        data = result.encode() + b"\n"
        while data:
            data = data[os.write(results, data) :]

    plugin = load(path)
    tell(json.dumps([name for name in HOOKS if callable(getattr(plugin, name, None))]))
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
                sys.excepthook(type(error), error, error.__traceback__)
                result = json.dumps({"failed": type(error).__name__})
                if isinstance(error, MemoryError):
                    tell(result)
                    return
            tell(result)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]))
