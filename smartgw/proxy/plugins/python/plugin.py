"""The `python` plugin, which calls hooks in a file provided by the operator.

The file runs in a separate process (see `interpreter.py`). This module builds the calls and applies
their results.
"""

import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from smartgw.base.errors import Reason
from smartgw.base.header_names import is_managed_request_header, is_managed_response_header
from smartgw.proxy.plugins.headers import HeaderChanges, change_request, change_response
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginOperation,
    PluginRefusal,
    PluginSettings,
)
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed
from smartgw.transport.exchange import Exchange
from smartgw_hosts.http.syntax import LINE_BYTES, is_token, normalize_header_name

FILE: Final = re.compile(r"[A-Za-z0-9_-]{1,64}\.py\Z")
_TARGET: Final = re.compile(rb"/[!-~\x80-\xff]*\Z")
_MAX_TARGET: Final = 8_192
_STATUSES: Final = range(200, 600)


class CallPython(PluginOperation):
    """Calls a hook in a plugin file.

    The result is the JSON object from the process, `{}` if the file does not define the hook, or
    FAILED. `encode` builds the message lazily, because most files define only one hook.
    """

    def __init__(self, file: str, hook: str, encode: Callable[[], bytes]) -> None:
        self.file = file
        self.hook = hook
        self.encode = encode


FAILED: Final = "failed"


def _resolve_secrets(value: object, settings: PluginSettings) -> object:
    if isinstance(value, Mapping):
        return {name: _resolve_secrets(item, settings) for name, item in value.items()}
    if isinstance(value, list):
        return [_resolve_secrets(item, settings) for item in value]
    return settings.resolve_secret(value) if isinstance(value, str) else value


class PythonPlugin(Plugin):
    """Passes requests and responses to a Python file.

    If the plugin fails, the client gets an error unless `on_failure` is `"pass"`.

    Attributes:
        file: the file name in `plugins.dir`.
    """

    guard = True
    rewrites = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self.file = settings.text("file", 100)
        if self.file and not FILE.match(self.file):
            settings.refuse(
                "file", "must be the name of a .py file in plugins.dir, including the extension"
            )
        user_settings = settings.value("settings")
        if user_settings is not None and not isinstance(user_settings, Mapping):
            settings.refuse("settings", "must be an object")
        self._settings = _resolve_secrets(user_settings or {}, settings)
        on_failure = settings.text("on_failure", 10, "refuse")
        if on_failure not in ("refuse", "pass"):
            settings.refuse("on_failure", 'must be "refuse" or "pass"')
        self._fail_open = on_failure == "pass"

    def admits(self) -> Admits:
        return Admits(anonymous_callers="a python plugin decides who gets in", may_respond=True)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        return self._call("before_request", exchange, routed, response=None)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if not isinstance(result, dict):
            return self._failure("failed")
        try:
            if "status" in result:
                return _answer(result)
            if result.get("target") is not None:
                routed.target = _target(result["target"])
            if result.get("changes"):
                changes = _changes(result["changes"], is_managed_request_header)
                change_request(exchange, routed, changes)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            return self._failure(f"returned an invalid result: {error}")
        return None

    def response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginOperation | None:
        if response.reason is Reason.PLUGIN_FAILED or response.status < 200:
            return None
        error = response.reason is not None and response.body is not None
        return self._call("error" if error else "response", exchange, routed, response)

    def resume_response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse, result: object
    ) -> PluginRefusal | None:
        if not isinstance(result, dict):
            # A gateway error keeps its status even if the plugin fails to render its page.
            return None if response.reason is not None else self._failure("failed")
        try:
            if result.get("changes"):
                changes = _changes(result["changes"], is_managed_response_header)
                change_response(routed, response, changes)
            if result.get("body") is not None and response.reason is not None:
                response.body = _bytes(result["body"])
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            if response.reason is None:
                return self._failure(f"returned an invalid result: {error}")
        return None

    def _call(
        self, hook: str, exchange: Exchange, routed: Routed, response: PluginResponse | None
    ) -> PluginOperation:
        return CallPython(self.file, hook, partial(self._encode, hook, exchange, routed, response))

    def _encode(
        self, hook: str, exchange: Exchange, routed: Routed, response: PluginResponse | None
    ) -> bytes:
        request, match = exchange.request, routed.found
        target = request.target if routed.target is None else routed.target
        variables = {} if match is None else match.variables
        address = exchange.downstream.client_address
        call = {
            "hook": hook,
            "method": _text(request.method),
            "target": _text(target),
            "fields": _text(b"\r\n".join(request.lines)),
            "hostname": _text(exchange.hostname),
            "scheme": _text(address.caller_scheme(request)),
            "client": exchange.client,
            "route": None if match is None else match.route.name,
            "variables": {name: _text(value) for name, value in variables.items()},
            "settings": self._settings,
        }
        if response is not None:
            call |= {
                "status": response.status,
                "reason": response.reason,
                "response_fields": _text(b"\r\n".join(response.lines)),
                "body": _text(response.body or b"") if hook == "error" else None,
            }
        return json.dumps(call).encode()

    def _failure(self, problem: str) -> PluginRefusal | None:
        """Return the error for the client, or None if `on_failure` is `"pass"`."""
        return (
            None
            if self._fail_open
            else PluginRefusal(Reason.PLUGIN_FAILED, f"{self.file} {problem}")
        )


def _answer(result: dict[str, Any]) -> PluginAnswer:
    status = result["status"]
    if not isinstance(status, int) or status not in _STATUSES:
        raise ValueError("the status must be an integer from 200 to 599")
    changes = _changes(result["fields"], is_managed_response_header)
    body = _bytes(result["text"])
    lines = changes.apply([b"Content-Type: text/plain; charset=utf-8"] if body else [])
    return PluginAnswer(status, tuple(lines), body)


def _target(text: str) -> bytes:
    target = _bytes(text)
    if len(target) > _MAX_TARGET or not _TARGET.match(target):
        raise ValueError("the target must start with a slash and contain no spaces")
    return target


def _changes(headers: dict[str, str | None], is_reserved: Callable[[bytes], bool]) -> HeaderChanges:
    """Convert a plugin's header edits, in which None removes a header."""
    names, added = [], []
    for name, value in headers.items():
        encoded_name = name.encode(errors="replace")
        if not is_token(encoded_name) or is_reserved(encoded_name):
            raise ValueError(f"{name!a} cannot be changed")
        names.append(normalize_header_name(encoded_name))
        if value is not None:
            line = b"%b: %b" % (encoded_name, _bytes(value).strip(b" \t"))
            if line.translate(None, LINE_BYTES):
                raise ValueError(f"{name!a} has a control character")
            added.append(line)
    return HeaderChanges(frozenset(names), [], added)


def _text(data: bytes) -> str:
    """Decode bytes losslessly, so that invalid UTF-8 survives a round trip."""
    return data.decode(errors="surrogateescape")


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
