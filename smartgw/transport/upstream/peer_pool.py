"""Keep-alive connections to peer gateways: handshake, forward tokens and pool.

The pool balances requests among the gateways of a peer, and closes connections when the list of
clusters changes.
"""

import asyncio
import logging
import os
import random
import ssl
import time
from collections.abc import Mapping
from typing import cast

from smartgw.base.certificate_keys import peer_public_key
from smartgw.base.errors import Reason
from smartgw.routing.clusters.forward_tokens import (
    MAX_REMAINING_MS,
    NONCE_BYTES,
    Keyring,
    TokenSigner,
)
from smartgw.routing.clusters.peer_hello import ASKS_FOR_CHANGES, PATH, HelloResult, finish, hello
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.routing.clusters.recent_moves import MissedMoves
from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import PENDING_LIMIT, SAFE_METHODS, Exchange, UpstreamStream
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.http1_client import ForwardSigner, UpstreamConnection
from smartgw.transport.upstream.pool import REASON_FOR_PROOF, ExchangePool, PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts import pinned_tls
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.ownership.clusters import DirectoryCluster, GatewayAddress
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.system import use_bbr_if_distant

# The receiver announces its idle timeout. The sender closes earlier, which leaves time for a
# request that is already in transit.
_IDLE_TIMEOUT_FRACTION = 0.8


class PeerHandshake(ForwardSigner):
    """The handshake and token signer of one peer connection. See `http1_client.py`.

    Attributes:
        key: the id of the key that both sides proved, None before the handshake.
        idle_timeout: seconds that the connection may stay idle.
        result: the peer's verified response, which answers `generation` if that was given.
    """

    __slots__ = (
        "_cluster",
        "_counter",
        "_gateway",
        "_generation",
        "_keyring",
        "_loop",
        "_nonce",
        "_offset_ms",
        "_signer",
        "_url",
        "idle_timeout",
        "key",
        "result",
    )

    def __init__(
        self,
        cluster: DirectoryCluster,
        gateway: GatewayAddress,
        keyring: Keyring,
        loop: asyncio.AbstractEventLoop,
        generation: int | None = None,
    ) -> None:
        self._generation = generation
        self.result: HelloResult | None = None
        self._cluster = cluster
        self._gateway = gateway
        self._url = gateway.url
        self._keyring = keyring
        self._loop = loop
        self._nonce = b""
        self._counter = 0
        self._offset_ms = 0
        self.idle_timeout = 0.0
        self.key: bytes | None = None
        self._signer: TokenSigner | None = None

    def build_request(self, transport: asyncio.Transport) -> bytes | Verdict:
        """Return the handshake request, or a failure if the TLS key is not the peer's."""
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if tls is not None and peer_public_key(tls) not in self._cluster.keys:
            return Verdict(Proof.BAD_SIGNATURE, "the peer's TLS key is not listed in the directory")
        use_bbr_if_distant(transport.get_extra_info("socket"))
        # Use a new nonce for each connection, because a name may first resolve to the wrong server.
        self._nonce = os.urandom(NONCE_BYTES)
        value = hello(self._keyring, self._cluster.id, self._nonce, self._generation)
        if value is None:
            return Verdict(Proof.REFUSED, "the directory lists no key for this peer")
        host = format_authority(self._gateway.host, self._gateway.port).encode()
        return (
            b"POST %b HTTP/1.1\r\nHost: %b\r\nx-smartgw-peer-hello: %b\r\nContent-Length: 0\r\n\r\n"
        ) % (PATH, host, value)

    def verify(self, status: int, body: bytes) -> Verdict:
        if status != 200:
            hint = (
                ": the peer does not list this cluster's key, or has not loaded the directory yet"
            )
            return Verdict(Proof.BAD_STATUS, f"status {status}{hint if status == 404 else ''}")
        result = finish(
            body.strip(), self._keyring, self._cluster.id, self._nonce, self._generation
        )
        if not isinstance(result, HelloResult):
            return Verdict(
                Proof.BAD_SIGNATURE,
                f"the peer failed to prove that it holds its cluster's key: {result.value}",
            )
        self.key = result.key.key_id
        self.result = result
        self._signer = TokenSigner(result.key, result.nonce)
        self.idle_timeout = result.idle_timeout * _IDLE_TIMEOUT_FRACTION
        self._offset_ms = result.time_ms - int(self._loop.time() * 1000)
        return Verdict(Proof.OK)

    def head(self, exchange: Exchange, request: RequestHead) -> bytes:
        signer, view = self._signer, exchange.view
        target, kind = exchange.target, exchange.to_peer
        assert signer is not None, "requests are sent only after the handshake"
        assert target is not None, "a request must be routed before it is forwarded"
        assert kind is not None, "the router must set the forwarding reason"
        assert view is not None, "peer connections require a cluster directory"
        directory_hash = view.directory_hash
        assert directory_hash is not None, "peer connections require a cluster directory"
        now = self._loop.time()
        remaining_ms = int((exchange.response_deadline - now) * 1000)
        self._counter += 1
        exchange.track_attempts().peer_url = self._url
        scheme = None if exchange.routed is None else exchange.routed.scheme
        token = signer.seal(
            kind,
            scheme or exchange.downstream.client_address.caller_scheme(request),
            directory_hash,
            exchange.client,
            target.app_id,
            int(now * 1000) + self._offset_ms,
            max(0, min(remaining_ms, MAX_REMAINING_MS)),
            self._counter,
            request.method,
            request.authority,
            request.target,
            None if exchange.routed is None else _selected_hosts(exchange, target),
            exchange.consumer,
            # The flag matters only to apps with an access config.
            target.config.access is not None and exchange.private,
            None if target.placement_line is None else _owner_epoch(exchange, target),
            None if exchange.vhost is None else exchange.vhost.config.named_policy,
        )
        return headers.forward_head(
            request, token, exchange.forwarding, exchange.request_id, exchange.upgrade
        )


def _is_plain_read(exchange: Exchange) -> bool:
    return exchange.request.method in SAFE_METHODS and exchange.upgrade is None


def _owner_epoch(exchange: Exchange, target: VirtualHost) -> int | None:
    """Return the ownership epoch for a write or an upgrade, which a move pauses."""
    if _is_plain_read(exchange) or exchange.deployed is not None:
        return None
    return target.config.owner_epoch


def _selected_hosts(exchange: Exchange, target: VirtualHost) -> HostSubset | None:
    """Return the hosts that a route selected, or None if the hostname is enough for the peer."""
    if isinstance(target.upstream, HostSubset):
        return target.upstream
    vhost = exchange.vhost
    return None if vhost is None or vhost.app_id == target.app_id else HostSubset()


# An unreachable gateway is retried in the background, so that no request waits for a gateway that
# is still down.
_PROBE_SECONDS = 5.0

_AVOID_SECONDS = 2.0
"""Seconds for which a gateway that had no host for an app receives no requests for that app."""
_AVOID_LARGE_SECONDS = 60.0
"""Like `_AVOID_SECONDS`, but for requests whose body may be too large to resend."""
_MAX_AVOIDED_APPS = 4096
_MAX_SUBSETS = 16
"""Maximum number of pools for subsets of one peer's gateways."""

INITIAL_DIAL_WINDOW, _MAX_DIAL_WINDOW = 32, 256
"""The initial and the maximum size of a `DialWindow`."""
_BUSY = Verdict(Proof.UNREACHABLE, "too many handshakes in progress")
"""The verdict for a dropped handshake that is retried. No request fails, and the gateway stays in
use.
"""

_log = logging.getLogger(__name__)


class DialWindow:
    """Limits concurrent TLS handshakes with a gateway to `size`.

    Handshakes from all peers share that gateway's CPU and its handshake limit, so the window grows
    and shrinks like TCP's congestion window (RFC 5681 3.1).
    """

    __slots__ = ("_halved_at", "size")

    def __init__(self) -> None:
        self.size = INITIAL_DIAL_WINDOW
        self._halved_at = 0.0

    def succeed(self, *, wanted: bool) -> None:
        """Grow the window if requests are still waiting (`wanted`), and reset it otherwise."""
        self.size = min(self.size + 1, _MAX_DIAL_WINDOW) if wanted else INITIAL_DIAL_WINDOW

    def back_off(self, started: float, now: float) -> bool:
        """Halve the window after a dropped handshake. Return False if it cannot shrink further.

        All handshakes that started before the last halving count as a single loss.
        """
        if started < self._halved_at:
            return True
        if self.size == 1:
            self.size = INITIAL_DIAL_WINDOW
            return False
        self.size = self.size // 2
        self._halved_at = now
        return True


class GatewayEndpoint(PoolEndpoint):
    """One gateway of a peer.

    Attributes:
        failing: the last error, or empty.
        probed: the gateway is scheduled for background checks.
        probing: a background check is in progress.
        window: limits `dialing` if the connections use TLS.
    """

    __slots__ = ("failing", "gateway", "probed", "probing", "window")

    def __init__(self, pool: PeerPool, gateway: GatewayAddress) -> None:
        super().__init__(pool)
        self.gateway = gateway
        self.failing = ""
        self.probed = False
        self.probing = False
        self.window = DialWindow()


class PeerPool(ExchangePool):
    """The connections to the gateways of one peer cluster.

    All gateways in a pool share one queue. Requests that must avoid some gateways therefore use a
    separate pool that omits the `excluded` URLs.
    """

    __slots__ = (
        "_cluster",
        "_gateways",
        "_hostless",
        "_keyring",
        "_peer_pools",
        "_retired",
        "_subsets",
        "excluded",
    )

    def __init__(
        self,
        peer_pools: PeerPools,
        cluster: DirectoryCluster,
        keyring: Keyring,
        excluded: frozenset[str],
    ) -> None:
        super().__init__(peer_pools.pools, cluster_id=cluster.id)
        self.is_sibling = cluster.id == peer_pools.own_id
        self.excluded = excluded
        self._subsets: dict[frozenset[str], PeerPool] = {}
        # By app and gateway URL: when the gateway last reported that it has no host for the app.
        self._hostless: dict[str, dict[str, float]] = {}
        self._peer_pools = peer_pools
        self._retired: list[GatewayEndpoint] = []
        self._gateways: list[GatewayEndpoint] = []
        self.update(cluster, keyring)

    def _set_gateways(self, gateways: list[GatewayEndpoint]) -> None:
        self._gateways = gateways
        self.endpoints = list(gateways)

    # ---- gateways without hosts for an app ----

    def for_app(self, app_id: str, request: RequestHead) -> PeerPool:
        """Return the pool for a request, which avoids gateways that have no host for its app."""
        if not self._hostless:
            return self
        reported = self._hostless.get(app_id)
        if reported is None:
            return self
        now = self.pools.loop.time()
        recent = _reported_since(reported, now - _AVOID_LARGE_SECONDS)
        if not recent:
            del self._hostless[app_id]
            return self
        subset = None if 0 <= request.length <= PENDING_LIMIT else self._subset(recent)
        return subset or self._subset(_reported_since(reported, now - _AVOID_SECONDS)) or self

    def had_no_host(self, exchange: Exchange) -> PeerPool | None:
        """Record that the gateway that responded has no host for the exchange's app.

        Returns:
            The pool of the gateways that may still have a host, or None. Each such pool excludes
            more gateways than the last, so a request visits a gateway at most once.
        """
        used = exchange.pool
        target = exchange.target
        if len(self._gateways) < 2 or target is None or not isinstance(used, PeerPool):
            return None
        now = self.pools.loop.time()
        previous = self._hostless.pop(target.app_id, {})
        reported = {
            url: reported_at
            for url, reported_at in previous.items()
            if reported_at > now - _AVOID_LARGE_SECONDS
        }
        reported[exchange.track_attempts().peer_url] = now
        if len(self._hostless) >= _MAX_AVOIDED_APPS:
            del self._hostless[next(iter(self._hostless))]
        self._hostless[target.app_id] = reported
        return self._subset(used.excluded | _reported_since(reported, now - _AVOID_SECONDS))

    def only(self, urls: frozenset[str]) -> PeerPool | None:
        """Return the pool of just these gateways, or None if none of them is working."""
        excluded = frozenset([gate.gateway.url for gate in self._gateways]) - urls
        if excluded:
            return self._subset(excluded)
        return None if self.all_suspect() else self

    def _subset(self, excluded: frozenset[str]) -> PeerPool | None:
        """Return the pool without these gateways, or None if no working gateway would be left."""
        if not excluded or all(
            candidate.failing or candidate.gateway.url in excluded for candidate in self._gateways
        ):
            return None
        subset = self._subsets.get(excluded)
        if subset is not None:
            return None if subset.all_suspect() else subset
        if len(self._subsets) >= _MAX_SUBSETS:
            unused = [key for key, pool in self._subsets.items() if not pool.outstanding]
            if not unused:
                return None
            self._subsets.pop(unused[0]).retire()
        subset = PeerPool(self._peer_pools, self._cluster, self._keyring, excluded)
        self._subsets[excluded] = subset
        return subset

    # ---- choosing a gateway and a connection ----

    def acquire(self, exchange: Exchange) -> UpstreamStream | None:
        if len(self._gateways) < 2:
            return super().acquire(exchange)
        now = self.pools.loop.time()
        first, second = self._pick_two()
        connection = first.take(exchange, now) or second.take(exchange, now)
        if connection is None:
            self.enqueue(exchange)
        return connection

    def _pick_two(self) -> tuple[GatewayEndpoint, GatewayEndpoint]:
        """Pick two gateways to try, preferring working ones, with the less loaded first."""
        gateways = self._gateways
        working = [gate for gate in gateways if not gate.failing]
        if len(working) == 1:
            return working[0], random.choice([gate for gate in gateways if gate.failing])
        first, second = random.sample(working or gateways, 2)
        return (first, second) if first.load <= second.load else (second, first)

    def has_other_endpoint(self, since: float) -> bool:
        return any(not gate.failing and gate.last_response > since for gate in self._gateways)

    def unanswered(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection, now: float
    ) -> float:
        others = [gate for gate in self._gateways if gate is not endpoint and not gate.failing]
        if others:
            # Check another gateway now, so that no time is lost if the whole cluster is down.
            random.choice(others).check_liveness(now)
        return endpoint.check_liveness(now)

    # ---- opening ----

    def needs_connection(self) -> bool:
        return super().needs_connection() and bool(self._choices())

    def open_connection(self) -> None:
        self.open_at(min(self._choices(), key=lambda gate: (gate.load, random.random())))

    def usable_endpoints(self) -> list[PoolEndpoint]:
        working: list[PoolEndpoint] = [gate for gate in self._gateways if not gate.failing]
        return working or self.endpoints

    def _choices(self) -> list[GatewayEndpoint]:
        """Return the gateways to dial now. A busy healthy gateway is preferred to a failing one."""
        gateways = [gate for gate in self._gateways if not gate.failing] or self._gateways
        return [
            gate for gate in gateways if gate.needs_connection() and not self._is_window_full(gate)
        ]

    def _is_window_full(self, gate: GatewayEndpoint) -> bool:
        return gate.dialing >= gate.window.size and not self._cluster.plain

    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        """Open a peer connection, which is always verified. `prove` marks a health check."""
        gate = cast("GatewayEndpoint", endpoint)
        handshake = PeerHandshake(self._cluster, gate.gateway, self._keyring, self.pools.loop)
        tls = None if self._cluster.plain else self._peer_pools.tls
        started, last_response = time.monotonic(), gate.last_response
        try:
            return await self.pools.dialer.dial_gateway(gate.gateway, tls, handshake, handshake)
        except ConnectFailed as failed:
            if gate.last_response > last_response:
                busy = failed.dropped or failed.silent
            else:
                # A smaller window would not help a single request, and would delay its failover.
                busy = failed.dropped and len(self.waiting) > 1
            if prove or tls is None or gate.failing or not busy:
                raise
            if not gate.window.back_off(started, time.monotonic()):
                raise
            self.count_failure(failed.verdict)
            raise ConnectFailed(_BUSY) from None

    def answered(self) -> None:
        self.pools.handler.peer_responded(self.cluster_id)

    def opened(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection | None, verdict: Verdict
    ) -> bool:
        # The directory may have changed while connecting.
        unlisted = connection is not None and not self._is_listed(connection)
        if endpoint.retired or unlisted or verdict is _BUSY:
            if connection is not None:
                connection.close()
            self.dial()
            return False
        return super().opened(endpoint, connection, verdict)

    def _is_listed(self, connection: UpstreamConnection) -> bool:
        """Return whether the key of a connection is still in the directory."""
        handshake = connection.signer
        return not isinstance(handshake, PeerHandshake) or handshake.key in self._keyring.offers(
            self.cluster_id
        )

    def adopt(self, endpoint: PoolEndpoint, connection: UpstreamConnection) -> None:
        gate = cast("GatewayEndpoint", endpoint)
        if gate.failing:
            gate.failing = ""
            _log.info(
                "Gateway %s of cluster %s is reachable again", gate.gateway.url, self.cluster_id
            )
        self.pools.handler.counters.peer_connections_opened += 1
        handshake, idle_timeout = connection.signer, self.pools.idle
        if isinstance(handshake, PeerHandshake):
            idle_timeout = min(idle_timeout, handshake.idle_timeout)
        endpoint.adopt(connection, idle_timeout)
        gate.window.succeed(wanted=bool(self.waiting))
        # Dial twice: to replace this handshake, and because the window has grown by one.
        self.dial()
        self.dial()

    def handle_failure(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        if verdict.reason is Proof.TIMEOUT and self.all_suspect():
            # A read's client may not wait for one timeout per gateway. A request that its client
            # abandons does not count toward opening the circuit, so no read would ever fail over.
            self._fail_waiting_reads(REASON_FOR_PROOF[verdict.reason])
        super().handle_failure(endpoint, verdict)
        if self.all_suspect() and len(self.waiting) > sum(gate.dialing for gate in self._gateways):
            # Otherwise, requests without their own handshake would wait through one failure after
            # another.
            self.fail_waiting(REASON_FOR_PROOF[verdict.reason])

    def _fail_waiting_reads(self, reason: Reason) -> None:
        reads = [exchange for exchange in self.waiting if _is_plain_read(exchange)]
        for exchange in reads:
            self.waiting.discard(exchange)
        for exchange in reads:
            self.pools.handler.attempt_failed(exchange, reason)

    def count_failure(self, verdict: Verdict) -> None:
        self.pools.handler.counters.peer_connection_failures[verdict.reason] += 1

    # ---- gateways that fail ----

    def mark_suspect(self, endpoint: PoolEndpoint, error: str) -> None:
        gate = cast("GatewayEndpoint", endpoint)
        if not gate.failing:
            _log.warning(
                "Cannot connect to gateway %s of cluster %s: %s",
                gate.gateway.url,
                self.cluster_id,
                error,
            )
        gate.failing = error
        if not gate.probed:
            gate.probed = True
            self.pools.loop.call_later(_PROBE_SECONDS, self._probe, gate)

    def all_suspect(self) -> bool:
        return all(gate.failing for gate in self._gateways)

    def _probe(self, gate: GatewayEndpoint) -> None:
        """Check a failed gateway periodically, until it recovers or leaves the directory."""
        gate.probed = bool(gate.failing) and not gate.retired
        if not gate.probed:
            return
        self.pools.loop.call_later(_PROBE_SECONDS, self._probe, gate)
        if not gate.dialing and not gate.probing and self.pools.make_room():
            gate.probing = True
            self.pools.dialing += 1
            self.pools.spawn(self._run_probe(gate))

    async def _run_probe(self, gate: GatewayEndpoint) -> None:
        connection, verdict = (
            None,
            Verdict(Proof.UNREACHABLE, "the connection attempt was cancelled"),
        )
        try:
            connection = await self.connect(gate, prove=True)
        except ConnectFailed as failed:
            verdict = failed.verdict
        finally:
            gate.probing = False
            self.pools.dialing -= 1
            self.opened(gate, connection, verdict)
            self.pools.assign_free_slots()

    async def check_gateways(self, *, all_gateways: bool) -> dict[str, str]:
        """Connect to one gateway, or to all, and return the errors by gateway URL.

        This does not affect how requests are routed.
        """
        gateways = (
            self._gateways
            if all_gateways or not self._gateways
            else [random.choice(self._gateways)]
        )
        verdicts = await asyncio.gather(*map(self._check_gateway, gateways))
        return {
            gate.gateway.url: verdict.value
            for gate, verdict in zip(gateways, verdicts, strict=True)
            if verdict not in (Proof.OK, Proof.NOT_TRIED)
        }

    async def _check_gateway(self, gate: GatewayEndpoint) -> Proof:
        try:
            connection = await self.connect(gate, prove=True)
        except ConnectFailed as error:
            return error.verdict.reason
        connection.close()
        return Proof.OK

    async def missed_moves(self, gateway: GatewayAddress, generation: int) -> MissedMoves | None:
        """Return the moves that a gateway has applied after a generation, or None on failure."""
        result = await self._query(gateway, generation)
        return None if result is None else result.missed_moves

    async def missed_changes(
        self, gateway: GatewayAddress, generation: int
    ) -> MissedChanges | None:
        """Return what a gateway knows of the changes after a generation, or None on failure."""
        result = await self._query(gateway, generation + ASKS_FOR_CHANGES)
        return None if result is None else result.missed_changes

    async def _query(self, gateway: GatewayAddress, generation: int) -> HelloResult | None:
        handshake = PeerHandshake(
            self._cluster, gateway, self._keyring, self.pools.loop, generation
        )
        tls = None if self._cluster.plain else self._peer_pools.tls
        try:
            connection = await self.pools.dialer.dial_gateway(gateway, tls, handshake, handshake)
        except ConnectFailed:
            return None
        connection.close()
        return handshake.result

    # ---- directory changes ----

    def update(self, cluster: DirectoryCluster, keyring: Keyring) -> None:
        """Apply a new list of clusters.

        Connections to removed gateways, or with removed keys, finish their requests and get no new
        ones.
        """
        self._cluster = cluster
        self._keyring = keyring
        previous = {gate.gateway: gate for gate in self._gateways}
        listed = [candidate for candidate in cluster.gateways if candidate.url not in self.excluded]
        self._set_gateways(
            [previous.get(candidate) or GatewayEndpoint(self, candidate) for candidate in listed]
        )
        for excluded, subset in list(self._subsets.items()):
            if all(candidate.url in excluded for candidate in listed):
                del self._subsets[excluded]
                subset.retire()
            else:
                subset.update(cluster, keyring)
        for gate in previous.values():
            if gate not in self._gateways:
                self._retire(gate)
        for gate in self._gateways:
            unlisted = [
                candidate for candidate in gate.connections if not self._is_listed(candidate)
            ]
            if unlisted:
                self._retire_connections(gate, unlisted)
        if self.waiting:
            self.dial()

    def retire(self) -> None:
        """Stop accepting requests, because the peer has left the directory."""
        previous = self._gateways
        self._set_gateways([])
        for gate in previous:
            self._retire(gate)
        self.fail_waiting(Reason.NO_UPSTREAM)
        for subset in list(self._subsets.values()):
            subset.retire()

    def _retire(self, gate: GatewayEndpoint) -> None:
        gate.retired = True
        gate.close_idle()
        self._retired.append(gate)

    def _retire_connections(
        self, gate: GatewayEndpoint, connections: list[UpstreamConnection]
    ) -> None:
        """Let these connections finish their requests, and then close them."""
        retiring = GatewayEndpoint(self, gate.gateway)
        for connection in connections:
            gate.connections.discard(connection)
            gate.shares.release(connection)
            retiring.connections.add(connection)
            connection.owner = retiring
            if connection in gate.idle:
                gate.idle.remove(connection)
                retiring.idle.append(connection)
        self._retire(retiring)

    def is_open(self) -> bool:
        return super().is_open() or any(candidate.connections for candidate in self._retired)

    def lost(self) -> None:
        self._retired = [gate for gate in self._retired if gate.connections]
        super().lost()

    def cut(self) -> None:
        """Abort all connections and their requests."""
        for gate in (*self._gateways, *self._retired):
            for connection in list(gate.connections):
                connection.abort_all()
        for subset in list(self._subsets.values()):
            subset.cut()


def _reported_since(reported: dict[str, float], start: float) -> frozenset[str]:
    """Return the URLs of the gateways that reported after `start`."""
    return frozenset(url for url, reported_at in reported.items() if reported_at > start)


class PeerPools:
    """The connections of this process to all peers, and to the gateways of its own cluster."""

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self.siblings = SiblingTable({})
        self.own_id = ""
        self._pools_by_cluster: dict[str, PeerPool] = {}
        self._peers: Mapping[str, DirectoryCluster] = {}
        self._keyring: Keyring | None = None
        self.tls = pinned_tls.pinned_client_context()

    def get(self, cluster_id: str) -> PeerPool | None:
        """Return the pool for a peer.

        Return None if the peer has left the directory, or if the two clusters share no key.
        """
        get = self._pools_by_cluster.get(cluster_id)
        if get is None:
            cluster, keyring = self._peers.get(cluster_id), self._keyring
            if cluster is not None and keyring is not None and keyring.offers(cluster_id):
                get = self._pools_by_cluster[cluster_id] = PeerPool(
                    self, cluster, keyring, frozenset()
                )
        return get

    def sibling_pool(
        self, target: VirtualHost, deployment: str, tried: frozenset[str] = frozenset()
    ) -> PeerPool | None:
        """Return the pool of the working siblings that have a tunnel for a target, or None.

        Args:
            deployment: the request's model deployment, or empty.
            tried: the URLs of siblings to leave out.
        """
        if not self.siblings.apps or target.external:
            return None
        subset = target.upstream if isinstance(target.upstream, HostSubset) else None
        urls = self.siblings.serving(target.app_id, subset, deployment) - tried
        pool = self.get(self.own_id) if urls else None
        return None if pool is None else pool.only(urls)

    def update(self, view: ClusterView, keyring: Keyring) -> None:
        """Apply a new list of clusters and its keys."""
        own = view.own_cluster
        self.own_id = view.own_id
        self._peers = view.peers if own is None else {**view.peers, own.id: own}
        self._keyring = keyring
        for cluster_id, pool in list(self._pools_by_cluster.items()):
            cluster = self._peers.get(cluster_id)
            if cluster is None or not keyring.offers(cluster_id):
                del self._pools_by_cluster[cluster_id]
                pool.retire()
            else:
                pool.update(cluster, keyring)

    def close(self) -> None:
        """Close all connections."""
        peer_pools = self._pools_by_cluster
        self._pools_by_cluster = {}
        self._peers = {}
        for pool in peer_pools.values():
            pool.retire()
            pool.cut()
