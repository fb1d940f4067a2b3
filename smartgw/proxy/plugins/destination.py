"""Runs a guard of a request's destination as if the client had sent the request there.

`proxy/destination_guards.py` decides which guards those are.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.proxy.method_overrides import FormScanner
from smartgw.proxy.plugins.plugin import Decide, Outcome, Plugin, PluginRefusal
from smartgw.proxy.plugins.python.plugin import CallPython
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.protection import PageGuard
from smartgw.routing.rules.routed import Routed
from smartgw.routing.rules.table import FoundRoute
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport.exchange import Exchange

_NO_SESSION: Final = PluginRefusal(
    Reason.NOT_ALLOWED,
    "this route leads to an app with its own sign-in; add the same policy or sign_in to the route",
)


class Clearance:
    """What a request has done to reach its destination, in `Routed.clearance`.

    Attributes:
        passed: the app ID and the text of each destination guard whose I/O has admitted it.
        form: reads the body for method overrides, or None.
        admitted: the destination, configuration and caller that `refusal` last accepted.
        one_spelling: the apps that were last seen without a host that removes `/v1`.
        has_used_link: whether a link has admitted the request, which opens only its own app.
    """

    def __init__(self) -> None:
        self.passed: set[tuple[str, str]] = set()
        self.form: FormScanner | None = None
        self.admitted: tuple[object, ...] = ()
        self.one_spelling: set[str] = set()
        self.has_used_link = False


def clearance_of(routed: Routed) -> Clearance:
    if routed.clearance is None:
        routed.clearance = Clearance()
    return cast("Clearance", routed.clearance)


class Visit:
    """A request as its destination sees it.

    Attributes:
        app: the app whose guards apply, which is the client's own app for a detour within it.
        target: the target that the destination receives.
    """

    def __init__(self, app: VirtualHost, hostname: bytes, target: bytes) -> None:
        self.app = app
        self.hostname = hostname
        self.target = target

    @contextmanager
    def applied(self, exchange: Exchange, found: FoundRoute | None) -> Iterator[None]:
        """Address the request to the destination during a block. Changes to its headers stay."""
        routed = cast("Routed", exchange.routed)
        request = exchange.request
        vhost, hostname, forwarding = exchange.vhost, exchange.hostname, exchange.forwarding
        own_route, own_target = routed.found, routed.target
        routed.received = routed.received or request
        authority = request.authority
        if self.hostname != exchange.hostname:
            # A login service decides by the hostname, and may know only the destination's.
            authority = self.hostname
            exchange.forwarding = _forwarded_to(authority, exchange.forwarding)
        exchange.request = request.copy(request.method, self.target, authority, request.lines)
        exchange.vhost = self.app
        exchange.hostname = self.hostname
        routed.found = found
        routed.target = None
        try:
            yield
        finally:
            lines = exchange.request.lines
            if lines is not request.lines:
                request = request.copy(request.method, request.target, request.authority, lines)
            exchange.request = request
            exchange.vhost = vhost
            exchange.hostname = hostname
            exchange.forwarding = forwarding
            routed.found = own_route
            routed.target = own_target


class DestinationGuard(Plugin):
    """Runs a guard of the destination after the request's own plugins."""

    guard = True
    handles_responses = False

    def __init__(self, guard: PageGuard, visit: Visit) -> None:
        self.plugin = cast("Plugin", guard.plugin)
        PluginEntry.__init__(self, self.plugin.name, self.plugin.text)
        self.depends_on = self.plugin.depends_on
        self.is_selective = self.plugin.is_selective
        self.needs_credential = self.plugin.needs_credential
        self.app_id = visit.app.app_id
        self.key = self.app_id, self.text
        self._found = guard.found
        self._visit = visit

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        with self._visit.applied(exchange, self._found):
            outcome = self.plugin.request(exchange, routed)
            if isinstance(outcome, CallPython):
                message = outcome.encode()
                outcome.encode = lambda: message
        return self._conclude(exchange, outcome)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        with self._visit.applied(exchange, self._found):
            outcome = self.plugin.resume_request(exchange, routed, result)
        if outcome is None:
            clearance_of(routed).passed.add(self.key)
        return self._conclude(exchange, outcome)

    def _conclude(self, exchange: Exchange, outcome: Outcome) -> Outcome:
        assert exchange.vhost is not None
        if isinstance(outcome, Decide) and self._visit.app.app_id != exchange.vhost.app_id:
            return _NO_SESSION  # a session belongs to one hostname, so it cannot begin here
        return outcome


def _forwarded_to(hostname: bytes, forwarding: list[bytes]) -> list[bytes]:
    kept = [
        line for line in forwarding if not line.startswith((b"X-Forwarded-Host:", b"Forwarded:"))
    ]
    return [*kept, b"X-Forwarded-Host: " + hostname]
