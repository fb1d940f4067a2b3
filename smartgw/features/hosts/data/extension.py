"""Accepts tunnel connections from hosts in a worker process."""

import asyncio
import json
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from functools import partial
from typing import Final, cast

from smartgw.base.allowance import Allowance
from smartgw.base.client_ip import client_ip_key, parse_client_ip
from smartgw.base.errors import Reason
from smartgw.base.fair_share import FairShare
from smartgw.base.os import memory
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.proxy.worker.topics import CLUSTERS, ChannelEvent, Rpc, Stage, Topic
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import (
    HANDOVER_SECONDS,
    NONCE_SECONDS,
    PING_SECONDS,
    TUNNEL,
    AdmittedTunnel,
    EndedTunnel,
    HandshakeNonce,
    HandshakeRequest,
    PollCommand,
    PollResult,
    RefusedTunnel,
    TunnelLink,
    TunnelReplica,
)
from smartgw.settings.gateway import Settings
from smartgw.telemetry.labels import TunnelEnd
from smartgw.transport.downstream.fullness import explains_fullness
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value, response_names
from smartgw.transport.memory_holder import Holder
from smartgw.transport.scheduling import FairScheduler
from smartgw_hosts.http.heads import HTTP_2
from smartgw_hosts.protocol.identity import PublicKey, encode64
from smartgw_hosts.system import use_bbr_if_distant
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.tunnel.handshake import (
    APP_REFUSAL_HEADER,
    APP_URL_HEADER,
    HANDSHAKE_STATUS,
    MAX_HANDSHAKE_BYTES,
    NONCE_BYTES,
    NONCE_HEADER,
    PROTOCOL,
    Greeting,
    HandshakeReason,
    HandshakeRefused,
    handshake_length,
    read_handshake,
)
from smartgw_hosts.tunnel.key_chain import CHAIN_HEADER, KeyLink, encode_chain
lazy from smartgw.transport.upstream.tunnel_client import (
    ORDINARY_INVENTORY_BYTES,
    TunnelHttp2Client,
)
lazy from smartgw.transport.upstream.tunnel_pool import TunnelPool

REPLICAS: Final = Topic[Sequence[TunnelReplica]]("tunnel places", Stage.IMMEDIATE)
"""The processes that need tunnels."""
SUSPENDED: Final = Topic[Set[str]]("suspended tunnel holders", Stage.IMMEDIATE)
"""The suspended tenants, named as in `AdmittedTunnel.holder`."""
KEY_CHAIN: Final = Topic[Sequence[KeyLink]]("key chain", Stage.IMMEDIATE)
"""The signatures that lead from the cluster's earlier keys to its current key."""
HANDOVER_BEGAN: Final = ChannelEvent[None]("tunnel handover began")
"""Signals that a handover has begun, so requests should wait longer for a host's first tunnel."""
ADMIT: Final = Rpc[HandshakeRequest, AdmittedTunnel | RefusedTunnel]("admit tunnel")
CHECK_IN: Final = Rpc[HandshakeRequest, bytes | RefusedTunnel]("check in")
"""Returns the body of the response to a host's check-in."""
NOTICE: Final = ChannelEvent[tuple[str, str]]("placement notice")
"""A host ID and the new notice of placements for that host."""
POLL: Final = ChannelEvent[PollCommand]("poll agent")
POLLED: Final = Rpc[PollResult, None]("agent polled")
"""A call instead of an event, so that large inventories reach the control plane one at a time."""
DRAINING: Final = ChannelEvent[tuple[str, int]]("tunnel draining")
"""The replica ID and the number of a tunnel that is only finishing its requests."""
ENDED: Final = ChannelEvent[EndedTunnel]("tunnel ended")
LINKS: Final = ChannelEvent[tuple[str, Mapping[int, TunnelLink]]]("tunnel links")
"""Reports a replica ID and the links of its recently used tunnels, keyed by tunnel number."""
ROUND_TRIPS: Final = ChannelEvent[tuple[str, Mapping[int, float]]]("tunnel round trips")
"""Reports a replica ID and the round-trip time in seconds of each of its tunnels, keyed by tunnel
number.
"""

_MAX_HANDSHAKES: Final = 256
"""Maximum number of handshakes that a process receives, and verifies, at once."""
_MAX_LARGE_HANDSHAKES: Final = 32
"""The same for receiving those with many apps, which take up to eight times the memory."""
_TOO_MANY_HANDSHAKES: Final = "too many handshakes are in progress"
_ORDINARY_TUNNELS: Final = 4
"""An ordinary host has at most two tunnels to a process, and two more while those drain."""
_TRIM_DELAY: Final = 0.1
"""Seconds until closed tunnels have released their memory."""
_INITIAL_POLL_DELAY: Final = 0.005
"""Initial delay when polling for a complete handshake message. It doubles after each poll."""


class _AcceptedConnection:
    """Adapts the connection of an accepted handshake for use by its tunnel."""

    def __init__(
        self, tunnels: Tunnels, downstream: Http1Downstream, number: int, admitted: AdmittedTunnel
    ) -> None:
        self.bounds = tunnels.bounds
        self.checker = tunnels.pools.checker
        self.handler = tunnels.pools.handler
        self.idle_timeout = PING_SECONDS
        self.loop = tunnels.pools.loop
        self.names = tunnels.names
        self.tunnel: TunnelHttp2Client | None = None
        self._tunnels = tunnels
        self._downstream = downstream
        self._number = number
        self._app_url = admitted.app_url
        self._app_refusal = admitted.app_refusal

    def hand_over(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Send the 101 response and pass the transport to the tunnel."""
        counters = self.handler.counters
        counters.tunnels += 1
        counters.upstream_connections += 1
        counters.upstream_connections_total += 1
        url = self._app_url.encode()
        headers = b"%b: %b\r\n" % (APP_URL_HEADER, url) if url else b""
        if refusal := self._app_refusal.encode("ascii", "replace"):
            headers += b"%b: %b\r\n" % (APP_REFUSAL_HEADER, refusal)
        return self._downstream.hand_off(protocol, PROTOCOL, headers)

    def transport_closed(self) -> None:
        """Record that the tunnel has closed."""
        counters, tunnel = self.handler.counters, self.tunnel
        self.tunnel = None  # break the reference cycle, so that unsent data is freed immediately
        counters.tunnels -= 1
        counters.upstream_connections -= 1
        reason = TunnelEnd.LOST if tunnel is None else tunnel.end
        counters.tunnels_closed[reason] += 1
        self._tunnels.ended(self._number, reason)


def install(plane: LocalDataPlane) -> None:
    """Install the handler for tunnel handshakes."""
    plane.extensions.append(Tunnels(plane))


class Tunnels(Extension):
    """The tunnels of one process. The control plane decides which hosts to admit."""

    def __init__(self, plane: LocalDataPlane) -> None:
        self.bounds = plane.bounds
        self.names = response_names()
        self.pools = plane.pools
        self._plane = plane
        self._proxy = plane.proxy
        self._replica_id = plane.process.replica_id
        self._control = plane.control
        self._arriving = Allowance[Exchange](_MAX_HANDSHAKES, _is_arriving)
        self._arriving_large = Allowance[Exchange](_MAX_LARGE_HANDSHAKES, _is_arriving)
        self._verifying = FairShare()
        self._handshakes = Tasks()
        self._poll_results: dict[int, PollResult] = {}
        self._reporting = Tasks()
        self._tunnels: dict[int, TunnelHttp2Client] = {}
        self._notices: dict[int, tuple[str, str]] = {}
        self._overload = plane.listeners.server.overload
        self._suspended: Set[str] = frozenset()
        # Not the listener's scheduler, where a flood of clients would delay the tunnels.
        self._turns = FairScheduler(plane.pools.loop)
        self._count = 0
        self._check_timer: asyncio.TimerHandle | None = None
        self._keys: Sequence[PublicKey] = ()
        self._set_key_chain(())
        self._set_replicas(())
        self.configure(plane.settings)
        plane.proxy.serve_tunnels(self.open)
        self._overload.holder_sources.append(self._holders)
        plane.handlers.subscribe(SUSPENDED, self._set_suspended)
        plane.handlers.subscribe(REPLICAS, self._set_replicas)
        plane.handlers.subscribe(CLUSTERS, self._set_keys)
        plane.handlers.subscribe(KEY_CHAIN, self._set_key_chain)
        plane.handlers.subscribe(NOTICE, self._set_notice)
        plane.handlers.subscribe(POLL, self._poll)
        plane.handlers.subscribe(HANDOVER_BEGAN, self._expect_hosts)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new tunnels."""
        self._max_streams = settings.section(TunnelsConfig).max_streams

    def _expect_hosts(self, _: None) -> None:
        self.pools.tunnels_due = self.pools.loop.time() + HANDOVER_SECONDS

    def _set_replicas(self, replicas: Sequence[TunnelReplica]) -> None:
        """Send the list of replicas and the cluster's keys to all hosts."""
        self._replicas = replicas
        listed = [
            {"id": replica.replica_id, "url": replica.url}
            if replica.url
            else {"id": replica.replica_id}
            for replica in replicas
            if replica.replica_id
        ]
        message: dict[str, object] = {"replica": self._replica_id, "replicas": listed}
        if unknown := [replica.url for replica in replicas if not replica.replica_id]:
            message["search"] = [url for url in unknown if url]
        if alternates := {entry.url: entry.alternates for entry in replicas if entry.alternates}:
            message["alternates"] = alternates
        if self._keys:
            message["keys"] = [key.text for key in self._keys]
        message["cluster"] = self._plane.settings.cluster
        self._announcement = json.dumps(message).encode()
        for number, tunnel in list(self._tunnels.items()):
            tunnel.send_replicas(self._announcement_for(number))

    def _announcement_for(self, number: int) -> bytes:
        """Return the list of replicas for one tunnel, with its host's notice of placements."""
        _, notice = self._notices.get(number, ("", ""))
        if not notice:
            return self._announcement
        return b'%b, "placements": %b}' % (self._announcement[:-1], json.dumps(notice).encode())

    def _set_notice(self, update: tuple[str, str]) -> None:
        for number, (host_id, _) in list(self._notices.items()):
            if host_id == update[0] and (tunnel := self._tunnels.get(number)) is not None:
                self._notices[number] = update
                tunnel.send_replicas(self._announcement_for(number))

    def _set_keys(self, view: ClusterView) -> None:
        """Send the cluster's keys in the directory to all hosts if they have changed."""
        if view.own_keys != self._keys:
            self._keys = view.own_keys
            self._set_replicas(self._replicas)

    def _set_key_chain(self, links: Sequence[KeyLink]) -> None:
        self._key_chain = encode_chain(links)

    async def stop(self) -> None:
        """Cancel pending handshakes and close all tunnels gracefully."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        await self._handshakes.stop()
        for tunnel in list(self._tunnels.values()):
            tunnel.on_polled = None
            tunnel.finish(TunnelEnd.DRAINED)
        await self._reporting.stop()

    # ---- memory ----

    def _excessive_tunnels(self) -> Iterator[int]:
        """Yield the numbers of the tunnels that hold more than an ordinary host needs.

        They count first, or a tenant with thousands of hosts would be the largest holder in any
        flood of clients.
        """
        if not self._tunnels:
            return
        now = self.pools.loop.time()
        counts = Counter(tunnel.host_id for tunnel in self._tunnels.values())
        for number, tunnel in self._tunnels.items():
            if (
                counts[tunnel.host_id] > _ORDINARY_TUNNELS
                or self._unreported_bytes(number) > ORDINARY_INVENTORY_BYTES
                or tunnel.is_backed_up(now)
            ):
                yield number

    def _holders(self) -> list[Holder]:
        """Return the excessive tunnels, or all if they are why everybody is being refused."""
        pressure = self._overload.pressure
        if pressure.high:
            holders = [self._as_holder(number) for number in self._tunnels]
            if explains_fullness(sum(holder.size for holder in holders), pressure.limit):
                return holders
        return [self._as_holder(number) for number in self._excessive_tunnels()]

    def _as_holder(self, number: int) -> Holder:
        tunnel = self._tunnels[number]
        in_socket = self._overload.socket_bytes(tunnel.transport)
        return tunnel.as_holder(tunnel.holder, in_socket, self._unreported_bytes(number))

    def _unreported_bytes(self, number: int) -> int:
        """Return the size of a tunnel's inventory that waits for the control plane."""
        result = self._poll_results.get(number)
        return 0 if result is None else len(result.body or b"")

    def _set_suspended(self, holders: Set[str]) -> None:
        self._suspended = holders
        self._free_suspended()

    def _free_suspended(self) -> None:
        """Close the excessive tunnels of suspended tenants. The others are ready for a resume."""
        if not self._suspended:
            return
        tunnels = [self._tunnels[number] for number in self._excessive_tunnels()]
        excessive = [tunnel for tunnel in tunnels if tunnel.holder in self._suspended]
        for tunnel in excessive:
            tunnel.discard()
        if excessive:
            self.pools.loop.call_later(_TRIM_DELAY, memory.trim_heap)

    # ---- agents' inventories ----

    def _poll(self, command: PollCommand) -> None:
        tunnel = self._tunnels.get(command.number)
        if tunnel is not None and command.replica_id == self._replica_id:
            tunnel.poll(command.body)

    def _on_polled(self, host_id: str, number: int, body: bytes | None) -> None:
        self._poll_results[number] = PollResult(
            host_id=host_id,
            replica_id=self._replica_id,
            number=number,
            body=body,
            usable=self._tunnels[number].accepts_requests,
        )
        if not self._reporting.running("inventories"):
            self._reporting.supervise(self._report_polls, name="inventories")

    async def _report_polls(self) -> None:
        while self._poll_results:
            oldest = next(iter(self._poll_results))
            await self._control.call(POLLED, self._poll_results.pop(oldest))

    # ---- handshakes ----

    def open(self, exchange: Exchange) -> None:
        """Handle either of the two requests of a tunnel handshake or a check-in."""
        downstream, request = exchange.downstream, exchange.request
        private = downstream.client_address.caller_scheme(request) == b"https" or _is_local(
            exchange.client
        )
        if not isinstance(downstream, Http1Downstream) or request.version >= HTTP_2 or not private:
            self._proxy.refuse(exchange, Reason.RESERVED_PATH)
        elif request.method == b"GET":
            self._greet(exchange, downstream)
        else:
            # Until its message has arrived, a host looks like any stranger.
            evicted = self._allowance_for(exchange).add(exchange, client_ip_key(exchange.client))
            if evicted is not None and not evicted.ended:
                self._refuse(evicted, HandshakeReason.OVERLOADED, _TOO_MANY_HANDSHAKES)
            if evicted is exchange:
                return
            handshake = self._complete_handshake(exchange, downstream)
            self._handshakes.once(handshake, name="tunnel handshake")

    def _allowance_for(self, exchange: Exchange) -> Allowance[Exchange]:
        is_large = exchange.request.length > MAX_HANDSHAKE_BYTES
        return self._arriving_large if is_large else self._arriving

    def _greet(self, exchange: Exchange, downstream: Http1Downstream) -> None:
        if first_value(exchange.request.lines, CHAIN_HEADER) is not None:
            self._respond(exchange, 200, [], self._key_chain, close=False)
            return
        nonce = _issue_nonce(downstream)
        body = Greeting(self._plane.settings.cluster, self._replica_id, nonce).encode()
        self._respond(exchange, 200, [], body, close=False)

    async def _complete_handshake(self, exchange: Exchange, downstream: Http1Downstream) -> None:
        nonce, pause = cast("HandshakeNonce | None", downstream.nonce), _INITIAL_POLL_DELAY
        downstream.nonce = None
        try:
            length = handshake_length(exchange.request)
            while not (exchange.request_done or exchange.ended):
                if pause > NONCE_SECONDS:
                    raise HandshakeRefused(
                        HandshakeReason.BAD_NONCE, "the handshake message arrived too late"
                    )
                await asyncio.sleep(pause)
                pause *= 2
            # Yield once, so that any bytes following the message have been parsed.
            await asyncio.sleep(0)
            if exchange.ended:
                return
            data = b"".join(exchange.pending or ()) + downstream.pipelined
            handshake = read_handshake(data, length)
        except HandshakeRefused as rejection:
            self._refuse(exchange, rejection.reason, rejection.detail)
            return
        finally:
            self._allowance_for(exchange).discard(exchange)
        self._count += 1
        number, client = self._count, exchange.client
        pending = HandshakeRequest(
            replica_id=self._replica_id,
            number=number,
            opening=handshake,
            nonce=nonce,
            client=client,
            local=_is_local(client),
            capacity=self.pools.max_connections,
        )
        caller = client_ip_key(client)
        if not self._verifying.allows(_MAX_HANDSHAKES, "", caller):
            self._refuse(exchange, HandshakeReason.OVERLOADED, _TOO_MANY_HANDSHAKES)
            return
        self._verifying.add("", caller)
        try:
            verify = self._check_in if exchange.request.method == b"PUT" else self._open_tunnel
            await verify(exchange, downstream, pending)
        finally:
            self._verifying.remove("", caller)

    async def _open_tunnel(
        self, exchange: Exchange, downstream: Http1Downstream, pending: HandshakeRequest
    ) -> None:
        number = pending.number
        answer = await self._control.call(ADMIT, pending)
        if isinstance(answer, RefusedTunnel):
            if not exchange.ended:
                self._refuse(exchange, answer.fault, answer.detail, answer.wait)
        elif exchange.ended or downstream.pipelined:
            # The host has disconnected or violated the protocol.
            self._control.notify(ENDED, EndedTunnel(self._replica_id, number, TunnelEnd.LOST))
            if not exchange.ended:
                self._proxy.fail(exchange, Reason.BAD_REQUEST)
        else:
            self._admit(exchange, downstream, number, answer)

    async def _check_in(
        self, exchange: Exchange, downstream: Http1Downstream, pending: HandshakeRequest
    ) -> None:
        answer = await self._control.call(CHECK_IN, pending)
        if exchange.ended:
            return
        if isinstance(answer, RefusedTunnel):
            self._refuse(exchange, answer.fault, answer.detail, answer.wait)
        else:
            nonce = b"%b: %b" % (NONCE_HEADER, _issue_nonce(downstream).encode())
            self._respond(exchange, 200, [nonce], answer, close=False)

    def _admit(
        self, exchange: Exchange, downstream: Http1Downstream, number: int, admitted: AdmittedTunnel
    ) -> None:
        pool = self.pools.pool_for(
            HostEntry(admitted.host_id, TUNNEL, admitted.key, admitted.weight, http2=admitted.http2)
        )
        assert isinstance(pool, TunnelPool)
        use_bbr_if_distant(downstream.transport.get_extra_info("socket"))
        accepted = _AcceptedConnection(self, downstream, number, admitted)
        self._notices[number] = admitted.host_id, admitted.notice
        tunnel = TunnelHttp2Client(
            connection=accepted,
            owner=pool,
            admitted=admitted,
            windows=self.pools.windows,
            replicas=self._announcement_for(number),
            max_requests=self._max_streams,
            turns=self._turns,
        )
        accepted.tunnel = self._tunnels[number] = tunnel
        self._overload.tunnels_changed(len(self._tunnels))
        tunnel.on_filling = self._overload.wake
        tunnel.on_abandoned = partial(self._report_end, number, TunnelEnd.LOST)
        tunnel.on_draining = partial(self._control.notify, DRAINING, (self._replica_id, number))
        if admitted.agent:
            tunnel.on_polled = partial(self._on_polled, admitted.host_id, number)
        pool.add(tunnel)
        if self._check_timer is None:
            self._check_periodically()
        exchange.begin_response(101)
        self._proxy.settle(exchange)

    def _check_periodically(self) -> None:
        """Do the recurring work, for as long as tunnels are open."""
        self._check_timer = None
        if self._tunnels:
            self._check_timer = self.pools.loop.call_later(PING_SECONDS, self._check_periodically)
            self._report_round_trips()
            self._free_suspended()

    def _report_round_trips(self) -> None:
        """Report round trips and links to the control process."""
        found = {number: tunnel.round_trip for number, tunnel in self._tunnels.items()}
        self._control.notify(ROUND_TRIPS, (self._replica_id, found))
        links = {
            number: link
            for number, tunnel in self._tunnels.items()
            if (link := tunnel.measure_link()) is not None
        }
        if links:
            self._control.notify(LINKS, (self._replica_id, links))

    def ended(self, number: int, reason: TunnelEnd) -> None:
        """Forget a tunnel that has closed."""
        self._tunnels.pop(number, None)
        self._notices.pop(number, None)
        self._report_end(number, reason)
        self.pools.assign_free_slots()

    def _report_end(self, number: int, reason: TunnelEnd) -> None:
        """Report that a tunnel no longer counts. The control process ignores a second report."""
        self._poll_results.pop(number, None)
        self._control.notify(ENDED, EndedTunnel(self._replica_id, number, reason))

    # ---- responses ----

    def _refuse(
        self, exchange: Exchange, reason: HandshakeReason, detail: str, wait: float = 0.0
    ) -> None:
        """Reject a handshake with the standard gateway error format."""
        self._proxy.counters.tunnel_handshakes_rejected[reason] += 1
        status, seconds = HANDSHAKE_STATUS[reason], int(-(-wait // 1))
        error: dict[str, object] = {
            "status": status,
            "reason": reason.value,
            "message": "The gateway rejected this tunnel.",
            "detail": detail,
            "request_id": exchange.request_id.decode(),
        }
        lines = [b"Upgrade: " + PROTOCOL] if status == 426 else []
        if seconds or status == 503:
            error["retry_after"] = seconds = max(1, seconds)
            lines.append(b"Retry-After: %d" % seconds)
        body = json.dumps({"error": error}).encode() + b"\n"
        self._respond(exchange, status, lines, body, close=True)

    def _respond(
        self, exchange: Exchange, status: int, lines: list[bytes], body: bytes, *, close: bool
    ) -> None:
        lines = [
            b"Content-Type: application/json",
            b"Content-Length: %d" % len(body),
            b"Cache-Control: no-store",
            *lines,
        ]
        self._proxy.answer(exchange, status, lines, body, close)


def _issue_nonce(downstream: Http1Downstream) -> str:
    nonce = encode64(os.urandom(NONCE_BYTES))
    downstream.nonce = HandshakeNonce(nonce, time.monotonic())
    return nonce


def _is_arriving(exchange: Exchange) -> bool:
    return not exchange.request_done


def _is_local(client: str) -> bool:
    ip = parse_client_ip(client)
    return ip is not None and ip.is_loopback
