"""The data plane of one process: the proxy, its listeners and pools, and feature extensions.

It runs in a worker (`main.py`), and gets its state through topics. The control process has one too,
without listeners or routes, for its own connections to hosts, peers and Redis.
"""

import asyncio
import importlib
import os
import secrets
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from smartgw.base.os import memory
from smartgw.proxy.access_log import AccessLog
from smartgw.proxy.explain import ExplainRequest, Explanation
from smartgw.proxy.limits.budgets import Budget
from smartgw.proxy.limits.meter import RawChargeResult
from smartgw.proxy.limits.redis_discovery import redis_target
from smartgw.proxy.limits.shared_counters import SharedCounters
from smartgw.proxy.limits.shared_table import SharedTable
from smartgw.proxy.limits.span import Span
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.trace_environment import collector_url
from smartgw.proxy.tracer import Tracer
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.avoided_hosts import Avoidance, find_avoided
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.streams import OpenStreams
from smartgw.proxy.worker.table_updater import TableUpdater
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.routing.clusters.placement import DrainedApp
from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.host_candidate import HostResult
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.routing.tunnels import TUNNEL
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_cluster_identity
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw.transport import peer_tls
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.proxy_protocol import HostProtocol, ProtocolFactory, ProxyPreface
from smartgw.transport.listeners import EDGE, HTTP, HTTPS, PEERS, POOL, PRIVATE, ListeningSocket
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.dialer import UNIX, ChallengeFields
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.peer_addresses import GatewayResolver
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pool import probe_after
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.token_bucket import TokenBucket
from smartgw_hosts.tunnel.handshake import REPLICA_ID_BYTES
lazy from smartgw.transport.downstream.certificates import ServerCertificates
lazy from smartgw.transport.upstream.container_pool import create_tunnel_pool
lazy from smartgw.transport.upstream.http2_client import Http2HostPool

_SHARED_RESULTS_PER_SECOND = 50


class ClientListeners:
    """Accepts clients and peers, and drains their connections.

    Attributes:
        server: Tracks and limits the open connections.
        identity: The cluster's key, without which peers cannot connect.
        certificates: The certificates for HTTPS, or None without an HTTPS listener.
        host_protocol: Serves the hosts that connect to the HTTPS listener without a PROXY header.
    """

    def __init__(
        self,
        settings: Settings,
        sockets: Sequence[ListeningSocket],
        proxy: Proxy,
        deadlines: DeadlineChecker,
        bounds: HeadLimits,
    ) -> None:
        self.server = Listener(settings, proxy, asyncio.get_running_loop(), deadlines, bounds)
        self._streams = OpenStreams(self.server)
        self.identity = load_cluster_identity(settings)
        self.certificates: ServerCertificates | None = None
        self.host_protocol: HostProtocol | None = None
        self._settings = settings
        self._sockets = sockets
        self._limits = proxy.limits
        self._protocols: dict[str, ProtocolFactory] = {HTTP: Http1Downstream}
        self._pool_protocol: Callable[[int], asyncio.Protocol] | None = None

    @property
    def has_pool(self) -> bool:
        """Whether this process has sockets for named listeners."""
        return bool(self._sockets_named(POOL))

    def serve_pool(self, protocol: Callable[[int], asyncio.Protocol]) -> None:
        """Set the function that creates a protocol, given a pool port. Call it before `accept`."""
        self._pool_protocol = protocol

    def serve_hosts(self, protocol: HostProtocol) -> None:
        """Serve the hosts that connect to the HTTPS listener without a PROXY header."""
        self.host_protocol = protocol

    def new_protocol(self, scheme: bytes, protocol: ProtocolFactory) -> asyncio.Protocol:
        """Return the protocol for a new client, behind a PROXY header if one is required."""
        if self._settings.listen.proxy_protocol:
            hosts = self.host_protocol if protocol is self._protocols.get(HTTPS) else None
            return ProxyPreface(self.server, scheme, protocol, hosts)
        return protocol(self.server, scheme, None, False)

    def serve_https(self, protocol: ProtocolFactory, certificates: ServerCertificates) -> None:
        """Accept connections on the HTTPS sockets with a protocol. Call it before `accept`."""
        self.certificates = certificates
        self._protocols[HTTPS] = protocol

    def configure(self, settings: Settings) -> None:
        """Apply settings to new connections."""
        self._settings = settings
        self.server.configure(settings)

    async def accept(self) -> None:
        """Start accepting clients."""
        server = self.server
        if server.accepting:
            return
        # Otherwise the first requests would be counted locally while Redis is being connected.
        await self._limits.selector.wait_for_first_connect()
        for name, protocol in self._protocols.items():
            factory = partial(self.new_protocol, name.encode(), protocol)
            await server.listen(self._sockets_named(name), factory)
        for pooled in self._sockets:
            if pooled.name == POOL and self._pool_protocol is not None:
                await server.listen([pooled.socket], partial(self._pool_protocol, pooled.port))
        await server.listen(self._sockets_named(EDGE), self._edge_protocol)
        await server.listen(self._sockets_named(PRIVATE), self._private_protocol)
        peer_sockets = self._sockets_named(PEERS)
        if peer_sockets and self.identity is not None:
            tls = peer_tls.ClusterTls(self.identity, self._settings.cluster)
            await server.listen(peer_sockets, peer_tls.PeerServer(server, tls).protocol)

    async def run_drain_step(self, step: DrainStep) -> None:
        """Run one step of a drain."""
        match step:
            case DrainStep.RETIRE:
                self.server.retiring = True
            case DrainStep.STOP:
                self.server.stop_accepting()
                self._streams.record()
            case DrainStep.RELEASE:
                for listener in self._sockets:
                    listener.close()
            case DrainStep.CLOSE_IDLE:
                self.server.close_idle_connections()
            case DrainStep.ABORT_STREAMS:
                self._streams.abort()
                self._streams.record()
            case DrainStep.ABORT_ALL:
                self.server.abort_all()
            case DrainStep.RESUME:
                self.server.retiring = False
                self._streams.forget()
                await self.accept()

    def _sockets_named(self, name: str) -> list[socket.socket]:
        return [listener.socket for listener in self._sockets if listener.name == name]

    def _edge_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection from the operator's edge proxy."""
        connection = Http1Downstream(self.server, b"http")
        connection.client_address.edge = self._settings.listen.edge_networks
        return connection

    def _private_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection on the private listener."""
        connection = Http1Downstream(self.server, b"http")
        connection.client_address.private = True
        return connection


Endpoints = frozenset[tuple[str, int]]


def new_replica_id() -> str:
    """Return a random value for `ProcessConfig.replica_id`."""
    return secrets.token_hex(REPLICA_ID_BYTES)


@dataclass(frozen=True, slots=True)
class ProcessConfig:
    """The part of a data plane's configuration that is fixed while its process runs.

    Attributes:
        modules: The dotted names of the features' `data` modules.
        own: The gateway's own addresses, which are never dialed as hosts.
        replica_id: Identifies the process to the control plane and to hosts that dial it.
        secret: Random bytes that all processes of the gateway share until it restarts.
        limit_table: The descriptor of the gateway's `SharedTable` in this process.
    """

    modules: tuple[str, ...] = ()
    own: Endpoints = frozenset()
    replica_id: str = field(default_factory=new_replica_id)
    secret: bytes = field(default_factory=secrets.token_bytes, repr=False)
    limit_table: int | None = None


class Extension:
    """Worker-side code of a feature that takes part in the data plane's lifecycle."""

    def start(self) -> None:
        """Start background work."""

    def configure(self, settings: Settings) -> None:
        """Apply reloaded settings."""

    def faults(self) -> Iterable[Finding]:
        """Return current problems. Only called on extensions in the control process."""
        return ()

    async def stop(self) -> None:
        """Release all resources. Called after the listeners close and before the pools close."""


class LocalDataPlane:
    """The data plane of the current process.

    Create it in its event loop, call `start`, publish hosts and apps, and then call
    `listeners.accept`.

    The constructor calls `install(plane)` in each of `process.modules`. That function subscribes to
    topics with `handlers`, registers hooks and filters by calling methods, and may add to
    `extensions`. It should import only what the settings require, because imports cost memory in
    every worker.

    Args:
        sockets: The client sockets, which a final drain closes.
        control: Receives this process's events and calls.
        api: The path of the API's Unix socket, if the gateway's hostnames serve the API.
        challenge: What this process adds to its challenges of hosts. Workers add nothing.
    """

    def __init__(
        self,
        settings: Settings,
        sockets: Sequence[ListeningSocket],
        process: ProcessConfig,
        control: topics.ControlLink,
        api: str | None = None,
        *,
        challenge: ChallengeFields | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.settings = settings
        self.process = process
        self.control = control
        self.handlers = topics.Handlers()
        self.extensions: list[Extension] = []
        self.counters = Counters()
        self.log = AccessLog(settings.log.access)
        self.bounds = HeadLimits()
        self._deadlines = DeadlineChecker(loop, _shortest_timeout(settings))
        self.pools: Pools = Pools(
            settings,
            loop,
            self._deadlines,
            self.bounds,
            on_suspect=partial(control.notify, topics.HOST_UNREACHABLE),
            make_pool=_create_pool,
            url_pool=lambda host: self.routes.urls.pools().pool_for(host),
            challenge=challenge,
        )
        self.pools.dialer.set_gateway_addresses(process.own, frozenset())
        self.links = PeerPools(self.pools)
        self.proxy = Proxy(
            settings,
            self.pools,
            self.counters,
            self.log,
            peers=self.links,
            issuers=self,
            on_stale_clusters=partial(control.notify, topics.CLUSTERS_STALE, None),
            on_write_refused=partial(control.notify, topics.WRITE_REFUSED),
            on_key_used=partial(control.notify, topics.API_KEY_USED),
        )
        self._api = api
        self.proxy.serve_api(_api_vhost(api))
        self.listeners = ClientListeners(
            settings, sockets, self.proxy, self._deadlines, self.bounds
        )
        overload = self.listeners.server.overload
        overload.holder_sources.append(partial(self.pools.holders, overload.socket_bytes))
        self.routes = TableUpdater(settings, self.proxy, self.listeners.server, self.handlers)
        self._keyring: Keyring | None = None
        self._resolver = GatewayResolver(
            partial(self.pools.dialer.set_gateway_addresses, process.own), self.pools.dialer.peers
        )
        self._tracer: Tracer | None = None
        self._set_bounds()
        self._result_budget = TokenBucket(_SHARED_RESULTS_PER_SECOND, _SHARED_RESULTS_PER_SECOND)
        if settings.processes.workers > 1:
            self.pools.on_result = self._share_result
        self.handlers.subscribe(topics.HOST_RESULT, self._record_shared_result)
        self.handlers.subscribe(topics.MEMORY_ADJUSTMENT, overload.adjust)
        self.handlers.subscribe(topics.CLUSTERS, self._set_clusters)
        self.handlers.subscribe(topics.SIBLINGS, self._set_siblings)
        self.handlers.subscribe(topics.API_KEYS, self.proxy.filters.callers.update_keys)
        self.handlers.subscribe(
            topics.API_TOKEN_DIGESTS, partial(topics.merge_into, self.proxy.limits.api_tokens)
        )
        self.handlers.subscribe(topics.ACCESS_STALE, self.proxy.filters.callers.set_stale)
        self.handlers.subscribe(topics.HAS_SIBLINGS, self.proxy.limits.selector.set_has_siblings)
        if process.limit_table is None:  # otherwise the control process switches the table
            self.handlers.subscribe(topics.IS_ALONE, self.proxy.limits.selector.set_alone)
        self.handlers.handle(topics.CHARGE_BUDGETS, self._charge_budgets)
        self.handlers.handle(topics.EXPLAIN, self._explain)
        self.handlers.handle(topics.DRAINED_APPS, self._drained_apps)
        self.handlers.handle(topics.FAILING_URLS, self.routes.urls.failing)
        self.handlers.handle(topics.LOST_HOSTS, self._lost_hosts)
        self.handlers.handle(topics.AVOIDED_HOSTS, self._avoided_hosts)
        self.handlers.handle(topics.BUSY_HOST_CAUSES, self._busy_host_causes)
        self.handlers.handle(topics.MEMORY_HOLDERS, self._memory_holders)
        self.handlers.handle(topics.HOST_REQUESTS, self._host_requests)
        self.handlers.handle(topics.HOST_COUNT, self._host_count)
        for module in process.modules:
            importlib.import_module(module).install(self)

    def start(self) -> None:
        """Start the timeouts, the access log, the connection to Redis and the extensions.

        Raises:
            OSError: The access log or a file of the Redis settings cannot be opened.
        """
        self.log.start()
        self._deadlines.start()
        settings, redis = self.settings, redis_target(self.settings)
        store = None
        if redis is not None:
            timeout, window = settings.redis.timeout, settings.rate_limits.window
            store = SharedCounters(
                redis,
                settings.cluster,
                timeout,
                window,
                self.counters,
                settings.redis.max_keys_per_tenant,
            )
        if self.process.limit_table is not None:
            table = SharedTable(self.process.limit_table, Span.of(settings.rate_limits.window))
            is_control_process = isinstance(self.control, topics.Handlers)
            self.proxy.limits.selector.share(table, reports_callers=is_control_process)
        self.proxy.limits.selector.start(store)
        for extension in self.extensions:
            extension.start()
        self._configure_tracing()
        memory.tune_for_traffic()

    def reload(self, settings: Settings, api: str | None) -> None:
        """Apply settings to new requests."""
        self.settings = settings
        self._set_bounds()
        self._deadlines.configure(_shortest_timeout(settings))
        if api != self._api:
            # Requests in flight recognize the API's virtual host by its identity.
            self._api = api
            self.proxy.serve_api(_api_vhost(api))
        for part in (self.pools, self.proxy, self.listeners, self.routes):
            part.configure(settings)
        for extension in self.extensions:
            extension.configure(settings)
        self._configure_tracing()
        self.log.reopen()

    async def stop(self) -> None:
        """Abort everything that is still in progress."""
        await self.routes.stop()
        self.listeners.server.close()
        if self._tracer is not None:
            await self._tracer.stop()
        for extension in self.extensions:
            await extension.stop()
        self.links.close()
        await self._resolver.tasks.close()
        self.routes.urls.close()
        await self.pools.close()
        self._deadlines.stop()
        await self.proxy.filters.plugins.stop()
        await self.proxy.filters.callers.stop()
        await self.proxy.limits.selector.stop()
        await self.log.stop()

    def take_traffic(self) -> TrafficCounts:
        """Return the counts and the usage since the last call."""
        traffic = self.log.take_traffic()
        traffic.usage = self.proxy.usage.take(self.proxy.targets.snapshot)
        traffic.visited = self.proxy.targets.visits.take()
        return traffic

    def faults(self) -> Iterator[Finding]:
        """Yield the problems reported by the extensions."""
        for extension in self.extensions:
            yield from extension.faults()

    async def issuer_keys(self, issuer: str, kid: str | None) -> tuple[bytes | None, bool]:
        """Request an issuer's keys from the control plane, as the proxy's `IssuerSource`."""
        return await self.control.call(topics.ISSUER_KEYS, (issuer, kid))

    def _configure_tracing(self) -> None:
        traces = self.settings.traces
        url = collector_url(traces.url, os.environ)
        if url is not None and self._tracer is None:
            self._tracer = Tracer(self.settings)
        if self._tracer is not None:
            self._tracer.configure(url, traces.sample_rate)
        self.proxy.filters.set_tracer(None if url is None else self._tracer)

    def _set_siblings(self, siblings: SiblingTable) -> None:
        self.links.siblings = siblings
        self.proxy.targets.waiter.restarts.siblings_changed(siblings, self.pools.loop.time())

    def _set_clusters(self, view: ClusterView) -> None:
        self.proxy.set_clusters(view)
        self._resolver.update(view)
        identity = self.listeners.identity
        if identity is not None:
            keys = {**view.keys, view.own_id: view.own_keys}
            self._keyring = Keyring(self.settings.cluster, (identity,), keys, self._keyring)
            self.listeners.server.update_keyring(self._keyring)
            self.links.update(view, self._keyring)

    def _share_result(self, result: HostResult) -> None:
        if not self._result_budget.take(self.pools.loop.time()):
            self.control.notify(topics.HOST_RESULT, (self.process.replica_id, result))

    def _record_shared_result(self, event: tuple[str, HostResult]) -> None:
        sender, result = event
        if sender == self.process.replica_id:
            return
        address = result.address
        pool = self.pools.find(result.host_id, address) or self.routes.urls.find(address)
        if pool is not None:
            score = pool.score_for(result.app_id)
            score.record(result.fault, result.seconds, result.client, self.pools.loop.time())

    async def _explain(self, query: ExplainRequest) -> dict[str, Any] | None:
        """Explain how a request would be routed."""
        now = asyncio.get_running_loop().time()
        client = Http1Downstream(self.listeners.server, query.scheme.encode(), query.client)
        timeout = self.listeners.server.timeouts.response_head
        return await Explanation(self.proxy, query, now).build(client, self.bounds, timeout)

    async def _charge_budgets(
        self, charges: list[list[topics.PlainBudget]]
    ) -> list[RawChargeResult]:
        meter = self.proxy.limits.meter
        results = [meter.charge_raw([Budget(*fields) for fields in each]) for each in charges]
        return [result if isinstance(result, tuple) else await result for result in results]

    async def _drained_apps(self, _: None) -> dict[str, DrainedApp]:
        return self.proxy.targets.fence.drain()

    async def _busy_host_causes(self, _: None) -> list[str]:
        return self.pools.causes.addresses(self.pools.loop.time())

    async def _memory_holders(self, _: None) -> list[str]:
        return self.listeners.server.overload.memory_holders.addresses(self.pools.loop.time())

    async def _lost_hosts(self, _: None) -> tuple[str, list[str]]:
        return self.process.replica_id, self.pools.lost_hosts()

    async def _avoided_hosts(self, _: None) -> list[Avoidance]:
        pools = self.pools.scored() + self.routes.urls.scored()
        return await find_avoided(pools, self.routes.snapshot, self.pools.loop.time())

    async def _host_requests(self, host_id: str) -> tuple[int, int]:
        return self.pools.requests_at(host_id)

    async def _host_count(self, app_id: str) -> int:
        vhost = self.routes.snapshot.app(app_id)
        return 0 if vhost is None else len(vhost.hosts)

    def _set_bounds(self) -> None:
        # All connections share this one object.
        limits, bounds = self.settings.limits, self.bounds
        bounds.head = limits.header_bytes
        bounds.fields = limits.headers
        bounds.field_line = limits.header_line_bytes
        bounds.target = limits.uri_bytes


def _create_pool(pools: Pools, host: HostEntry) -> HostPool:
    """Return the connection pool for a host."""
    if host.address == TUNNEL:
        return create_tunnel_pool(pools, host)
    if not host.http2:
        return HostPool(pools, host)
    return Http2HostPool(pools, host)


def _api_vhost(api: str | None) -> VirtualHost | None:
    return (
        None
        if api is None
        else VirtualHost("", (HostEntry("api", UNIX + api, key=None, weight=1),))
    )


def _shortest_timeout(settings: Settings) -> float:
    deadlines = settings.timeouts
    return min(
        deadlines.request_headers,
        deadlines.request_body_idle,
        deadlines.keepalive,
        deadlines.response_headers,
        deadlines.response_body_idle,
        deadlines.websocket_idle,
        settings.upstream.idle_timeout,
        probe_after(settings),
    )


def own_endpoints(sockets: Iterable[socket.socket]) -> Endpoints:
    """Return the IP addresses and ports of listening TCP sockets."""
    return frozenset(
        (sock.getsockname()[0], sock.getsockname()[1])
        for sock in sockets
        if sock.family in (socket.AF_INET, socket.AF_INET6)
    )
