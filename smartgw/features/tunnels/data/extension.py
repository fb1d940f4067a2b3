"""Accepts tunnel connections from hosts in a worker process (contract 13.2, 13.3)."""

import asyncio
import json
import os
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, cast

from smartgw.base.client_ip import caller_of, ip_of
from smartgw.base.errors import Reason
from smartgw.base.fair_share import may_have_more
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.labels import TunnelEnd
from smartgw.features.tunnels.settings import TunnelsConfig
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.proxy.worker.topics import CLUSTERS, Call, Event, Stage, Topic
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import (
    HANDOVER_SECONDS,
    NONCE_SECONDS,
    PING_SECONDS,
    TUNNEL,
    AdmittedTunnel,
    AskedOpening,
    EndedTunnel,
    OpeningNonce,
    RefusedTunnel,
    TunnelPlace,
)
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import response_names
from smartgw_hosts.http.heads import HTTP_2
from smartgw_hosts.protocol.identity import PublicKey, encode64
from smartgw_hosts.tasks import end
from smartgw_hosts.tunnel.opening import (
    APP_URL_HEADER,
    NONCE_BYTES,
    PROTOCOL,
    STATUS,
    Greeting,
    OpeningFault,
    OpeningRefused,
    opening_length,
    read_opening,
)
from smartgw_hosts.tunnel.windows import Windows

if TYPE_CHECKING:
    from smartgw.transport.upstream.tunnel_pool import TunnelClient

PLACES: Final = Topic[Sequence[TunnelPlace]]("tunnel places", Stage.IMMEDIATE)
"""The processes that need tunnels."""
HANDOVER_BEGAN: Final = Event[None]("tunnel handover began")
"""Requests should wait longer for each host's first tunnel."""
ADMIT: Final = Call[AskedOpening, AdmittedTunnel | RefusedTunnel]("admit tunnel")
ENDED: Final = Event[EndedTunnel]("tunnel ended")
ROUND_TRIPS: Final = Event[tuple[str, Mapping[int, float]]]("tunnel round trips")
"""A process's `place_id`, and the round trips of its tunnels in seconds, by their number."""

_MAX_OPENINGS: Final = 256
"""Maximum number of concurrent handshakes per process (13.12)."""
_ASIDE_INTERVAL: Final = 0.25
"""Minimum interval between accept pauses, which unauthenticated clients can also trigger."""
_LOOK_SECONDS: Final = 0.005
"""Initial delay when polling for a complete handshake message. It doubles after each poll."""


class _Accepted:
    """Adapts the connection of an accepted handshake for use by its tunnel."""

    def __init__(
        self, tunnels: "Tunnels", downstream: Http1Downstream, number: int, app_url: str
    ) -> None:
        self.bounds = tunnels.bounds
        self.deadlines = tunnels.pools.deadlines
        self.handler = tunnels.pools.handler
        self.keep = PING_SECONDS
        self.loop = tunnels.pools.loop
        self.names = tunnels.names
        self.tunnel: TunnelClient | None = None
        self._tunnels = tunnels
        self._downstream = downstream
        self._number = number
        self._app_url = app_url

    def hand_over(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Send the 101 response and pass the transport to the tunnel."""
        counters = self.handler.counters
        counters.tunnels += 1
        counters.upstream_connections += 1
        counters.upstream_connections_total += 1
        url = self._app_url.encode()
        headers = b"%b: %b\r\n" % (APP_URL_HEADER, url) if url else b""
        return self._downstream.give_away(protocol, PROTOCOL, headers)

    def dismissed(self) -> None:
        """Record that the tunnel has closed."""
        counters, tunnel = self.handler.counters, self.tunnel
        self.tunnel = None  # break the reference cycle, so that unsent data is freed immediately
        counters.tunnels -= 1
        counters.upstream_connections -= 1
        how = TunnelEnd.LOST if tunnel is None else tunnel.end
        counters.tunnels_closed[how] += 1
        self._tunnels.ended(self._number, how)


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
        self._place_id = plane.process.place_id
        self._control = plane.control
        self._aside_at = 0.0
        self._windows = Windows()
        self._opening: set[asyncio.Task[None]] = set()
        self._tunnels: dict[int, TunnelClient] = {}
        self._count = 0
        self._measuring: asyncio.TimerHandle | None = None
        self._keys: Sequence[PublicKey] = ()
        self._set_places(())
        self.configure(plane.settings)
        plane.proxy.open_tunnel = self.open
        plane.handlers.subscribe(PLACES, self._set_places)
        plane.handlers.subscribe(CLUSTERS, self._set_keys)
        plane.handlers.subscribe(HANDOVER_BEGAN, self._expect_hosts)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new tunnels."""
        self._max_streams = settings.section(TunnelsConfig).max_streams

    def _expect_hosts(self, _: None) -> None:
        self.pools.tunnels_due = self.pools.loop.time() + HANDOVER_SECONDS

    def _set_places(self, places: Sequence[TunnelPlace]) -> None:
        """Send the list of replicas and the cluster's keys to all hosts."""
        self._places = places
        listed = [
            {"id": one.place_id, "url": one.url} if one.url else {"id": one.place_id}
            for one in places
            if one.place_id
        ]
        message: dict[str, object] = {"place": self._place_id, "places": listed}
        if unknown := [one.url for one in places if not one.place_id]:
            message["search"] = [url for url in unknown if url]
        if self._keys:
            message["keys"] = [key.text for key in self._keys]
        self._announcement = json.dumps(message).encode()
        for tunnel in list(self._tunnels.values()):
            tunnel.tell(self._announcement)

    def _set_keys(self, view: ClusterView) -> None:
        """Send the cluster's keys in the directory to all hosts if they have changed (13.4)."""
        if view.own_keys != self._keys:
            self._keys = view.own_keys
            self._set_places(self._places)

    async def stop(self) -> None:
        """Cancel pending handshakes and close all tunnels gracefully."""
        if self._measuring is not None:
            self._measuring.cancel()
        await end(*self._opening)
        for tunnel in list(self._tunnels.values()):
            tunnel.finish(TunnelEnd.DRAINED)

    # ---- handshakes ----

    def open(self, exchange: Exchange) -> None:
        """Handle either of the two requests of a tunnel handshake."""
        downstream, request = exchange.downstream, exchange.request
        private = downstream.client_address.caller_scheme(request) == b"https" or _is_local(
            exchange.client
        )
        if not isinstance(downstream, Http1Downstream) or request.version >= HTTP_2 or not private:
            self._proxy.refuse(exchange, Reason.RESERVED_PATH)
        elif request.method == b"GET":
            self._greet(exchange, downstream)
        else:
            caller, opening = caller_of(exchange.client), self._opening
            held = [task.get_name() for task in opening].count(caller)
            if not may_have_more(_MAX_OPENINGS, len(opening), held):
                self._refuse(
                    exchange, OpeningFault.OVERLOADED, "too many handshakes are in progress"
                )
                return
            task = self.pools.loop.create_task(self._take(exchange, downstream), name=caller)
            opening.add(task)
            task.add_done_callback(opening.discard)

    def _greet(self, exchange: Exchange, downstream: Http1Downstream) -> None:
        nonce = encode64(os.urandom(NONCE_BYTES))
        downstream.nonce = OpeningNonce(nonce, time.monotonic())
        now = self.pools.loop.time()
        if now >= self._aside_at:
            # The host needs a tunnel to every worker, but the kernel may keep choosing the same
            # one.
            self._aside_at = now + _ASIDE_INTERVAL
            self._plane.listeners.server.step_aside()
        body = Greeting(self._plane.settings.cluster, self._place_id, nonce).encode()
        self._answer(exchange, 200, [], body, close=False)

    async def _take(self, exchange: Exchange, downstream: Http1Downstream) -> None:
        nonce, pause = cast("OpeningNonce | None", downstream.nonce), _LOOK_SECONDS
        downstream.nonce = None
        try:
            length = opening_length(exchange.request)
            while not (exchange.request_done or exchange.over):
                if pause > NONCE_SECONDS:
                    raise OpeningRefused(
                        OpeningFault.BAD_NONCE, "the handshake message arrived too late"
                    )
                await asyncio.sleep(pause)
                pause *= 2
            # Yield once, so that any bytes following the message have been parsed.
            await asyncio.sleep(0)
            if exchange.over:
                return
            data = b"".join(exchange.pending or ()) + downstream.following
            opening = read_opening(data, length)
        except OpeningRefused as refused:
            self._refuse(exchange, refused.fault, refused.detail)
            return
        self._count += 1
        number, client = self._count, exchange.client
        asked = AskedOpening(
            place_id=self._place_id,
            number=number,
            opening=opening,
            nonce=nonce,
            client=client,
            local=_is_local(client),
            capacity=self.pools.most,
        )
        answer = await self._control.call(ADMIT, asked)
        if isinstance(answer, RefusedTunnel):
            if not exchange.over:
                self._refuse(exchange, answer.fault, answer.detail, answer.wait)
        elif exchange.over or downstream.following:
            # The host has disconnected or violated the protocol.
            self._control.notify(ENDED, EndedTunnel(self._place_id, number, TunnelEnd.LOST))
            self._proxy.give_up(exchange, Reason.BAD_REQUEST)
        else:
            self._admit(exchange, downstream, number, answer)

    def _admit(
        self, exchange: Exchange, downstream: Http1Downstream, number: int, admitted: AdmittedTunnel
    ) -> None:
        # Imported lazily, because most gateways have no tunneled hosts.
        from smartgw.transport.upstream.tunnel_pool import TunnelClient, TunnelPool

        pool = self.pools.link(
            HostEntry(admitted.host_id, TUNNEL, admitted.key, admitted.weight, http2=admitted.http2)
        )
        assert isinstance(pool, TunnelPool)
        accepted = _Accepted(self, downstream, number, admitted.app_url)
        tunnel = TunnelClient(
            opened=accepted,
            owner=pool,
            admitted=admitted,
            windows=self._windows,
            places=self._announcement,
            most=self._max_streams,
        )
        accepted.tunnel = self._tunnels[number] = tunnel
        pool.add(tunnel)
        if self._measuring is None:
            self._measure()
        exchange.status = 101
        self._proxy.settle(exchange)

    def _measure(self) -> None:
        """Report tunnel round-trip times to the control process for as long as tunnels are open."""
        self._measuring = None
        if self._tunnels:
            self._measuring = self.pools.loop.call_later(PING_SECONDS, self._measure)
            found = {number: tunnel.round_trip for number, tunnel in self._tunnels.items()}
            self._control.notify(ROUND_TRIPS, (self._place_id, found))

    def ended(self, number: int, how: TunnelEnd) -> None:
        """Forget a tunnel that has closed."""
        self._tunnels.pop(number, None)
        self._control.notify(ENDED, EndedTunnel(self._place_id, number, how))
        self.pools.freed()

    # ---- responses ----

    def _refuse(
        self, exchange: Exchange, fault: OpeningFault, detail: str, wait: float = 0.0
    ) -> None:
        """Reject a handshake with the standard gateway error format (3.10)."""
        self._proxy.counters.tunnel_handshakes_rejected[fault] += 1
        status, seconds = STATUS[fault], int(-(-wait // 1))
        error: dict[str, object] = {
            "status": status,
            "reason": fault.value,
            "message": "The gateway rejected this tunnel.",
            "detail": detail,
            "request_id": exchange.request_id.decode(),
        }
        lines = [b"Upgrade: " + PROTOCOL] if status == 426 else []
        if seconds or status == 503:
            error["retry_after"] = seconds = max(1, seconds)
            lines.append(b"Retry-After: %d" % seconds)
        body = json.dumps({"error": error}).encode() + b"\n"
        self._answer(exchange, status, lines, body, close=True)

    def _answer(
        self, exchange: Exchange, status: int, lines: list[bytes], body: bytes, *, close: bool
    ) -> None:
        lines = [
            b"Content-Type: application/json",
            b"Content-Length: %d" % len(body),
            b"Cache-Control: no-store",
            *lines,
        ]
        self._proxy.answer(exchange, status, lines, body, close)


def _is_local(client: str) -> bool:
    ip = ip_of(client)
    return ip is not None and ip.is_loopback
