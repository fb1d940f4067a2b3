"""The connections to a host whose app speaks HTTP/2. Each carries many exchanges.

A connection opens and is verified over HTTP/1.1, as for any host. Its first request uses HTTP/2.
"""

import logging

from smartgw.base.errors import Reason
from smartgw.routing.snapshot import HostEntry
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.http2_client import ClientStream, Http2Client
from smartgw.transport.upstream.pool import ANSWER_FOR, HostPool, PoolEndpoint, Pools
from smartgw_hosts.protocol.challenge import Verdict, refused_as_elsewhere
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_LOG_SECONDS = 60.0
# Streams are not counted by app: there are fifty thousand.
_NO_SHARES: Shares[UpstreamConnection] = Shares()

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


class Http2HostPool(HostPool):
    """The connections to one host.

    The oldest connection with a free stream gets the next request. So later ones become idle and
    close.
    """

    __slots__ = ("_clients",)

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self._clients: dict[Http2Client, None] = {}

    # ---- lending ----

    def take(self, exchange: Exchange) -> UpstreamStream | None:
        stream = self._stream()
        if stream is None:
            self.await_one(exchange)
        return stream

    def _stream(self) -> ClientStream | None:
        for client in list(self._clients):
            if (stream := client.open_stream()) is not None:
                return stream
        return None

    def has_room(self) -> None:
        """Give a free stream to the next waiting request."""
        if not self.retired:
            self.pools.resting[self] = None
        while (exchange := self._next()) is not None:
            stream = self._stream()
            if stream is None:
                self.dial()
                return
            self.waiting.take(exchange)
            self.pools.handler.carry(exchange, stream)

    def _next(self) -> Exchange | None:
        return self.waiting.first(_NO_SHARES, 1)

    # ---- opening ----

    def dial(self) -> None:
        """Prepare one more connection if a request waits. All waiting requests share it.

        It uses an idle verified connection, or else opens a new one.
        """
        exchange = self._next()
        if exchange is None or not all(client.ready for client in self._clients):
            return
        connection = self._endpoint.take(exchange, self.pools.loop.time())
        if connection is None:
            super().dial()
        else:
            self._speak(connection)

    def is_full(self) -> bool:
        opening = self._endpoint.dialling or not all(client.ready for client in self._clients)
        return not opening and super().is_full()

    def wants_one(self) -> bool:
        return not self._endpoint.dialling and super().wants_one()

    def serve(self, exchange: Exchange, connection: UpstreamConnection | None) -> None:
        if connection is None:
            self.dial()
        else:
            self._speak(connection)

    def _speak(self, connection: UpstreamConnection) -> None:
        scheme = self.address.partition(":")[0].encode()
        client = Http2Client(
            opened=connection,
            owner=self,
            windows=self.pools.windows,
            scheme=scheme,
            patience=self.pools.silence,
        )
        self._clients[client] = None

    def tell(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        self.turn_away(ANSWER_FOR[verdict.reason], moving=refused_as_elsewhere(verdict))

    def forget(self, client: Http2Client) -> None:
        """Remove a closed connection. If it never spoke HTTP/2, no request was sent on it."""
        del self._clients[client]
        if not client.ready and not self.retired:
            text = f"host {self.host_id} announces HTTP/2, and its app does not answer by it"
            _log(logging.WARNING, self.host_id, text)
            self.doubt(self._endpoint, text)
            self.turn_away(Reason.UPSTREAM_REFUSED)

    # ---- what is there ----

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for client in self._clients for stream in client.streams.values()]

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Check a host that has not responded for long, unless it just sent something."""
        due = client.heard + self.pools.probe_after
        if now < due:
            return due
        self.pools.handler.unanswered(exchange, now)
        return self.ask(now)

    def count_relay(self, change: int) -> None:
        """Count a relay that has started (1) or ended (-1)."""
        self.outstanding += change

    def close_idle(self, endpoint: PoolEndpoint) -> None:
        super().close_idle(endpoint)
        self.pools.resting.pop(self, None)
        for client in list(self._clients):
            client.leave()

    def close_oldest(self) -> bool:
        for client in self._clients:
            if client.idle:
                client.leave()
                return True
        return False
