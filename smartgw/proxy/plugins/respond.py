"""The plugins `respond` and `error`, which send fixed pages from the rules."""

import html
import re
from codecs import BOM_UTF8
from http import HTTPStatus
from typing import Final

from smartgw.proxy.error_format import is_model_api, prefers_html
from smartgw.proxy.plugins.plugin import Outcome, Plugin, PluginOperation, PluginSettings
from smartgw.proxy.plugins.rewrite import reject_placeholders
from smartgw.routing.rules.networks import Networks
from smartgw.routing.rules.plugin_entry import NOBODY, Admits
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed
from smartgw.transport.exchange import Exchange

MAX_BODY: Final = 65_536
_MAX_REQUEST_IDS: Final = 10
_MAX_WAIT: Final = 30 * 86_400
_BODILESS: Final = (204, 205, 304)
_STATUSES: Final = frozenset(map(str, range(400, 600)))
_JSON: Final = b"Content-Type: application/json"
_REQUEST_ID: Final = re.compile(rb"(?<![${])\{request_id\}")
"""The placeholder, but not the `${request_id}` or `{{request_id}}` of a script in the page."""


class RespondPlugin(Plugin):
    """Sends a fixed response to every client except the listed addresses."""

    guard = True

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        status = settings.number("status", 200, 599, 503)
        body = settings.text("body", MAX_BODY, _phrase(status)).encode()
        reject_placeholders(settings, "body", body)
        if status in _BODILESS:
            body = b""
        lines = [media_type(body)] if body else []
        if wait := settings.number("retry_after", 0, _MAX_WAIT, 0):
            lines.append(b"Retry-After: %d" % wait)
        self.fixed_status = status
        # Without a status, this is a maintenance page, which is meant to be removed again.
        self.is_maintenance = "status" not in settings
        self._is_refusal = not self.is_maintenance and status >= 400
        self._answer = PluginAnswer(status, tuple(lines), body)
        self._exempt_networks = Networks()
        self._exempt_networks.read(settings, "except", allowed=True)

    def admits(self) -> Admits | None:
        if not self._is_refusal:
            return None
        if not (exempt := self._exempt_networks.listed(allowed=True)):
            return NOBODY
        return Admits(
            anonymous_callers="the networks that respond admits need no credential",
            anyone=self._exempt_networks.allows_everyone(),
            allowed=exempt,
        )

    def admits_only_some(self) -> bool:
        # A maintenance page does not count as protection, but it hides the app all the same.
        exempt = self._exempt_networks
        return bool(exempt.listed(allowed=True)) and not exempt.allows_everyone()

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        return None if self._exempt_networks.find(exchange.client) else self._answer


def media_type(body: bytes) -> bytes:
    """Infer the Content-Type line for a body: HTML starts with `<`, JSON with `{`."""
    first = body.removeprefix(BOM_UTF8).lstrip()[:1]
    if first == b"{":
        return _JSON
    return b"Content-Type: text/%b; charset=utf-8" % (b"html" if first == b"<" else b"plain")


def _phrase(status: int) -> str:
    try:
        return f"{HTTPStatus(status).phrase}\n"
    except ValueError:
        return f"{status}\n"


class ErrorPlugin(Plugin):
    """Replaces the body of gateway errors by status, keeping the status and reason.

    A JSON body replaces the JSON errors, and any other body replaces the page for browsers.
    """

    def __init__(self, settings: PluginSettings) -> None:
        super().__init__(settings)
        self._bodies: dict[int, tuple[bytes, list[bytes]]] = {}
        """For each status, the Content-Type line, and the text around the placeholders."""
        for status in settings:
            body = settings.text(status, MAX_BODY).encode()
            parts = _REQUEST_ID.split(body)
            reject_placeholders(settings, status, b"".join(parts))
            if len(parts) > _MAX_REQUEST_IDS + 1:
                settings.refuse(status, f"use {{request_id}} at most {_MAX_REQUEST_IDS} times")
            if status in _STATUSES:
                self._bodies[int(status)] = media_type(body), parts
            else:
                settings.refuse(
                    status, 'is not an error status; use a code from 400 to 599, such as "503"'
                )
        if not list(settings):
            settings.refuse("", 'defines no error pages; add one, such as {"503": "<h1>..."}')

    def response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginOperation | None:
        page = self._bodies.get(response.status)
        # Responses reach a route's plugins first, so the most specific page wins.
        if page is None or response.reason is None or response.has_custom_page:
            return None
        content_type, parts = page
        is_for_browsers = content_type != _JSON
        if is_model_api(exchange) or is_for_browsers != prefers_html(exchange):
            return None
        request_id = html.escape(exchange.request_id.decode()).encode()
        response.body = request_id.join(parts)
        response.has_custom_page = True
        response.lines = [
            content_type if line.startswith(b"Content-Type:") else line for line in response.lines
        ]
        return None
