"""The filter chain that each request passes through before it is routed.

A filter returns None to continue, a `Reason` to reject the request, or a `FilterAction`. A filter
that needs I/O returns `FilterAction.WAIT` and later calls `ExchangeHandler.resume`, unless the
exchange is `stopped`. `Limits.charge` is an example.

Features add their filters with `Filters.add` before the first request.

The snapshot is the routing table, and a virtual host is an app's entry in it. The gateway's own API
is the virtual host `own_vhost`, whose app ID is empty. A request head's `captured` holds the values
of the headers that the gateway reads. The filters set these attributes of `Exchange`:

- `forward_token`: set if another gateway forwarded the request, after running its own filters.
- `vhost`: the app that the client called.
- `tenant`: whose share of capacity the request uses. It is empty if there is only one tenant.
- `variant`: the old or the new rules during a staged rollout, and otherwise None.
- `routed`: what routes and plugins have decided for the request, or None if none apply.
- `deployed`: the deployment chosen for a call to a model catalog, and None for other requests.

`ClientAddress` describes the connection. `listener` names an additional listener with its own apps.
`edge` is set on the listener for an operator's edge proxy, and `private` on the listener for
clients inside the platform. `peer_port` marks a connection that is meant for peers and hosts, and
`cluster` names the peer on a peer's connection.
"""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.fair_share import FairShare, can_acquire_share
from smartgw.base.hostnames import MACHINE_API_HOSTNAME, hostname_of
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.proxy import edge
from smartgw.proxy.auth.filter import Authenticator, Recheck, signs_in
from smartgw.proxy.destination_guards import DestinationGuards
from smartgw.proxy.forwarded_charges import charged_app, receive_charge
from smartgw.proxy.hooks import Filter
from smartgw.proxy.https import HttpsRules
from smartgw.proxy.limits.budgets import METERED_PATHS
from smartgw.proxy.limits.filter import Limits
from smartgw.proxy.plugins.platform_passwords import without_platform_password
from smartgw.proxy.plugins.runner import PluginRunner
from smartgw.proxy.plugins.sign_in_cookies import without_sign_in_cookies
from smartgw.proxy.targets import Targets
from smartgw.proxy.tenant_origins import check_origin
from smartgw.proxy.upstreams import INACTIVE_REASONS, is_guarded
from smartgw.routing import cors
from smartgw.routing.app_config import AppState
from smartgw.routing.canary import RolloutVariant
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.rules.egress import is_from_tenant
from smartgw.routing.rules.plugin_entry import SIGN_IN_PATHS, PluginEntry
from smartgw.routing.rules.routed import PluginAnswer, Routed
from smartgw.routing.rules.table import FoundRoute, RouteMiss
from smartgw.routing.snapshot import PAUSED, Snapshot, VirtualHost, has_catalog, reaches_tenant
from smartgw.routing.wellknown import BUDGETS_PATH, PROBE_PATH, is_download, is_reserved
from smartgw.telemetry.labels import TokenKind
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw.transport.memory_limit import memory_limit
from smartgw.transport.upstream.client_shares import AddressShares
from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.http.syntax import HeadLimits
from smartgw_hosts.tunnel.handshake import PATH as TUNNEL_PATH

if TYPE_CHECKING:
    from smartgw.proxy.auth.token_cache import IssuerSource
    from smartgw.proxy.tracer import Tracer
    from smartgw.settings.gateway import Settings

_MACHINE_API: Final = MACHINE_API_HOSTNAME.encode()
_MIN_CONNECTION_SHARE: Final = 16
"""Each tenant is guaranteed at least 1/16 of the connections."""
_REFUSED_METHODS: Final = frozenset((b"CONNECT", b"TRACE"))
# Looking up a module constant is three times faster than looking up an enum member.
_ACTIVE: Final[AppState] = AppState.ACTIVE
_NO_PLUGINS: Final[tuple[PluginEntry, ...]] = ()


class Filters:
    """The built-in filters and their shared state.

    Attributes:
        limits: the rate limiter.
        entries: the filter table, in execution order.
        table: just the functions of `entries`, for the hot path.
        receive_deployment: applies the `x-smartgw-deployment` header of a forwarded call.
        plugins: runs the plugins.
        callers: authenticates callers.
        destinations: applies the guards of the app or the page that a request leads to.
        platform: the platform-wide plugins. If None, they failed to load and requests are rejected.
        select_variant: chooses the old or new rules for a request. None if no rollout is active.
        rollout_sign_ins: returns the `sign_in` entries that active rollouts give to an app.
        sign_in_gate: returns the plugin that runs first for apps with `sign_in`. A feature sets it.
        _in_flight: the admitted requests by tenant and app. Each of them holds one slot.
        _address_shares: the requests by app and client address, counted only under high load.
    """

    sign_in_gate: Callable[[], PluginEntry]

    def __init__(
        self,
        settings: Settings,
        handler: ExchangeHandler,
        targets: Targets,
        recheck_for: Callable[[Exchange], Recheck],
        issuers: IssuerSource | None,
        on_key_used: Callable[[str], None] | None,
    ) -> None:
        self._handler = handler
        self._targets = targets
        self._counters = handler.counters
        self.limits = Limits(settings, handler)
        self.callers = Authenticator(
            handler, self._configuration, recheck_for, issuers, on_key_used
        )
        self.plugins = PluginRunner(handler, targets.pools, lambda: self.limits.meter.store)
        self.destinations = DestinationGuards(
            handler,
            targets,
            self.callers,
            self.plugins,
            self.lines_for_routes,
            lambda: self.sign_in_gate(),
        )
        targets.guards = self.destinations
        self.receive_deployment: Callable[[Exchange, ForwardToken, bytes], None] | None = None
        self.platform: tuple[PluginEntry, ...] | None = ()
        self.select_variant: Callable[[Exchange], RolloutVariant | None] | None = None
        self.rollout_sign_ins: Callable[[str], list[PluginEntry]] = lambda _: []
        self._hostname_cache: Cache[bytes, bytes] = Cache(MIB)
        self._in_flight = FairShare()
        self._address_shares = AddressShares()
        self._pseudonym = settings.cluster.encode()  # our name in the Via header
        # A request ID is a random prefix for this process, followed by a counter.
        self._id_prefix = b"%x-" % random.SystemRandom().getrandbits(64)
        self._id_count = 0
        self.https: HttpsRules | None = None
        self.tracer: Tracer | None = None
        self.entries = [
            Filter("identify", self.identify),
            Filter("match", self.match),
            Filter("preflight", self.preflight),
            Filter("limit", self.limit),
            Filter("admit", self.admit),
            Filter("choose", self.match_route),
            Filter("authenticate", self.authenticate),
            Filter("plug", self.run_plugins),
        ]
        self.table = tuple(entry.run for entry in self.entries)
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new requests."""
        self._upgrades = frozenset(name.lower().encode() for name in settings.proxy.upgrades)
        self._default_catalog = settings.proxy.default_catalog
        self._is_remote = bool(settings.state.sources)
        self._max_requests = settings.limits.requests
        self._max_clients, _ = memory_limit(settings).connections(settings.limits)
        self.limits.configure(settings)
        self.callers.configure(settings.auth)
        self.plugins.configure(settings.plugins)
        self.plugins.head_bounds = HeadLimits(
            head=settings.limits.header_bytes,
            fields=settings.limits.headers,
            field_line=settings.limits.header_line_bytes,
            target=settings.limits.uri_bytes,
        )

    def _configuration(self) -> object:
        """Return a value that changes whenever requests in progress must be authorized again."""
        return [self._targets.snapshot, self.platform, self.select_variant, self.callers.stale]

    def add(self, entry: Filter, *, before: str | None = None) -> None:
        """Add a filter before the filter with the name `before`, or else at the end of the table.

        Call this before the first request, because a waiting request remembers its position.
        """
        names = [existing.name for existing in self.entries]
        position = len(names) if before is None else names.index(before)
        self.entries.insert(position, entry)
        self.table = tuple(existing.run for existing in self.entries)

    def serve_https(self, rules: HttpsRules) -> None:
        """Add the filters for TLS."""
        self.https = rules
        self.add(Filter("direct", self.check_tls_request), before="match")
        self.add(Filter("secure", self.redirect_to_https), before="limit")

    def set_tracer(self, tracer: Tracer | None) -> None:
        """Turn tracing on or off.

        This replaces the first filter instead of adding one, because a waiting request remembers
        its position in the table.
        """
        self.tracer = tracer
        self.entries[0] = Filter("identify", self.identify if tracer is None else self.trace)
        self.table = tuple(entry.run for entry in self.entries)

    def identify(self, exchange: Exchange) -> Reason | None:
        """Determine the client and the request id. Refuse loops, CONNECT and TRACE.

        A request from another gateway carries a signed forward token, which names the original
        client.
        """
        request = exchange.request
        address = exchange.downstream.client_address
        self.assign_request_id(exchange)
        captured = request.captured
        token_header = captured.get(headers.FORWARD)
        forward_token: ForwardToken | None = None
        if token_header is not None:
            forward_token = address.verify_forward_token(request, token_header)
        if forward_token is None:
            client, forwarding = address.forwarding(request)
            exchange.client = client
            exchange.forwarding = forwarding
            peer_sent_bad_token = token_header is not None and address.cluster != ""
            if peer_sent_bad_token and not is_reserved(request.target):
                # A peer needs no token for the gateway's reserved paths, but it does for an app.
                return Reason.FORWARD_REFUSED
        else:
            exchange.forward_token = forward_token
            exchange.client = forward_token.client
            exchange.forwarding = address.peer_forwarding_lines(request, forward_token)
            deployment = captured.get(headers.DEPLOYMENT)
            if deployment is not None and self.receive_deployment is not None:
                self.receive_deployment(exchange, forward_token, deployment)
            charge = captured.get(headers.CHARGE)
            if charge is not None:
                receive_charge(exchange, charge)
        if request.method in _REFUSED_METHODS:
            return Reason.METHOD_NOT_ALLOWED
        via = captured.get(headers.VIA)
        if via is None:
            return None
        from_sibling = forward_token is not None and forward_token.kind is TokenKind.SIBLING
        if from_sibling:
            return None  # a sibling checked for a loop before it added this cluster to Via
        return Reason.LOOP_DETECTED if self._is_loop(via) else None

    def _is_loop(self, via: bytes) -> bool:
        """Return whether a Via header shows that the request has come back to us.

        Either it has passed through this cluster, or one of the installation's gateways has sent
        it to a tenant's URL upstream, which must not lead back to the installation.
        """
        if headers.via_includes(via, self._pseudonym):
            return True
        targets = self._targets
        return is_from_tenant(via, targets.view.keys, targets.snapshot.bases)

    def trace(self, exchange: Exchange) -> Reason | None:
        """Identify the request, and decide whether it is traced."""
        reason = self.identify(exchange)
        if reason is not None:
            return reason
        assert self.tracer is not None
        header_value = exchange.request.captured.get(headers.TRACEPARENT)
        exchange.trace = self.tracer.sample(
            header_value, forwarded=exchange.forward_token is not None
        )
        return None

    def assign_request_id(self, exchange: Exchange) -> None:
        """Use the client's request ID if it is valid, or generate one."""
        header_value = exchange.request.captured.get(headers.REQUEST_ID)
        if header_value is not None and headers.is_request_id(header_value):
            exchange.request_id = header_value
        else:
            self._id_count += 1
            exchange.request_id = b"%b%d" % (self._id_prefix, self._id_count)

    def normalize_hostname(self, exchange: Exchange) -> bool:
        """Set the normalized hostname. Return False if the request has no valid one."""
        authority = exchange.request.authority
        hostname = self._hostname_cache.entries.get(authority)
        if hostname is None:
            hostname = hostname_of(authority)
            if hostname is None:
                return False
            self._hostname_cache.put(authority, hostname, len(authority) + len(hostname))
        exchange.hostname = hostname
        return True

    def match(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Find the virtual host in the current snapshot and store it on the exchange.

        Named listeners and the edge listener have their own rules. Elsewhere, the first of these
        applies: the app in a peer's forward token, the gateway's own API, or the app with the
        request's hostname. A request that matches no app may still be a host's tunnel handshake.
        """
        snapshot = self._targets.snapshot
        gateway_vhost = self._targets.own_vhost
        forward_token = exchange.forward_token
        if self.select_variant is not None:
            # A staged rollout is active, so the request may get the old or the new rules.
            exchange.variant = self.select_variant(exchange)
            snapshot = self._targets.table_of(exchange)
        client_address = exchange.downstream.client_address
        if client_address.listener:
            return self._match_on_listener(exchange, snapshot, client_address.listener)
        if client_address.edge is not None:
            return self._match_edge_request(exchange, snapshot)
        # A TLS filter may have normalized the hostname already.
        hostname = exchange.hostname or exchange.request.authority
        vhost = snapshot.lookup_exact(hostname) if forward_token is None else None
        if vhost is not None:
            # The table contains only normalized hostnames, so this one needs no normalizing.
            exchange.hostname = hostname
        elif not self.normalize_hostname(exchange):
            return _tunnel_or_default(exchange, Reason.BAD_HOSTNAME)
        if forward_token is not None:
            # The forwarding gateway chose the app, so the hostname is ignored here.
            vhost = snapshot.public_app(forward_token.app_id)
            if vhost is None and (forward_token.inside or forward_token.by_route):
                # Only a route or a client inside the platform can reach a non-public app.
                vhost = snapshot.app(forward_token.app_id)
                from_outside = not forward_token.inside
                if vhost is not None and from_outside and _bypasses_catalog(exchange, vhost):
                    return Reason.NO_UPSTREAM
            if vhost is not None and exchange.routed is not None:
                # The limits are those of the app that the client called, whichever app serves it.
                vhost = charged_app(exchange.routed, vhost, snapshot)
            if vhost is None:
                return Reason.NO_UPSTREAM
        elif _is_for_api(exchange, snapshot) or (
            vhost is None and is_download(exchange.request.target)
        ):
            # The API also serves the installer's files, on any hostname that no app matched above.
            exchange.vhost = gateway_vhost
            if exchange.request.target.startswith(PROBE_PATH):
                # Rejections are checked for probes, so this one may still get its answer.
                return Reason.RESERVED_PATH
            # Tell the API which client to charge. The forwarding headers also list proxies, so they
            # are ambiguous.
            client_line = b"X-Smartgw-Client: " + exchange.client.encode()
            exchange.forwarding = [client_line, *exchange.forwarding]
            api_is_disabled = gateway_vhost is None
            return _tunnel_or_default(exchange, Reason.UNKNOWN_HOST if api_is_disabled else None)
        elif client_address.peer_port:
            # Serving apps here would bypass whatever the operator has put in front of port 443.
            return _tunnel_or_default(exchange, Reason.UNKNOWN_HOST)
        elif vhost is None:
            # Try the normalized hostname first, and then the less specific matches in order.
            vhost = snapshot.lookup_exact(exchange.hostname)
            if vhost is None and client_address.private:
                vhost = snapshot.lookup_internal(exchange.hostname)
            if vhost is None and self._default_catalog is not None:
                vhost = _default_catalog(exchange, snapshot, self._default_catalog)
            # A wildcard domain must not capture the tunnel handshakes of hosts.
            if vhost is None and exchange.request.target != TUNNEL_PATH:
                vhost = snapshot.lookup_wildcard(exchange.hostname, client_address.private)
            if vhost is None:
                # While the table is still loading, the hostname may belong to an app after all.
                reason = Reason.UNKNOWN_HOST if snapshot.complete else Reason.NOT_READY
                return _tunnel_or_default(exchange, reason)
        return self._accept_vhost(exchange, vhost)

    def _match_on_listener(
        self, exchange: Exchange, snapshot: Snapshot, listener: bytes
    ) -> Reason | None:
        """Find the virtual host on a named listener, which serves nothing but its own apps."""
        if not exchange.hostname and not self.normalize_hostname(exchange):
            return Reason.BAD_HOSTNAME
        vhost = snapshot.lookup(exchange.hostname, listener)
        if vhost is None:
            return Reason.UNKNOWN_HOST if snapshot.complete else Reason.NOT_READY
        return self._accept_vhost(exchange, vhost)

    def _match_edge_request(self, exchange: Exchange, snapshot: Snapshot) -> Reason | None:
        """Find the virtual host selected by the operator's edge proxy."""
        hostname_vhost: VirtualHost | None = None
        if self.normalize_hostname(exchange):
            hostname_vhost = snapshot.lookup(exchange.hostname)
        found = edge.resolve_edge_request(exchange.request, hostname_vhost, snapshot)
        if found is None:
            return Reason.APP_NOT_SPECIFIED if snapshot.complete else Reason.NOT_READY
        vhost, exchange.request = found
        return self._accept_vhost(exchange, vhost)

    def _accept_vhost(self, exchange: Exchange, vhost: VirtualHost) -> Reason | None:
        """Store the matched virtual host on the exchange, and reject reserved paths."""
        exchange.vhost = vhost
        # With a single tenant, `tenant` stays empty, which skips the accounting by tenant.
        snapshot = self._targets.snapshot
        if snapshot.multi_tenant:
            exchange.tenant = vhost.tenant or DEFAULT_TENANT
        if is_reserved(exchange.request.target) and not _reads_budgets(exchange, vhost):
            return Reason.RESERVED_PATH
        if exchange.request.upgrade:
            exchange.upgrade = headers.upgrade_to_try(exchange.request, self._upgrades)
        return None if snapshot.diverted is None else _divert(exchange, vhost, snapshot)

    def check_tls_request(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Reject hostnames that the TLS certificate does not cover; answer ACME challenges."""
        assert self.https is not None
        if not self.normalize_hostname(exchange):
            return None  # `match` deals with invalid hostnames
        # The installer's files are served on any hostname.
        if self.https.is_misdirected(exchange) and not is_download(exchange.request.target):
            return Reason.MISDIRECTED
        on_named_listener = bool(exchange.downstream.client_address.listener)
        if on_named_listener:
            return None  # it serves nothing but its own apps
        return self.https.answer_challenge(exchange)

    def redirect_to_https(self, exchange: Exchange) -> Reason | None:
        """Redirect HTTP to HTTPS, except for the API and on the private and edge listeners."""
        assert self.https is not None
        client = exchange.downstream.client_address
        # The root of the gateway's own hostnames is the dashboard, whose address people type.
        is_gateway_api = (
            exchange.vhost is self._targets.own_vhost and exchange.request.target != b"/"
        )
        exempt = is_gateway_api or client.private or client.edge is not None
        return None if exempt else self.https.check_redirect(exchange, self.platform)

    def preflight(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Prepare the response to a CORS preflight, or check the origin of another request.

        Forwarded requests are skipped because the peer has already made these decisions.
        """
        captured = exchange.request.captured
        if headers.ORIGIN not in captured or exchange.forward_token is not None:
            return None
        vhost = exchange.vhost
        assert vhost is not None
        origin = captured[headers.ORIGIN]
        method = captured.get(headers.PREFLIGHT_METHOD)
        is_options = exchange.request.method == b"OPTIONS"
        if is_options and method is not None and not cors.app_handles_cors(vhost.config):
            requested_headers = captured.get(headers.PREFLIGHT_HEADERS, b"")
            exchange.preflight = cors.preflight(vhost.config, origin, method, requested_headers)
            return None
        snapshot = self._targets.snapshot
        # A remote gateway does not know the other tenants.
        has_other_tenants = snapshot.multi_tenant or self._is_remote
        if not has_other_tenants or vhost is self._targets.own_vhost:
            return None
        result = check_origin(exchange, origin, snapshot)
        if isinstance(result, PluginAnswer):
            exchange.routed = Routed(None, _NO_PLUGINS)
            exchange.routed.answer = result
            return FilterAction.REPLY
        return result

    def limit(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Charge the request to the caller's rate limit.

        A preflight is free, and a sibling has already charged a request that it forwards.
        """
        token = exchange.forward_token
        from_sibling = token is not None and token.kind is TokenKind.SIBLING
        if exchange.preflight is not None or from_sibling:
            # Charging nothing still produces the rate limit headers of the response.
            return self.limits.charge(exchange, units=0)
        is_gateway_api = exchange.vhost is self._targets.own_vhost
        if is_gateway_api and exchange.request.target.partition(b"?")[0] in METERED_PATHS:
            # The API charges these requests itself, by the number of queries.
            return self.limits.precheck(exchange)
        return self.limits.charge(exchange)

    def admit(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Reject the request if the app is inactive or the gateway is overloaded.

        Capacity is shared by tenant, then by app (see `FairShare`), and on a busy gateway also by
        client address. A preflight is answered here, even if no host is healthy.
        """
        if exchange.preflight is not None:
            return FilterAction.PREFLIGHT
        vhost = exchange.vhost
        assert vhost is not None
        other_requests = self._counters.requests_in_flight - 1
        reason = self.admission_refusal(vhost, exchange.tenant, other_requests)
        # One client address must not use up an app's share, which is at most half of the limit.
        # Counting by address starts at a quarter of the limit, when half of a share may be in use.
        # The gateway's API, which has no app ID, is exempt.
        is_crowded = 4 * other_requests >= self._max_requests
        if reason is None and is_crowded and vhost.app_id:
            app_usage = self._in_flight.usage(exchange.tenant, vhost.app_id)
            # An app is admitted only while it holds fewer slots than are free.
            free_slots = self._max_requests - other_requests
            left_for_app = free_slots - app_usage
            if not self._address_shares.admit(exchange, vhost.app_id, left_for_app):
                exchange.exceeded_limit = CapacityLimit.CLIENT_SHARE
                return Reason.OVERLOADED
        if reason is None:
            self._in_flight.add(exchange.tenant, vhost.app_id)
            exchange.admitted = True
        elif reason is Reason.OVERLOADED:
            exchange.exceeded_limit = self._reached_limit(vhost, exchange.tenant, other_requests)
        elif reason is Reason.NOT_READY:  # only an unreadable app gets this reason here
            exchange.detail = "The app's record cannot be read by this version of the gateway."
        return reason

    def admission_refusal(
        self, vhost: VirtualHost, tenant: str, other_requests: int
    ) -> Reason | None:
        """Return why an app cannot accept a new request, or None if it can.

        `other_requests` counts all requests in flight in this process, except the new one.
        """
        if vhost.config.state is not _ACTIVE:
            return INACTIVE_REASONS[vhost.config.state]
        has_room = self._reached_limit(vhost, tenant, other_requests) is None
        return None if has_room else Reason.OVERLOADED

    def _reached_limit(
        self, vhost: VirtualHost, tenant: str, other_requests: int
    ) -> CapacityLimit | None:
        """Return the capacity limit that blocks a new request for the app, or None.

        `other_requests` counts all requests in flight in this process, except the new one.
        """
        if self._handler.shedding:
            return CapacityLimit.MEMORY
        app_usage = self._in_flight.usage(tenant, vhost.app_id)
        if not can_acquire_share(self._max_requests, other_requests, app_usage):
            return CapacityLimit.REQUESTS
        if tenant and not self._is_within_connection_share(tenant, other_requests):
            return CapacityLimit.TENANT_CONNECTIONS
        return None

    def _is_within_connection_share(self, tenant: str, other_requests: int) -> bool:
        """Return whether a tenant is within its share of the client and upstream connections.

        Connections can run out before `limits.requests` is reached. They are not counted by tenant,
        so this estimates them from streams: requests and WebSockets, each of which uses at most one
        connection of each kind. `other_requests` counts all tenants' requests, except the new one.
        """
        pools = self._targets.pools
        counters = self._counters
        tenant_websockets = self._handler.upgraded.get(tenant, 0)
        tenant_streams = self._in_flight.tenant_usage(tenant) + tenant_websockets
        # The tenant's count can exceed the total, because only it includes closing WebSockets.
        all_streams = other_requests + max(counters.upgraded_connections, tenant_websockets)
        # The connection counts include idle connections. At most one per stream can be busy.
        busy_upstreams = min(all_streams, counters.upstream_connections + pools.dialing)
        busy_clients = min(all_streams, counters.connections)
        # HTTP/2 streams share a client connection, so a tenant's streams can outnumber them all.
        tenant_clients = min(tenant_streams, busy_clients)
        if tenant_clients >= _connection_share(self._max_clients, busy_clients):
            return False
        # Each stream may yet need an upstream connection of its own, so all of them count here.
        return tenant_streams < _connection_share(pools.max_connections, busy_upstreams)

    def match_route(self, exchange: Exchange) -> Reason | None:
        """Match the request against its app's routes, and store its route and plugins in `routed`.

        Forwarded requests are skipped because the first gateway has already routed them.
        """
        vhost = exchange.vhost
        assert vhost is not None
        rules = vhost.config.rules
        platform = self.platform if exchange.variant is None else exchange.variant.platform
        if rules is None and platform == _NO_PLUGINS:
            return None
        if exchange.forward_token is not None or vhost is self._targets.own_vhost:
            return None
        # Rules or plugins that failed to load may restrict access, so they cannot be skipped.
        if platform is None or (rules is not None and not rules.readable):
            exchange.detail = (
                "This gateway cannot load the app's rules: they use a missing policy or a secret "
                "that it cannot decrypt, or a newer version wrote them."
            )
            return Reason.NOT_READY
        has_sign_in = (rules is not None and len(rules.sign_ins) > 0) or signs_in(platform)
        plugins = self.shared_plugins(exchange)
        if has_sign_in:
            if exchange.request.target.startswith(SIGN_IN_PATHS):
                # The gate serves the sign-in endpoints itself, so no route or other plugin applies.
                exchange.routed = Routed(None, (self.sign_in_gate(),))
                return None
            plugins = (self.sign_in_gate(), *plugins)
        if rules is None or not rules.rows or _reads_budgets(exchange, vhost):
            # The app has no routes, or the gateway answers itself. The plugins still run.
            exchange.routed = Routed(None, plugins)
            exchange.routed.is_indirect = self._is_indirect(exchange, vhost, None)
            return None
        if rules.restricts_methods:
            # An override header would let the app run a method that the routes do not allow.
            exchange.request = headers.without_method_overrides(exchange.request)
        request = exchange.request
        sni = exchange.downstream.client_address.server_name
        lines = self.lines_for_routes(exchange, request)
        found = rules.find(
            request.method, exchange.hostname, sni, request.target, lines, exchange.client
        )
        if isinstance(found, RouteMiss):
            exchange.routed = Routed(None, plugins)
            exchange.routed.allow = found.allow
            return found.reason
        routed = exchange.routed = Routed(found, plugins + found.route.plugins)
        routed.is_restricted = rules.is_restricted(
            found, request.method, exchange.hostname, sni, request.target
        )
        routed.is_indirect = self._is_indirect(exchange, vhost, found)
        return None

    def lines_for_routes(self, exchange: Exchange, request: RequestHead) -> list[bytes]:
        """Return the header lines of a request that routes may match on.

        Routes could reveal a credential piece by piece by matching on it, so they see neither a
        visitor's session nor, in a tenant's app, the password of a platform plugin.
        """
        vhost = exchange.vhost
        assert vhost is not None
        rules = vhost.config.rules
        platform = self.platform if exchange.variant is None else exchange.variant.platform
        lines = self.callers.lines_for_routes(request, vhost)
        if (rules is not None and len(rules.sign_ins) > 0) or (platform and signs_in(platform)):
            lines = without_sign_in_cookies(lines)
        if platform and reaches_tenant(vhost):
            lines = without_platform_password(lines, platform)
        return lines

    def _is_indirect(
        self, exchange: Exchange, vhost: VirtualHost, found: FoundRoute | None
    ) -> bool:
        """Return whether a request may reach a page or an app with guards other than its own."""
        request, config = exchange.request, vhost.config
        protection = config.protection
        if protection is not None:
            is_automatic = protection.guards_named_pages and self._targets.is_automatic(
                exchange.hostname
            )
            if protection.may_detour(found, request.method, request.target, is_automatic):
                return True
        if found is None or config.rules is None or not config.rules.apps:
            return False
        for app_id in config.rules.apps.get(found.route.name, ()):
            app = self._targets.table_of(exchange).app(app_id)
            if app is not None and is_guarded(app):
                return True
        return False

    def shared_plugins(self, exchange: Exchange) -> tuple[PluginEntry, ...]:
        """Return the platform and app plugins, which apply to every route."""
        vhost = exchange.vhost
        platform = self.platform if exchange.variant is None else exchange.variant.platform
        if vhost is None and platform and exchange.reason is Reason.UNKNOWN_HOST:
            # Only `error` plugins can run without an app. They customize the error response.
            return tuple([plugin for plugin in platform if plugin.name == "error"])
        if vhost is None or vhost is self._targets.own_vhost:
            return _NO_PLUGINS
        if exchange.forward_token is not None:
            return _NO_PLUGINS  # the first gateway runs the plugins
        rules = vhost.config.rules
        if platform is None or rules is None or not rules.readable:
            # The app has no rules, or they or the platform's plugins have failed to load.
            return platform or _NO_PLUGINS
        return platform + rules.rules.plugins

    def authenticate(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Authenticate the caller if the app's config or a plugin requires it.

        Forwarded requests were authenticated by the first gateway. API keys are always stripped so
        that they never reach a host.
        """
        assert exchange.vhost is not None
        access = exchange.vhost.config.access
        # Without an access config, a forward token or rules, nothing asks who the caller is.
        is_open = access is None and exchange.forward_token is None and exchange.routed is None
        result: Reason | FilterAction | None = None
        # A credential is handled even on an open app, so that it does not reach the host.
        # With a stale state, an open app may have been closed since.
        if (
            not is_open
            or headers.CREDENTIAL in exchange.request.captured
            or self.callers.stale is not None
        ):
            if is_open and exchange.vhost is self._targets.own_vhost:
                return None  # API tokens look like API keys, and the API verifies them itself.
            if exchange.routed is not None and exchange.routed.is_indirect:
                result = self.destinations.identify(exchange, self._authenticate_for_app)
            else:
                result = self.callers.authenticate(exchange, access)
        if exchange.forward_token is None and reaches_tenant(exchange.vhost):
            # A tenant's hosts must not see credentials that are valid elsewhere on the platform.
            self.callers.strip_credentials(exchange)
        return result

    def _authenticate_for_app(self, exchange: Exchange) -> Reason | FilterAction | None:
        assert exchange.vhost is not None
        return self.callers.authenticate(exchange, exchange.vhost.config.access)

    def run_plugins(self, exchange: Exchange) -> Reason | FilterAction | None:
        """Run the plugins of the platform, the app and the route, then the destination's guards."""
        routed = exchange.routed
        if routed is None:
            return None
        result = self.plugins.request(exchange, routed) if routed.plugins else None
        if result is None and routed.is_indirect:
            return self.destinations.protect(exchange, routed)
        return result

    def release_slot(self, exchange: Exchange) -> None:
        """Release the slot of an admitted exchange."""
        assert exchange.vhost is not None
        self._in_flight.remove(exchange.tenant, exchange.vhost.app_id)
        if self._address_shares.requests:  # usually empty, which saves the call
            self._address_shares.release(exchange)


def _divert(exchange: Exchange, vhost: VirtualHost, snapshot: Snapshot) -> Reason | None:
    """Refuse a request for a paused domain, or redirect it to another domain of its app."""
    target = snapshot.diversion(exchange.hostname, vhost.app_id)
    if target is None or exchange.forward_token is not None:
        return None  # the forwarding gateway has decided
    if target == PAUSED:
        return Reason.DOMAIN_PAUSED
    request = exchange.request
    scheme = exchange.downstream.client_address.caller_scheme(request)
    port = request.authority.partition(b":")[2]
    authority = b"%b:%b" % (target, port) if port.isdigit() else target
    path = request.target if request.target.startswith(b"/") else b"/"
    exchange.detail = (b"%b://%b%b" % (scheme, authority, path)).decode("latin-1")
    return Reason.DOMAIN_REDIRECT


def _reads_budgets(exchange: Exchange, vhost: VirtualHost) -> bool:
    """Return whether the request asks for the caller's budgets, which the gateway reports."""
    if vhost.config.access is None:
        return False  # without an access config, the app has no budgets
    return exchange.request.target == BUDGETS_PATH and exchange.request.method == b"GET"


def _bypasses_catalog(exchange: Exchange, vhost: VirtualHost) -> bool:
    """Return whether the app accepts only calls through a model catalog, and this is not one."""
    return vhost.config.catalog_only and exchange.deployed is None


def _connection_share(limit: int, busy: int) -> int:
    """Return how many of `limit` connections one tenant may use while `busy` are in use.

    A tenant may use as many as are still free, but never less than its guaranteed minimum.
    """
    return max(limit - busy, limit // _MIN_CONNECTION_SHARE, 1)


def _is_for_api(exchange: Exchange, snapshot: Snapshot) -> bool:
    """Return whether a request names the gateway itself, on a connection that may reach it."""
    client = exchange.downstream.client_address
    hostname = exchange.hostname
    names_gateway = hostname in snapshot.own or (client.peer_port and hostname == _MACHINE_API)
    if not names_gateway:
        return False
    if client.tunnels_only:
        # This connection may have bypassed a load balancer, so the API is closed to it. The one
        # exception lets a machine recognize itself at its public address.
        return exchange.request.target == b"/api/v3/join/status"
    return True


def _tunnel_or_default(exchange: Exchange, default: Reason | None) -> Reason | FilterAction | None:
    """Return TUNNEL if a request that matches no app is a tunnel handshake, else `default`."""
    return FilterAction.TUNNEL if exchange.request.target == TUNNEL_PATH else default


def _default_catalog(exchange: Exchange, snapshot: Snapshot, app_id: str) -> VirtualHost | None:
    """Return the catalog `app_id` for a model API request to an IP address or `localhost`.

    Other unknown hostnames stay unknown, so that DNS rebinding cannot reach the catalog.
    """
    hostname = exchange.hostname
    is_address = hostname.startswith(b"[") or hostname.replace(b".", b"").isdigit()
    if not (is_address or hostname == b"localhost"):
        return None
    request = exchange.request
    is_ollama_probe = request.method == b"HEAD" and request.target == b"/"
    if not (is_ollama_probe or request.target.startswith((b"/v1/", b"/api/"))):
        return None
    vhost = snapshot.public_app(app_id)
    return vhost if has_catalog(vhost) else None
