"""Keep-alive connections to peer gateways: handshake, forward tokens and pool (contract 4.5).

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

from smartgw.base.errors import Reason
from smartgw.routing.clusters.forward_tokens import (
    MAX_REMAINING_MS,
    NONCE_BYTES,
    Keyring,
    TokenSigner,
)
from smartgw.routing.clusters.peer_hello import PATH, Handshake, finish, hello
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.rules.document import SomeHosts
from smartgw.routing.snapshot import VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import PENDING_LIMIT, Exchange, UpstreamStream
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.http1_client import Marking, UpstreamConnection
from smartgw.transport.upstream.pool import ANSWER_FOR, ExchangePool, PoolEndpoint, Pools
from smartgw_hosts import pinned_tls
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.ownership.clusters import Cluster, Gateway
from smartgw_hosts.pinned_tls import key_of
from smartgw_hosts.protocol.addresses import authority_of
from smartgw_hosts.protocol.challenge import Proof, Verdict, refused_as_elsewhere

# The receiver announces its idle timeout. The sender closes earlier, which leaves time for a
# request that is already in transit.
_PART_OF_KEPT = 0.8


class PeerOpening(Marking):
    """The handshake and token signer of one peer connection. See `http1_client.py`.

    Attributes:
        session: the result of the handshake, None until it completes.
        idle_timeout: seconds that the connection may stay idle.
    """

    __slots__ = (
        "_cluster",
        "_counter",
        "_gateway",
        "_loop",
        "_nonce",
        "_offset_ms",
        "_ring",
        "_sealer",
        "_url",
        "kept",
        "link",
    )

    def __init__(
        self,
        cluster: Cluster,
        gateway: Gateway,
        ring: Keyring,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._cluster = cluster
        self._gateway = gateway
        self._url = gateway.url
        self._ring = ring
        self._loop = loop
        self._nonce = b""
        self._counter = 0
        self._offset_ms = 0
        self.kept = 0.0
        self.link: Handshake | None = None
        self._sealer: TokenSigner | None = None

    def question(self, transport: asyncio.Transport) -> bytes | Verdict:
        """Return the handshake request, or a failure if the TLS key is not the peer's."""
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if tls is not None and key_of(tls) not in self._cluster.keys:
            return Verdict(Proof.BAD_SIGNATURE, "the peer's TLS key is not listed in the directory")
        # Use a new nonce for each connection, because a name may first resolve to the wrong server.
        self._nonce = os.urandom(NONCE_BYTES)
        value = hello(self._ring, self._cluster.id, self._nonce)
        if value is None:
            return Verdict(Proof.REFUSED, "the directory lists no key for this peer")
        host = authority_of(self._gateway.host, self._gateway.port).encode()
        return (
            b"POST %b HTTP/1.1\r\nHost: %b\r\nx-smartgw-link: %b\r\nContent-Length: 0\r\n\r\n"
        ) % (PATH, host, value)

    def judge(self, status: int, body: bytes) -> Verdict:
        if status != 200:
            hint = (
                ": the peer does not list this cluster's key, or has not loaded the directory yet"
            )
            return Verdict(Proof.BAD_STATUS, f"status {status}{hint if status == 404 else ''}")
        found = finish(body.strip(), self._ring, self._cluster.id, self._nonce)
        if not isinstance(found, Handshake):
            return Verdict(
                Proof.BAD_SIGNATURE, f"the peer did not prove its cluster's key: {found.value}"
            )
        self.link = found
        self._sealer = TokenSigner(found.key, found.nonce)
        self.kept = found.kept * _PART_OF_KEPT
        self._offset_ms = found.time_ms - int(self._loop.time() * 1000)
        return Verdict(Proof.OK)

    @property
    def key(self) -> bytes | None:
        """The id of the key that both sides proved, None before the handshake."""
        return None if self.link is None else self.link.key.key_id

    def head(self, exchange: Exchange, request: RequestHead) -> bytes:
        sealer, view = self._sealer, exchange.view
        asked, kind = exchange.asked, exchange.forward
        assert sealer is not None, "requests are sent only after the handshake"
        assert asked is not None, "only routed requests are forwarded"
        assert kind is not None, "the router sets the reason for a forward"
        assert view is not None, "peers exist only with a directory"
        epoch = view.epoch
        assert epoch is not None, "peers exist only with a directory"
        now = self._loop.time()
        left = int((exchange.until - now) * 1000)
        self._counter += 1
        exchange.track_attempts().peer_url = self._url
        sealed = sealer.seal(
            kind,
            exchange.downstream.client_address.caller_scheme(request),
            epoch,
            exchange.client,
            asked.app_id,
            int(now * 1000) + self._offset_ms,
            max(0, min(left, MAX_REMAINING_MS)),
            self._counter,
            request.method,
            request.authority,
            request.target,
            None if exchange.routed is None else _chosen(exchange, asked),
            exchange.consumer,
            # Older gateways do not know this flag, so it is set only for apps that need it.
            asked.policy.terms is not None and exchange.inside,
        )
        return headers.forward_head(
            request, sealed, exchange.forwarding, exchange.request_id, exchange.upgrade
        )


def _chosen(exchange: Exchange, asked: VirtualHost) -> SomeHosts | None:
    """Return the hosts that a route selected, or None if the hostname is enough for the peer."""
    if isinstance(asked.upstream, SomeHosts):
        return asked.upstream
    vhost = exchange.vhost
    return None if vhost is None or vhost.app_id == asked.app_id else SomeHosts()


# An unreachable gateway is retried in the background, so that no request waits for a gateway that
# is still down.
_PROBE_SECONDS = 5.0

_AVOID_SECONDS = 2.0
"""Seconds for which a gateway that had no host for an app receives no requests for that app."""
_AVOID_LARGE_SECONDS = 60.0
"""The same, for requests whose body may be too large to resend to a second gateway."""
_MAX_AVOIDED_APPS = 4096
_MAX_SUBSETS = 16
"""Maximum number of pools for subsets of one peer's gateways."""

FIRST_DIALS, _MOST_DIALS = 32, 256
"""The initial and the maximum size of a `DialWindow`."""
_BUSY = Verdict(Proof.UNREACHABLE, "busy with handshakes")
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
        self.size = FIRST_DIALS
        self._halved_at = 0.0

    def succeed(self, *, wanted: bool) -> None:
        """Grow the window if requests are still waiting (`wanted`), and reset it otherwise."""
        self.size = min(self.size + 1, _MOST_DIALS) if wanted else FIRST_DIALS

    def back_off(self, began: float, now: float) -> bool:
        """Halve the window after a dropped handshake. Return False if it cannot shrink further.

        All handshakes that started before the last halving count as a single loss.
        """
        if began < self._halved_at:
            return True
        if self.size == 1:
            self.size = FIRST_DIALS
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

    def __init__(self, pool: "PeerPool", gateway: Gateway) -> None:
        super().__init__(pool)
        self.gateway = gateway
        self.failing = ""
        self.probed = False
        self.probing = False
        self.window = DialWindow()


class PeerPool(ExchangePool):
    """The connections to the gateways of one peer cluster.

    All gateways of a pool serve one queue. So requests that must avoid some gateways use a subset:
    another pool, which leaves out the `excluded` URLs.
    """

    __slots__ = (
        "_cluster",
        "_gates",
        "_hostless",
        "_links",
        "_retired",
        "_ring",
        "_subsets",
        "excluded",
    )

    def __init__(
        self, links: "PeerLinks", cluster: Cluster, ring: Keyring, excluded: frozenset[str]
    ) -> None:
        super().__init__(links.pools, cluster_id=cluster.id)
        self.excluded = excluded
        self._subsets: dict[frozenset[str], PeerPool] = {}
        # By app and gateway URL: when the gateway last reported that it has no host for the app.
        self._hostless: dict[str, dict[str, float]] = {}
        self._links = links
        self._retired: list[GatewayEndpoint] = []
        self._gates: list[GatewayEndpoint] = []
        self.follow(cluster, ring)

    def _set_gates(self, gates: list[GatewayEndpoint]) -> None:
        self._gates = gates
        self.endpoints = list(gates)

    # ---- gateways without hosts for an app (4.7) ----

    def for_app(self, app_id: str, request: RequestHead) -> "PeerPool":
        """Return the pool for a request, which avoids gateways that have no host for its app."""
        if not self._hostless:
            return self
        reported = self._hostless.get(app_id)
        if reported is None:
            return self
        now = self.pools.loop.time()
        lately = _since(reported, now - _AVOID_LARGE_SECONDS)
        if not lately:
            del self._hostless[app_id]
            return self
        subset = None if 0 <= request.length <= PENDING_LIMIT else self._subset(lately)
        return subset or self._subset(_since(reported, now - _AVOID_SECONDS)) or self

    def had_no_host(self, exchange: Exchange) -> "PeerPool | None":
        """Record that the gateway that responded has no host for the exchange's app.

        Returns:
            The pool of the gateways that may still have a host, or None. Each such pool excludes
            more gateways than the last, so a request visits a gateway at most once.
        """
        used = exchange.link
        asked = exchange.asked
        if len(self._gates) < 2 or asked is None or not isinstance(used, PeerPool):
            return None
        now = self.pools.loop.time()
        before = self._hostless.pop(asked.app_id, {})
        reported = {url: at for url, at in before.items() if at > now - _AVOID_LARGE_SECONDS}
        reported[exchange.track_attempts().peer_url] = now
        if len(self._hostless) >= _MAX_AVOIDED_APPS:
            del self._hostless[next(iter(self._hostless))]
        self._hostless[asked.app_id] = reported
        return self._subset(used.excluded | _since(reported, now - _AVOID_SECONDS))

    def _subset(self, excluded: frozenset[str]) -> "PeerPool | None":
        """Return the pool without these gateways, or None if no working gateway would be left."""
        if not excluded or all(one.failing or one.gateway.url in excluded for one in self._gates):
            return None
        subset = self._subsets.get(excluded)
        if subset is not None:
            return None if subset.doubts_all() else subset
        if len(self._subsets) >= _MAX_SUBSETS:
            unused = [key for key, pool in self._subsets.items() if not pool.outstanding]
            if not unused:
                return None
            self._subsets.pop(unused[0]).retire()
        subset = PeerPool(self._links, self._cluster, self._ring, excluded)
        self._subsets[excluded] = subset
        return subset

    # ---- choosing a gateway and a connection ----

    def take(self, exchange: Exchange) -> UpstreamStream | None:
        if len(self._gates) < 2:
            return super().take(exchange)
        now = self.pools.loop.time()
        one, other = self._two()
        connection = one.take(exchange, now) or other.take(exchange, now)
        if connection is None:
            self.await_one(exchange)
        return connection

    def _two(self) -> tuple[GatewayEndpoint, GatewayEndpoint]:
        """Pick two gateways to try, preferring working ones, with the less loaded first."""
        gates = self._gates
        sound = [gate for gate in gates if not gate.failing]
        if len(sound) == 1:
            return sound[0], random.choice([gate for gate in gates if gate.failing])
        one, other = random.sample(sound or gates, 2)
        return (one, other) if one.load <= other.load else (other, one)

    def has_another(self, since: float) -> bool:
        return any(not gate.failing and gate.heard > since for gate in self._gates)

    def unanswered(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection, now: float
    ) -> float:
        others = [gate for gate in self._gates if gate is not endpoint and not gate.failing]
        if others:
            # Check another gateway now, so that no time is lost if the whole cluster is down.
            random.choice(others).ask(now)
        return endpoint.ask(now)

    # ---- opening ----

    def wants_one(self) -> bool:
        return super().wants_one() and bool(self._choices())

    def open_one(self) -> None:
        self.open_at(min(self._choices(), key=lambda gate: (gate.load, random.random())))

    def _choices(self) -> list[GatewayEndpoint]:
        """Return the gateways that can be dialed now, preferring to wait for a working one."""
        gates = [gate for gate in self._gates if not gate.failing] or self._gates
        return [gate for gate in gates if gate.is_wanted() and not self._is_crowded(gate)]

    def _is_crowded(self, gate: GatewayEndpoint) -> bool:
        return gate.dialing >= gate.window.size and not self._cluster.plain

    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        """Open a peer connection, which is always verified. `prove` marks a health check."""
        gate = cast("GatewayEndpoint", endpoint)
        opening = PeerOpening(self._cluster, gate.gateway, self._ring, self.pools.loop)
        tls = None if self._cluster.plain else self._links.tls
        began, heard = time.monotonic(), gate.heard
        try:
            return await self.pools.dialer.dial_gateway(gate.gateway, tls, opening, opening)
        except ConnectFailed as failed:
            if gate.heard > heard:
                busy = failed.dropped or failed.silent
            else:
                # A single request gains nothing by a smaller window, and its failover would wait.
                busy = failed.dropped and len(self.waiting) > 1
            if prove or tls is None or gate.failing or not busy:
                raise
            if not gate.window.back_off(began, time.monotonic()):
                raise
            self.count_failure(failed.verdict)
            raise ConnectFailed(_BUSY) from None

    def answered(self) -> None:
        self.pools.handler.peer_heard(self.cluster_id)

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
        opening = connection.marking
        return not isinstance(opening, PeerOpening) or opening.key in self._ring.offers(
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
        opening, keep = connection.marking, self.pools.idle
        if isinstance(opening, PeerOpening):
            keep = min(keep, opening.kept)
        endpoint.adopt(connection, keep)
        gate.window.succeed(wanted=bool(self.waiting))
        # Dial twice: to replace this handshake, and because the window has grown by one.
        self.dial()
        self.dial()

    def tell(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        super().tell(endpoint, verdict)
        if self.doubts_all() and len(self.waiting) > sum(gate.dialing for gate in self._gates):
            # Otherwise, requests without their own handshake would wait through one failure after
            # another.
            self.turn_away(ANSWER_FOR[verdict.reason], moving=refused_as_elsewhere(verdict))

    def count_failure(self, verdict: Verdict) -> None:
        self.pools.handler.counters.peer_connection_failures[verdict.reason] += 1

    # ---- gateways that fail ----

    def doubt(self, endpoint: PoolEndpoint, why: str) -> None:
        gate = cast("GatewayEndpoint", endpoint)
        if not gate.failing:
            _log.warning(
                "Cannot connect to gateway %s of cluster %s: %s",
                gate.gateway.url,
                self.cluster_id,
                why,
            )
        gate.failing = why
        if not gate.probed:
            gate.probed = True
            self.pools.loop.call_later(_PROBE_SECONDS, self._probe, gate)

    def doubts_all(self) -> bool:
        return all(gate.failing for gate in self._gates)

    def _probe(self, gate: GatewayEndpoint) -> None:
        """Check a failed gateway periodically, until it recovers or leaves the directory."""
        gate.probed = bool(gate.failing) and not gate.retired
        if not gate.probed:
            return
        self.pools.loop.call_later(_PROBE_SECONDS, self._probe, gate)
        if not gate.dialing and not gate.probing and self.pools.make_room():
            gate.probing = True
            self.pools.dialing += 1
            self.pools.spawn(self._look(gate))

    async def _look(self, gate: GatewayEndpoint) -> None:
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
            self.pools.freed()

    async def examine(self, *, whole: bool) -> dict[str, str]:
        """Connect to one gateway, or to all, and return the errors by gateway URL.

        This does not affect how requests are routed.
        """
        gates = self._gates if whole or not self._gates else [random.choice(self._gates)]
        failed: dict[str, str] = {}
        for gate in gates:
            try:
                connection = await self.connect(gate, prove=True)
            except ConnectFailed as error:
                if error.verdict.reason is not Proof.NOT_TRIED:
                    failed[gate.gateway.url] = error.verdict.reason.value
            else:
                connection.close()
        return failed

    # ---- directory changes ----

    def follow(self, cluster: Cluster, ring: Keyring) -> None:
        """Apply a new list of clusters.

        Connections to removed gateways, or with removed keys, finish their requests and get no new
        ones.
        """
        self._cluster = cluster
        self._ring = ring
        before = {gate.gateway: gate for gate in self._gates}
        listed = [one for one in cluster.gateways if one.url not in self.excluded]
        self._set_gates([before.get(one) or GatewayEndpoint(self, one) for one in listed])
        for excluded, subset in list(self._subsets.items()):
            if all(one.url in excluded for one in listed):
                del self._subsets[excluded]
                subset.retire()
            else:
                subset.follow(cluster, ring)
        for gate in before.values():
            if gate not in self._gates:
                self._retire(gate)
        for gate in self._gates:
            unlisted = [one for one in gate.connections if not self._is_listed(one)]
            if unlisted:
                self._set_apart(gate, unlisted)
        if self.waiting:
            self.dial()

    def retire(self) -> None:
        """Stop accepting requests, because the peer has left the directory."""
        before = self._gates
        self._set_gates([])
        for gate in before:
            self._retire(gate)
        self.turn_away(Reason.NO_UPSTREAM)
        for subset in list(self._subsets.values()):
            subset.retire()

    def _retire(self, gate: GatewayEndpoint) -> None:
        gate.retired = True
        gate.close_idle()
        self._retired.append(gate)

    def _set_apart(self, gate: GatewayEndpoint, connections: list[UpstreamConnection]) -> None:
        """Let these connections finish their requests, and then close them."""
        apart = GatewayEndpoint(self, gate.gateway)
        for connection in connections:
            gate.connections.discard(connection)
            gate.shares.take_back(connection)
            apart.connections.add(connection)
            connection.owner = apart
            if connection in gate.idle:
                gate.idle.remove(connection)
                apart.idle.append(connection)
        self._retire(apart)

    def is_open(self) -> bool:
        return super().is_open() or any(one.connections for one in self._retired)

    def lost(self) -> None:
        self._retired = [gate for gate in self._retired if gate.connections]
        super().lost()

    def cut(self) -> None:
        """Abort all connections and their requests."""
        for gate in (*self._gates, *self._retired):
            for connection in list(gate.connections):
                connection.cut()
        for subset in list(self._subsets.values()):
            subset.cut()


def _since(reported: dict[str, float], start: float) -> frozenset[str]:
    """Return the URLs whose time is after `start`."""
    return frozenset(url for url, at in reported.items() if at > start)


class PeerLinks:
    """The connections of this process to all peers."""

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self._links: dict[str, PeerPool] = {}
        self._peers: Mapping[str, Cluster] = {}
        self._ring: Keyring | None = None
        self._tls: ssl.SSLContext | None = None

    @property
    def tls(self) -> ssl.SSLContext:
        """The TLS context for peer gateways that do not use plain HTTP."""
        if self._tls is None:
            self._tls = pinned_tls.sending()
        return self._tls

    def link(self, cluster_id: str) -> PeerPool | None:
        """Return the pool for a peer.

        Return None if the peer has left the directory, or if the two clusters share no key.
        """
        link = self._links.get(cluster_id)
        if link is None:
            cluster, ring = self._peers.get(cluster_id), self._ring
            if cluster is not None and ring is not None and ring.offers(cluster_id):
                link = self._links[cluster_id] = PeerPool(self, cluster, ring, frozenset())
        return link

    def follow(self, view: ClusterView, ring: Keyring) -> None:
        """Apply a new list of clusters and its keys."""
        self._peers = view.peers
        self._ring = ring
        for cluster_id, link in list(self._links.items()):
            cluster = view.peers.get(cluster_id)
            if cluster is None or not ring.offers(cluster_id):
                del self._links[cluster_id]
                link.retire()
            else:
                link.follow(cluster, ring)

    def close(self) -> None:
        """Close all connections."""
        links = self._links
        self._links = {}
        self._peers = {}
        for link in links.values():
            link.retire()
            link.cut()
