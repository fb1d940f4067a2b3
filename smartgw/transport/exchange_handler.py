"""The interface through which client connections and pools report the events of an exchange.

The handler responds through `Downstream` and sends through `UpstreamStream`. None of them depends
on the HTTP version of the others.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum, auto

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.routing.rules.routed import PluginResponse
from smartgw.telemetry.counters import Counters
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw_hosts.http.heads import HeaderClassifier, ResponseHead
from smartgw_hosts.http.writer import FlushQueue


class FilterAction(Enum):
    """What a filter may return, in addition to None or an error reason."""

    WAIT = auto()
    """The filter calls `ExchangeHandler.resume` later."""
    PREFLIGHT = auto()
    """Answer a CORS preflight."""
    ACME_CHALLENGE = auto()
    """Answer an ACME challenge with the text in `detail`."""
    REPLY = auto()
    """Send the response that a plugin has produced."""
    TUNNEL = auto()
    """Open a tunnel, because a host has dialed the gateway."""


class ResponseHandler(ABC):
    """Receives the events of a request from its upstream connection.

    Attributes:
        counters: the counters of this process.
        flush_queue: writes that are flushed at the end of an event loop iteration.
    """

    counters: Counters
    flush_queue: FlushQueue

    @abstractmethod
    def interim(self, exchange: Exchange, head: ResponseHead) -> None:
        """Process a 1xx response other than 101."""

    @abstractmethod
    def reply(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Process the response head and initial body bytes. `done` means the body is complete."""

    @abstractmethod
    def reply_body(self, exchange: Exchange, payload: bytes) -> None:
        """Process more of the response body."""

    @abstractmethod
    def reply_end(
        self,
        exchange: Exchange,
        trailers: list[bytes],
        nominated: frozenset[bytes] = frozenset(),
    ) -> None:
        """Process the end of the response. `nominated` holds the names in its Connection header."""

    @abstractmethod
    def switch(self, exchange: Exchange, head: ResponseHead, stream: UpstreamStream) -> None:
        """Process a 101 response."""

    @abstractmethod
    def retry_unprocessed(self, exchange: Exchange) -> None:
        """Retry a request that was sent but certainly not processed (RFC 9113 8.7)."""

    @abstractmethod
    def upstream_failed(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Handle a malformed or incomplete response to a partly or fully sent request."""

    def upload_refused(self, exchange: Exchange) -> None:
        """Handle an upstream that has closed after its response, but before the request's end."""
        return

    def track_unsent(self, stream: UpstreamStream) -> None:
        """Note a stream that has left its exchange, and may still buffer the request's end."""
        return

    # ---- internal errors ----

    def run(self, exchange: Exchange, callback: Callable[..., object], *arguments: object) -> None:
        """Call `callback(exchange, *arguments)`. An exception ends this exchange only."""
        try:
            callback(exchange, *arguments)
        except Exception as error:
            self.crashed(exchange, error)

    @abstractmethod
    def crashed(self, exchange: Exchange, error: Exception) -> None:
        """End an exchange after an internal error."""


class ExchangeHandler(ResponseHandler):
    """Also receives the events of a request from client connections and pools.

    Attributes:
        request_names: classifies the request headers of clients.
        trusted_request_names: classifies the request headers of trusted proxies and peer gateways.
        shedding: memory is so low that new requests are rejected.
        upgraded: the number of open upgraded connections, by `Exchange.tenant`.
    """

    request_names: HeaderClassifier
    trusted_request_names: HeaderClassifier
    shedding: bool
    upgraded: dict[str, int]

    @abstractmethod
    def count_unsent(self) -> int:
        """Return how many streams from `track_unsent` still buffer a part of their request."""

    # ---- called by client connections ----

    @abstractmethod
    def accept(self, exchange: Exchange) -> None:
        """Start processing a request whose head is complete. The body so far is in `pending`."""

    @abstractmethod
    def reject(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Reject a malformed request. Called instead of `accept`."""

    @abstractmethod
    def shed(self, client: str, limit: CapacityLimit) -> tuple[int, list[bytes], bytes]:
        """Return the status, header lines and body for a client above the connection limit."""

    @abstractmethod
    def body(self, exchange: Exchange, payload: bytes) -> None:
        """Process a part of the request body."""

    @abstractmethod
    def body_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        """Process the end of the request body."""

    @abstractmethod
    def end_upload(self, exchange: Exchange) -> None:
        """End an exchange that `is_answered`, because no more of its request will be sent."""

    @abstractmethod
    def fail(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Reject the request, or abort a response that has started.

        The host never sees a partial request as complete.
        """

    @abstractmethod
    def timed_out(self, exchange: Exchange, by_client: bool) -> None:
        """Handle a timeout of the response head, or of the next part of the response.

        `by_client` means that the client has stopped reading the response.
        """

    @abstractmethod
    def downstream_lost(self, exchange: Exchange) -> None:
        """Handle a client disconnect."""

    # ---- called by filters ----

    @abstractmethod
    def resume(self, exchange: Exchange, reason: Reason | None) -> None:
        """Continue with the next filter, or reject with `reason`, after a filter has waited."""

    @abstractmethod
    def send_answer(self, exchange: Exchange) -> None:
        """Send the response that a plugin or a status upstream stored in `Routed.answer`."""

    @abstractmethod
    def release(self, exchange: Exchange, response: PluginResponse) -> None:
        """Send a response that was waiting for a plugin."""

    # ---- called by the router ----

    @abstractmethod
    def readmit(self, exchange: Exchange) -> None:
        """End a request that has waited if its client has left or is no longer allowed."""

    # ---- called by pools ----

    @abstractmethod
    def stream_ready(self, exchange: Exchange, stream: UpstreamStream) -> None:
        """Send a queued exchange on a stream that is now free."""

    @abstractmethod
    def attempt_failed(self, exchange: Exchange, reason: Reason) -> None:
        """Handle a failure to connect to the chosen host or peer. Nothing was sent."""

    @abstractmethod
    def evict(self, exchange: Exchange, limit: CapacityLimit = CapacityLimit.CLIENT_SHARE) -> None:
        """End a request whose client holds a place or memory that other addresses need."""

    @abstractmethod
    def unanswered(self, exchange: Exchange, now: float) -> None:
        """Handle a slow response, while the host is being health-checked."""

    @abstractmethod
    def host_unresponsive(self, exchange: Exchange) -> None:
        """Handle a host that no longer responds to any request or check."""

    @abstractmethod
    def connection_stuck(self, exchange: Exchange, loses_data: bool) -> None:
        """Handle a connection without progress, whose host or peer responds on other ones.

        `loses_data` is False if only keepalive probes have been lost.
        """

    @abstractmethod
    def peer_responded(self, cluster_id: str) -> None:
        """Record that a peer's gateway is responding again."""
