"""Decides whether the current configuration would still admit an open request.

A copy of the request passes through the filters that have no side effects. Nothing is charged, and
no password check, login service or Python plugin is run again.
"""

from collections.abc import Sequence
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy.filters import Filters
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.plugins.plugin import Decide, Plugin, PluginOperation, PluginRefusal
from smartgw.proxy.plugins.rate_limit import ChargeOperation
from smartgw.proxy.targets import Targets
from smartgw.proxy.upstreams import INACTIVE_REASONS
from smartgw.routing.consumer import WRONG_KIND, CallerRefusal, accepts_consumer, rule_for
from smartgw.routing.rules.document import (
    HOSTS,
    AppUpstream,
    StatusUpstream,
    UpstreamUrl,
    UrlUpstream,
)
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport.exchange import Exchange
from smartgw_hosts.http.heads import CHUNKED

_UNAUTHORIZED: Final = CallerRefusal(Reason.UNAUTHORIZED)
_NEW_GUARD: Final = CallerRefusal(Reason.NOT_ALLOWED, "the app's rules have changed")
_NEW_ROUTE: Final = CallerRefusal(Reason.NOT_READY, "the route changed while the request waited")

type _Destinations = set[str | UpstreamUrl]
"""The IDs of apps, and external URLs."""


class AdmittedRequest:
    """An open request, and the configuration that last admitted it."""

    __slots__ = (
        "_config",
        "_consumer",
        "_destinations",
        "_exchange",
        "_filters",
        "_platform",
        "_targets",
    )

    def __init__(self, exchange: Exchange, filters: Filters, targets: Targets) -> None:
        assert exchange.vhost is not None
        self._exchange = exchange
        self._filters = filters
        self._targets = targets
        self._consumer = exchange.consumer
        self._config = exchange.vhost.config
        self._destinations: _Destinations | None = None  # None until the configuration changes
        self._platform: object = tuple(each for each in _plugins(exchange) if each.is_platform)

    def check(self) -> CallerRefusal | None:
        """Return why the request would be refused now, or None."""
        exchange = self._exchange
        filters = self._filters
        targets = self._targets
        assert exchange.vhost is not None
        if not exchange.vhost.app_id:
            return None  # the gateway's API ends its own streams
        if (stale := filters.callers.stale_refusal(exchange)) is not None:
            return stale
        if exchange.forward_token is not None:
            # The gateway that the client connected to checks everything else.
            target = targets.snapshot.app(exchange.forward_token.app_id)
            return None if target is None else _state_refusal(target)
        probe = _probe(exchange)
        if filters.select_variant is not None:
            probe.variant = exchange.variant  # it may hold the cookie that identifies the caller
        if exchange.downstream.client_address.edge is None:
            filters.match(probe)
        else:
            # The request no longer has the headers with which the edge proxy chose the app.
            probe.vhost = targets.table_of(probe).public_app(exchange.vhost.app_id)
        app = probe.vhost
        if app is None or app.app_id != exchange.vhost.app_id:
            return CallerRefusal(Reason.UNKNOWN_HOST) if targets.snapshot.complete else None
        if (app.tenant or DEFAULT_TENANT) != (exchange.vhost.tenant or DEFAULT_TENANT):
            return _UNAUTHORIZED
        refusal = _state_refusal(app)
        if refusal is None and exchange.status and exchange.app_id not in ("", app.app_id):
            target = targets.table_of(probe).app(exchange.app_id)
            if target is None:
                return CallerRefusal(Reason.UNRESOLVED_UPSTREAM)
            refusal = _state_refusal(target)
        refusal = refusal or self._guard_refusal()
        platform = filters.platform if probe.variant is None else probe.variant.platform
        is_unchanged = app.config is self._config and platform == self._platform
        if refusal is not None or (is_unchanged and exchange.consumer is self._consumer):
            return refusal or self._destination_refusal()
        self._consumer = exchange.consumer
        self._config = app.config
        self._platform = platform
        if (reason := filters.match_route(probe)) is not None:
            return CallerRefusal(reason)
        self._destinations = _route_destinations(probe, app)
        return (
            _caller_refusal(probe, app)
            or _plugin_refusal(probe, exchange)
            or self._destination_refusal()
        )

    def _guard_refusal(self) -> CallerRefusal | None:
        """Apply the current guards of the app or the page that the request has been sent to."""
        exchange = self._exchange
        if exchange.routed is None:
            return None  # without rules, it goes only to its own app, whose guards `check` applies
        sent_to = exchange.target
        if sent_to is None:
            return None  # it is still in the filters, and meets these guards when it is routed
        app = self._targets.table_of(exchange).app(sent_to.app_id)
        if app is None:
            return None  # a deleted app has no guards, and `check` ends its open responses
        current = app if sent_to.upstream is None else app.for_upstream(sent_to.upstream)
        return self._targets.guards.refusal(exchange, current)

    def _destination_refusal(self) -> CallerRefusal | None:
        """Refuse a stream or a waiting write if its route now leads to another app or URL."""
        exchange = self._exchange
        assert exchange.vhost is not None
        # An ordinary request may finish, so that moving a route to another app causes no errors.
        is_stream = exchange.status or exchange.request.length == CHUNKED
        is_waiting = exchange.attempts is not None and exchange.attempts.waits_for_owner
        if self._destinations is None or not (is_stream or is_waiting):
            return None
        routed = exchange.routed
        upstream = HOSTS if routed is None or routed.found is None else routed.upstream
        current = _upstream_destinations(exchange.vhost, upstream)
        if not current or not current.isdisjoint(self._destinations):
            return None
        return _NEW_ROUTE if is_waiting else _NEW_GUARD


def _route_destinations(probe: Exchange, app: VirtualHost) -> _Destinations:
    """Return everything to which the route of a request sends some of its traffic."""
    found = None if probe.routed is None else probe.routed.found
    names = [HOSTS] if found is None else [name for name, weight in found.route.to if weight]
    return {each for name in names for each in _upstream_destinations(app, name)}


def _upstream_destinations(app: VirtualHost, name: str) -> _Destinations:
    """Return where one of an app's upstreams leads. All subsets of its hosts are the same app."""
    if name == HOSTS:
        return {app.app_id}
    rules = app.config.rules
    upstream = None if rules is None else rules.upstreams.get(name)
    if upstream is None or isinstance(upstream, StatusUpstream):
        return set()
    if isinstance(upstream, UrlUpstream):
        return {*upstream.urls}
    return {upstream.app_id if isinstance(upstream, AppUpstream) else app.app_id}


def _probe(exchange: Exchange) -> Exchange:
    """Return a copy of a request as it was before the plugins changed it."""
    received = None if exchange.routed is None else exchange.routed.received
    probe = Exchange(exchange.downstream, received or exchange.request, exchange.started, 0.0)
    probe.client = exchange.client
    probe.consumer = exchange.consumer
    probe.forwarding = exchange.forwarding
    probe.hostname = exchange.hostname
    probe.upgrade = exchange.upgrade
    return probe


def _plugins(exchange: Exchange) -> Sequence[Plugin]:
    return cast("Sequence[Plugin]", () if exchange.routed is None else exchange.routed.plugins)


def _state_refusal(app: VirtualHost) -> CallerRefusal | None:
    reason = INACTIVE_REASONS.get(app.config.state)
    return None if reason is None else CallerRefusal(reason)


def _caller_refusal(probe: Exchange, app: VirtualHost) -> CallerRefusal | None:
    access, consumer = app.config.access, probe.consumer
    if access is None or probe.private or accepts_consumer(access, consumer):
        return None
    if consumer is None:
        return _UNAUTHORIZED
    rule = rule_for(access.issuers, consumer.issuer, consumer.name, consumer.groups)
    return WRONG_KIND if rule is None else None


def _plugin_refusal(probe: Exchange, exchange: Exchange) -> CallerRefusal | None:
    routed = probe.routed
    if routed is None:
        return None
    if exchange.routed is not None:
        # The request keeps the sessions that admitted it, even if their cookies have expired since.
        routed.visit = exchange.routed.visit
    for plugin in _plugins(probe):
        outcome = plugin.request(probe, routed)
        if isinstance(outcome, PluginRefusal):
            return CallerRefusal(outcome.reason, outcome.detail)
        if isinstance(outcome, PluginOperation):
            if not _has_passed(exchange, plugin, outcome):
                return _NEW_GUARD
        elif outcome is not None:
            return _NEW_GUARD
    # The request must begin again, so that it ends with the session that it now needs.
    has_session = exchange.routed is not None and exchange.routed.is_still_allowed is not None
    return None if has_session or routed.is_still_allowed is None else _NEW_GUARD


def _has_passed(exchange: Exchange, plugin: Plugin, operation: PluginOperation) -> bool:
    """Return whether the plugins that admitted a request have already decided an operation."""
    if isinstance(operation, ChargeOperation):
        return True  # rate limits apply to new requests
    if isinstance(operation, CheckPassword):
        # Only this user's hash matters. A password beside a key or a session was never checked.
        return exchange.routed is not None and operation in exchange.routed.password_checks
    # A guard uses `Decide` to send the visitor away.
    is_same_entry = any(old.text == plugin.text for old in _plugins(exchange))
    return is_same_entry and not isinstance(operation, Decide)
