"""Enforces the rule that a guard protects its destination, whatever leads there.

A request first passes the guards of the app and the route that the client called. If it then goes
to another app, or to a page that another route guards (see `routing/rules/protection.py`), it must
also pass the guards of that destination. They see the request as if the client had sent it there.

`DestinationGuards.refusal` decides this without I/O, and no request is sent anywhere without its
consent. The filters prepare for it: `identify` verifies a credential that only the destination
asks for, and `protect` runs the guards that need I/O, such as a password check.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy import upstreams
from smartgw.proxy.auth.filter import Authenticator, requires_caller, signs_in
from smartgw.proxy.method_overrides import (
    ANY_METHOD,
    form_scanner,
    is_json,
    overrides_in_head,
)
from smartgw.proxy.plugins.destination import DestinationGuard, Visit, clearance_of
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.plugins.plugin import Plugin, PluginRefusal
from smartgw.proxy.plugins.rewrite import RewritePlugin
from smartgw.proxy.plugins.runner import PluginRunner
from smartgw.proxy.targets import Targets
from smartgw.routing.consumer import (
    WRONG_KIND,
    CallerRefusal,
    ConsumerKind,
    accepts_consumer,
    rule_for,
)
from smartgw.routing.rules.document import HOSTS
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.protection import WRITE_METHODS, Page, PageClosed, PageGuard, servers_of
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import PENDING_LIMIT, Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw_hosts.http.heads import CHUNKED, RequestHead

_UNAUTHORIZED: Final = CallerRefusal(Reason.UNAUTHORIZED)
_OTHER_POLICY: Final = CallerRefusal(Reason.UNRESOLVED_UPSTREAM)
_GUARDED: Final = CallerRefusal(Reason.NOT_ALLOWED, "a guard protects this request's destination")


class DestinationGuards:
    """Applies the guards of a request's destination."""

    def __init__(
        self,
        handler: ExchangeHandler,
        targets: Targets,
        callers: Authenticator,
        plugins: PluginRunner,
        lines_for_routes: Callable[[Exchange, RequestHead], list[bytes]],
        sign_in_gate: Callable[[], PluginEntry],
    ) -> None:
        """For the last two arguments, see `Filters`."""
        self._handler = handler
        self._targets = targets
        self._callers = callers
        self._plugins = plugins
        self._lines_for_routes = lines_for_routes
        self._sign_in_gate = sign_in_gate

    # ---- the rule ----

    def refusal(self, exchange: Exchange, destination: VirtualHost) -> CallerRefusal | None:
        """Return why a request may not go to a destination, or None if it may."""
        routed, vhost = exchange.routed, exchange.vhost
        if routed is None or vhost is None:
            return None
        if exchange.forward_token is not None:
            return None  # the first gateway has decided, and see `forwarded_refusal`
        clearance = clearance_of(routed)
        own = self._own_app(exchange)
        one_spelling = self._has_one_spelling(exchange, destination)
        state = (
            destination.upstream,
            destination.app_id,
            destination.config,
            own.config,
            one_spelling,
        )
        if clearance.admitted == (*state, exchange.consumer):
            return None
        refusal = self._app_refusal(exchange, destination) or self._guard_refusal(
            exchange, destination
        )
        if refusal is None:
            clearance.admitted = (*state, exchange.consumer)
        return refusal

    def forwarded_refusal(self, exchange: Exchange, destination: VirtualHost) -> Reason | None:
        """Check a request that a peer has routed here, whose version or state may be older."""
        is_anonymous = exchange.consumer is None and not exchange.private
        is_refused = is_anonymous and upstreams.restricts_callers(destination)
        return Reason.UNAUTHORIZED if is_refused else None

    def relies_on_one_spelling(self, exchange: Exchange, destination: VirtualHost) -> bool:
        """Return whether a request was spared the guards of a model call's other spelling.

        This gateway knows only its own hosts, so a peer must check that its hosts agree.
        """
        if not self._has_one_spelling(exchange, destination):
            return False
        try:
            with_both = self._pending(exchange, destination, any_spelling=True)
            return len(with_both) > len(self._pending(exchange, destination))
        except PageClosed:
            return True

    def _has_one_spelling(self, exchange: Exchange, destination: VirtualHost) -> bool:
        """Return whether an app's hosts say that `/v1/models` and `/models` are two pages."""
        known = clearance_of(cast("Routed", exchange.routed)).one_spelling
        app = self._targets.table_of(exchange).app(destination.app_id) or destination
        if (spellings := app.spellings()) == 1:
            known.add(app.app_id)
        elif spellings:
            known.discard(app.app_id)
        elif app.app_id not in known:  # a request that waits for a host keeps its answer
            targets = self._targets
            has_peers = bool(targets.view.peers)
            if targets.waiter.restarts.has_one_spelling(app, exchange.started, has_peers=has_peers):
                known.add(app.app_id)
        return app.app_id in known

    def _app_refusal(self, exchange: Exchange, app: VirtualHost) -> CallerRefusal | None:
        """Apply the policy and the `callers` of another app."""
        assert exchange.vhost is not None
        if app.app_id == exchange.vhost.app_id:
            return None
        if upstreams.skips_policy(self._own_app(exchange), app):
            return _OTHER_POLICY
        access, consumer = app.config.access, exchange.consumer
        if access is None or exchange.private or not upstreams.restricts_callers(app):
            return None
        if consumer is None:
            return _UNAUTHORIZED
        if consumer.kind is ConsumerKind.KEY and access.keys:
            return self._key_refusal(exchange, app)
        rule = rule_for(access.issuers, consumer.issuer, consumer.name, consumer.groups)
        return None if rule is not None or accepts_consumer(access, consumer) else WRONG_KIND

    def _key_refusal(self, exchange: Exchange, app: VirtualHost) -> CallerRefusal | None:
        """Return why the caller's API key, if it has one, is not valid for another app."""
        consumer = exchange.consumer
        if consumer is None or consumer.kind is not ConsumerKind.KEY:
            return None
        if not _is_same_tenant(exchange, app):
            return None  # no key covers both tenants, and the operator has granted the deployment
        with self._visit(exchange, app).applied(exchange, None):
            return self._callers.key_refusal(exchange, consumer.name)

    def _guard_refusal(self, exchange: Exchange, destination: VirtualHost) -> CallerRefusal | None:
        routed = cast("Routed", exchange.routed)
        try:
            guards = self._pending(exchange, destination)
        except PageClosed as closed:
            return _closed(closed)
        for guard in guards:
            outcome = guard.request(exchange, routed)
            if isinstance(outcome, PluginRefusal):
                return CallerRefusal(outcome.reason, outcome.detail)
            is_checked = isinstance(outcome, CheckPassword) and outcome in routed.password_checks
            if outcome is not None and not is_checked:
                return _GUARDED
            routed.is_restricted |= guard.is_selective
        return None

    def _pending(
        self,
        exchange: Exchange,
        destination: VirtualHost,
        *,
        any_method: bool = False,
        any_spelling: bool = False,
    ) -> list[DestinationGuard]:
        """Return the destination's guards that a request has not passed. Raises PageClosed."""
        routed = cast("Routed", exchange.routed)
        clearance = clearance_of(routed)
        overrides = overrides_in_head(exchange.request, _sent_target(exchange))
        if clearance.form is not None:
            overrides |= clearance.form.methods
        if any_method:
            overrides.add(ANY_METHOD)
        methods = WRITE_METHODS if ANY_METHOD in overrides else overrides
        if not self._callers.key_allows_methods(exchange, methods):
            raise PageClosed(Reason.NOT_ALLOWED)
        pending: dict[tuple[str, str], DestinationGuard] = {}
        for visit, guards in self._guards(
            exchange, destination, overrides, any_spelling=any_spelling
        ):
            for guard in self._needed(exchange, visit, guards):
                wrapped = DestinationGuard(guard, visit)
                if wrapped.key not in clearance.passed:
                    pending.setdefault(wrapped.key, wrapped)
        is_stale = self._callers.stale is not None
        if is_stale and any(guard.needs_credential for guard in pending.values()):
            raise PageClosed(Reason.ACCESS_POLICY_STALE)
        return list(pending.values())

    def _needed(self, exchange: Exchange, visit: Visit, guards: list[PageGuard]) -> list[PageGuard]:
        """Return the guards of one app that the request's own plugins don't include, in order."""
        routed, app = cast("Routed", exchange.routed), visit.app
        guards = [guard for guard in guards if not guard.plugin.is_exempt(visit.target)]
        # A secret's name means something else to another tenant, or to the platform.
        own_plugins = cast("list[Plugin]", routed.plugins if _is_same_tenant(exchange, app) else [])
        passed = {
            plugin.text
            for plugin in own_plugins
            if not (plugin.is_platform or isinstance(plugin, DestinationGuard))
            and not plugin.is_exempt(exchange.request.target)
        }
        needed = [guard for guard in guards if guard.plugin.text not in passed]
        # Even if both apps have the same guard, a key for one is no key for the other.
        with_key = [guard.plugin for guard in (needed if upstreams.is_internal(app) else guards)]
        is_other_app = app.app_id != self._own_app(exchange).app_id
        if is_other_app and _asks_who_calls(with_key) and (why := self._key_refusal(exchange, app)):
            raise PageClosed(why.reason)
        if is_other_app and clearance_of(routed).has_used_link and signs_in(with_key):
            raise PageClosed(Reason.NOT_ALLOWED)
        # A client whose address is denied must not get to try a password.
        needed.sort(key=lambda guard: not isinstance(guard.plugin, IpFilterPlugin))
        if routed.visit is None and app.config.rules is not None and app.config.rules.sign_ins:
            # The gate also removes the identity headers that a client has made up.
            needed.insert(0, PageGuard(self._sign_in_gate(), None))
        return needed

    def _guards(
        self,
        exchange: Exchange,
        destination: VirtualHost,
        overrides: set[bytes],
        *,
        any_spelling: bool = False,
    ) -> Iterator[tuple[Visit, list[PageGuard]]]:
        """Yield the guards in the rules of the client's app, and then in the destination's."""
        routed = cast("Routed", exchange.routed)
        request = exchange.request
        own = self._own_app(exchange)
        one_spelling = not any_spelling and self._has_one_spelling(exchange, destination)
        if (protection := own.config.protection) is not None:
            visit = self._visit(exchange, own)
            lines = self._lines_for_routes(exchange, routed.received or request)
            page = Page(request.method, exchange.hostname, request.target, lines, exchange.client)
            methods = _methods(own, overrides, request.method)
            servers = servers_of(destination.app_id, destination.upstream)
            guards = protection.guards_on_detours(
                page,
                routed.found,
                visit.target,
                methods,
                servers,
                one_spelling=one_spelling,
                is_automatic=self._targets.is_automatic(exchange.hostname),
            )
            yield visit, list(guards)
        if destination.app_id == own.app_id:
            return
        rules = destination.config.rules
        if rules is not None and not rules.readable:
            raise PageClosed(Reason.NOT_READY)
        if (protection := destination.config.protection) is not None:
            visit = self._visit(exchange, destination)
            lines = self._lines_for_routes(exchange, request)
            page = Page(request.method, visit.hostname, visit.target, lines, exchange.client)
            methods = _methods(destination, overrides, request.method)
            routed.is_restricted |= protection.is_restricted(page)
            guards = protection.guards_for_other_apps(page, methods, one_spelling=one_spelling)
            yield visit, list(guards)

    def _own_app(self, exchange: Exchange) -> VirtualHost:
        """Return the current version of the app that the client called."""
        assert exchange.vhost is not None
        return self._targets.table_of(exchange).app(exchange.vhost.app_id) or exchange.vhost

    def _visit(self, exchange: Exchange, app: VirtualHost) -> Visit:
        assert exchange.vhost is not None
        hostname = exchange.hostname
        if app.app_id != exchange.vhost.app_id:
            bases = self._targets.base_domains
            domain = hostname.partition(b".")[2]
            hostname = (
                app.hostname(domain if domain in bases or not bases else bases[0]) or hostname
            )
        return Visit(app, hostname, _sent_target(exchange))

    # ---- the filters ----

    def _destinations(
        self, exchange: Exchange, *, with_fallbacks: bool = False
    ) -> list[VirtualHost]:
        """Return the destinations that get a share of the route's requests."""
        routed, vhost = cast("Routed", exchange.routed), exchange.vhost
        assert vhost is not None
        weights = ((HOSTS, 1),) if routed.found is None else routed.found.route.to
        names = [name for name, weight in weights if weight or with_fallbacks]
        table = self._targets.table_of(exchange)
        resolved = (
            upstreams.resolve_upstream(routed, name, vhost, table)
            for name in ([routed.upstream] if routed.upstream else names)
        )
        return [each for each in resolved if isinstance(each, VirtualHost)]

    def identify[Refusal: (Reason, CallerRefusal)](
        self, exchange: Exchange, authenticate: Callable[[Exchange], Refusal | FilterAction | None]
    ) -> Refusal | FilterAction | None:
        """Authenticate the caller, for a destination if the client's app does not ask who calls.

        Args:
            authenticate: authenticates a request for its `vhost` and its plugins, and returns
                None, a refusal or `FilterAction.WAIT`.
        """
        routed, vhost = cast("Routed", exchange.routed), exchange.vhost
        assert vhost is not None
        access = vhost.config.access
        if (access is not None and access.checks_credentials) or _asks_who_calls(routed.plugins):
            return authenticate(exchange)
        request, own_plugins = exchange.request, routed.plugins
        destinations = self._destinations(exchange)
        for destination in destinations:
            if (guards := self._guards_asking_who_calls(exchange, destination)) is None:
                continue
            visit = self._visit(exchange, destination)
            with visit.applied(exchange, None):
                routed.plugins = guards
                result = authenticate(exchange)
            routed.plugins = own_plugins
            if result is None or result is FilterAction.WAIT or len(destinations) == 1:
                routed.identified_for = destination.app_id, visit.target
                return result
            # The split's other destinations may still take the request.
            exchange.request = request
            exchange.consumer = None
            exchange.credential = None
            exchange.detail = ""
        return authenticate(exchange)

    def _guards_asking_who_calls(
        self, exchange: Exchange, destination: VirtualHost
    ) -> list[PluginEntry] | None:
        """Return a destination's guards, or None if neither they nor the app need a caller."""
        assert exchange.vhost is not None
        if upstreams.skips_policy(exchange.vhost, destination):
            return None
        overrides = overrides_in_head(exchange.request, _sent_target(exchange))
        try:
            found = list(self._guards(exchange, destination, overrides))
        except PageClosed:
            found = []  # `protect` refuses the request, unless the app does so first
        guards = [guard.plugin for _, guards in found for guard in guards]
        needs_caller = upstreams.restricts_callers(destination) or _asks_who_calls(guards)
        return guards if needs_caller else None

    def protect(self, exchange: Exchange, routed: Routed) -> Reason | FilterAction | None:
        """Continue the plugin filter until the request may go to one of its destinations."""
        if self._may_override_in_body(exchange) and self._read_body(exchange):
            return FilterAction.WAIT
        while (refusal := self.add_guards(exchange, routed)) is None:
            if routed.next_plugin == len(routed.plugins):
                return None
            if (result := self._plugins.request(exchange, routed)) is not None:
                return result
        exchange.detail = refusal.detail
        return refusal.reason

    def add_guards(self, exchange: Exchange, routed: Routed) -> CallerRefusal | None:
        """Append a destination's guards to the plugins, unless one destination needs no more.

        A request that one upstream of a split admits goes there, instead of being challenged.
        """
        destinations = self._destinations(exchange)
        if any(self.refusal(exchange, destination) is None for destination in destinations):
            return None
        refusal: CallerRefusal | None = None
        for destination in destinations:
            if (refusal := self._app_refusal(exchange, destination)) is not None:
                continue
            try:
                routed.plugins = (*routed.plugins, *self._pending(exchange, destination))
            except PageClosed as closed:
                refusal = _closed(closed)
            else:
                return None
        return refusal

    # ---- method overrides in the body ----

    def _may_override_in_body(self, exchange: Exchange) -> bool:
        """Return whether an override in the body could lead a request to a guard."""
        routed = cast("Routed", exchange.routed)
        if clearance_of(routed).form is not None or form_scanner(exchange.request) is None:
            return False
        return self.has_guard_for_other_methods(exchange)

    def has_guard_for_other_methods(self, exchange: Exchange) -> bool:
        """Return whether another method would meet a guard that the request does not."""
        try:
            return any(
                len(self._pending(exchange, each, any_method=True))
                > len(self._pending(exchange, each))
                for each in self._destinations(exchange, with_fallbacks=True)
            )
        except PageClosed:
            return True

    def _read_body(self, exchange: Exchange) -> bool:
        """Start scanning the body. Return whether the request must wait for more of it."""
        routed = cast("Routed", exchange.routed)
        form = clearance_of(routed).form = form_scanner(exchange.request)
        assert form is not None
        routed.scans_body = True
        form.feed(b"".join(exchange.pending or ()), is_last=exchange.request_done)
        # The client of a JSON stream may wait for the response before it sends more.
        is_stream = exchange.request.length == CHUNKED and is_json(exchange.request)
        has_enough = exchange.request_done or exchange.pending_size > PENDING_LIMIT
        form.is_holding = not (is_stream or has_enough)
        if form.is_holding and exchange.request.expect:
            exchange.request.expect = False
            exchange.downstream.send_interim(headers.continue_response())
        return form.is_holding

    def scan(self, exchange: Exchange, payload: bytes) -> bool:
        """Check the next part of a body, or its end. Return False if the request has failed.

        An app cannot act on a form before it has all of it, so a late refusal is still in time.
        """
        clearance = clearance_of(cast("Routed", exchange.routed))
        form = clearance.form
        assert form is not None
        is_last = exchange.request_done or exchange.received == exchange.request.length
        if form.feed(payload, is_last=is_last):
            clearance.admitted = ()
            target = exchange.target
            if target is not None and (refusal := self.refusal(exchange, target)) is not None:
                self._handler.fail(exchange, refusal.reason, refusal.detail)
                return False
        return True

    def release(self, exchange: Exchange) -> bool:
        """Continue with a request if it is waiting for its body, and return whether it was."""
        form = clearance_of(cast("Routed", exchange.routed)).form
        if form is None or not form.is_holding:
            return False
        form.is_holding = False
        if not exchange.stopped:
            exchange.next_filter -= 1  # the plugin filter continues where it stopped
            self._handler.run(exchange, self._handler.resume, None)
        return True


def _sent_target(exchange: Exchange) -> bytes:
    """Return the target that the upstream receives, as far as the plugins have decided it."""
    routed = cast("Routed", exchange.routed)
    if routed.target is None and routed.next_plugin == 0:
        preview = Routed(routed.found, ())
        for plugin in routed.plugins:
            if isinstance(plugin, RewritePlugin):
                plugin.request(exchange, preview)
        routed = preview
    target = upstreams.target_of(exchange, routed)
    if target is None:
        return exchange.request.target
    assert exchange.vhost is not None
    if (rules := exchange.vhost.config.rules) is not None:
        target = rules.safe_rewrite(exchange.request.target, target)
    return target if target.startswith(b"/") else b"/" + target


def _methods(app: VirtualHost, overrides: set[bytes], own: bytes) -> Collection[bytes]:
    """Return the methods that an app's hosts may use for a request, apart from its own."""
    rules, protection = app.config.rules, app.config.protection
    if rules is None or protection is None or not rules.restricts_methods:
        return ()
    methods = overrides | protection.methods if ANY_METHOD in overrides else overrides
    return sorted(methods - {ANY_METHOD, own})


def _asks_who_calls(plugins: Sequence[PluginEntry]) -> bool:
    """Return whether any of the plugins admits callers by their API key or token."""
    return signs_in(plugins) or requires_caller(Routed(None, plugins))


def _is_same_tenant(exchange: Exchange, app: VirtualHost) -> bool:
    assert exchange.vhost is not None
    return (exchange.vhost.tenant or DEFAULT_TENANT) == (app.tenant or DEFAULT_TENANT)


def _closed(closed: PageClosed) -> CallerRefusal:
    return _GUARDED if closed.reason is Reason.NOT_ALLOWED else CallerRefusal(closed.reason)
