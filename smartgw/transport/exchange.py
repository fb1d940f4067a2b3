"""An exchange is one request and its response. This module defines it and its parties.

Those are the client (`Downstream`), the upstream (`ConnectionPool` and `UpstreamStream`) and, if
the request has a cost, its `PricedCall`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key, identity_key
from smartgw.base.errors import Reason
from smartgw.routing.canary import RolloutVariant
from smartgw.routing.clusters.failover import Attempt, RetryPlan
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.retries import AttemptFailure, Replay, RequestKind, may_retry
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.consumer import Consumer, ValidCredential
from smartgw.routing.host_candidate import HostCandidate
from smartgw.routing.host_score import HostFault, HostScore
from smartgw.routing.rules.routed import DeployedCall, Routed
from smartgw.routing.snapshot import VirtualHost
from smartgw.telemetry.app_refusal import AppRefusal
from smartgw.telemetry.labels import TokenKind
from smartgw.telemetry.model_counts import CallReport
from smartgw.telemetry.traces import Trace
from smartgw.transport.client_address import ClientAddress
from smartgw.transport.delivery import Delivery
from smartgw.transport.headers import first_value
from smartgw.transport.limit_headers import LimitHeaders
from smartgw_hosts import write_guard as guard
from smartgw_hosts.http.early_responses import accepts_body
from smartgw_hosts.http.heads import HTTP_11, RequestHead, ResponseHead

SAFE_METHODS: Final = frozenset(method.encode() for method in guard.SAFE_METHODS)
"""Read methods, which may be retried and sent to other clusters. Any other method is a write."""


PENDING_LIMIT: Final = 65_536
"""Maximum request body bytes buffered while waiting for an upstream."""
_PART_OVERHEAD: Final = 64
"""Bytes of memory that each part of a body takes in addition to its content."""


class Sent(IntEnum):
    """How much of the request was sent to a host."""

    NONE = 0
    PARTIAL = 1
    FULL = 2


class RequestState(Enum):
    """Whether the request is still arriving, and whether its body is kept for a retry."""

    BUFFERING = auto()  # arriving, and kept in `Exchange.pending`
    BUFFERED = auto()  # complete, and kept
    STREAMING = auto()  # arriving, and discarded as it is sent
    STREAMED = auto()  # complete, and discarded as it is sent


class ResponseState(Enum):
    """What the client has received."""

    WAITING = auto()  # nothing, which is the only state that allows a retry
    INTERIM = auto()  # a 1xx response
    STARTED = auto()  # the final response head
    ANSWERED = auto()  # the whole response, while its request is still arriving
    ENDED = auto()  # all that it will get


class Downstream(ABC):
    """The client side of an exchange: its connection, or one stream of that connection.

    Like the classes below, this is an ABC because calls through a Protocol are slower when
    compiled.

    Attributes:
        client_address: the client, and the clients that it may represent.
    """

    __slots__ = ("client_address",)

    def __init__(self, client_address: ClientAddress) -> None:
        self.client_address = client_address

    @abstractmethod
    def await_head(self) -> None:
        """Apply the response header deadline, unless an earlier deadline is set."""

    @abstractmethod
    def send_interim(self, head: ResponseHead) -> bool:
        """Send a 1xx response. Return False if this client cannot receive one."""

    @abstractmethod
    def send_head(
        self,
        exchange: Exchange,
        status: int,
        phrase: bytes,
        lines: list[bytes],
        length: int,
        payload: bytes,
        done: bool,
        close: bool = False,
    ) -> None:
        """Send the response head and the first bytes of the body.

        Args:
            phrase: the host's reason phrase with a leading space, or empty for the default. HTTP/2
                ignores it.
            lines: one header per element. This method may modify the list.
            length: length of the body, CHUNKED or UNTIL_CLOSE.
            done: `payload` is the complete body.
            close: close the connection, because nothing after this request can be parsed.
        """

    @abstractmethod
    def send_body(self, payload: bytes) -> None:
        """Send more of the response body."""

    @abstractmethod
    def send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        """End the response body."""

    @abstractmethod
    def reset(self) -> None:
        """Abort the connection or stream, so that the client sees an incomplete response."""

    def skip_upload(self, exchange: Exchange) -> bool:
        """Drop the rest of an answered request, if that saves the connection. Return True if so."""
        return False

    def end_upload(self, exchange: Exchange) -> None:
        """Release an answered exchange. If its request is incomplete, stop the client."""
        return

    def track_delivery(self) -> Delivery | None:
        """Start to measure how much of the current response arrives, if that is possible."""
        return None

    def when_flushed(self, callback: Callable[[], None]) -> None:
        """Call `callback` once an ended response no longer waits for HTTP/2 flow control."""
        callback()

    def cancel_if_disconnected(self) -> None:
        """End the exchange if its client has left, which goes unnoticed while reading is paused."""
        return

    def refuse_unprocessed(self) -> None:
        """Tell an HTTP/2 client that it can safely send the request again (RFC 9113 8.7)."""
        self.reset()

    @abstractmethod
    def upgrade(self, exchange: Exchange, head: ResponseHead, upstream: UpstreamStream) -> None:
        """Send a 101 response, then relay bytes."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading the request body."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading the request body."""


class UpstreamStream(ABC):
    """A verified connection to a host or a peer gateway, or one stream of that connection."""

    __slots__ = ()

    @property
    @abstractmethod
    def app_id(self) -> str | None:
        """The app whose request or upgraded connection uses this stream, None if it is idle."""

    @property
    @abstractmethod
    def unanswered(self) -> Exchange | None:
        """The exchange that is waiting for a response head on this stream, or None."""

    @abstractmethod
    def send_request(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> None:
        """Send the request head, and the part of the body that has arrived.

        `request` is the head as the app should receive it.
        """

    @abstractmethod
    def send_body(self, payload: bytes) -> None:
        """Send more of the request body."""

    @abstractmethod
    def send_end(self, trailers: list[bytes]) -> None:
        """End the request body. After a complete response, this also leaves the exchange."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading the response."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading the response."""

    @abstractmethod
    def unsent(self) -> int:
        """Return the number of written bytes that the host has not acknowledged."""

    def buffered(self) -> int:
        """Return the number of written bytes that are still in this process's memory."""
        return 0

    @abstractmethod
    def reset(self) -> None:
        """Abort the exchange, so that the host does not treat a partial request as complete."""

    @abstractmethod
    def abort_all(self) -> None:
        """Abort all requests on this connection after the host is unenrolled."""

    @abstractmethod
    def take_over(self, protocol: asyncio.Protocol) -> tuple[asyncio.Transport, bytes]:
        """Pass the transport to `protocol` after a 101 response.

        Returns:
            The transport, and any bytes received after the response.
        """

    @abstractmethod
    def transport_closed(self) -> None:
        """Release the transport that was handed over, because it has closed."""


class UpgradedConnection(ABC):
    """A connection that relays bytes after a 101 response.

    Attributes:
        bytes_received, bytes_sent: the bytes that were relayed from and to the client.
    """

    __slots__ = ("bytes_received", "bytes_sent")

    def __init__(self) -> None:
        self.bytes_received = 0
        self.bytes_sent = 0

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether `close` was called."""

    @abstractmethod
    def go_away(self) -> None:
        """Send a WebSocket client a close frame."""

    @abstractmethod
    def close(self) -> None:
        """Close both sides."""


class ConnectionPool(HostCandidate, ABC):
    """The connections to one host, or to the gateways of one peer.

    Attributes:
        upgraded: the upgraded connections among the `outstanding` requests.
        tunneled: the host opened the connections itself.
        host_id: id of the host, empty for a peer.
        cluster_id: id of the peer, empty for a host.
        is_sibling: the pool leads to other gateways of this cluster.
    """

    __slots__ = ("cluster_id", "host_id", "is_sibling", "tunneled", "upgraded")

    def __init__(self, host_id: str = "", cluster_id: str = "") -> None:
        super().__init__()
        self.host_id = host_id
        self.cluster_id = cluster_id
        self.is_sibling = False
        self.upgraded = 0
        self.tunneled = False

    def count_response(self) -> None:
        """Count a response of any status. Only the pool of a URL uses this."""
        return

    def count_missing_response(self) -> None:
        """Count a request that got no complete response. Only the pool of a URL uses this."""
        return

    def share_result(
        self, app_id: str, fault: HostFault | None, seconds: float, client: str
    ) -> None:
        """Pass a result to the other workers' scores of this host. A peer has no score."""
        return

    @abstractmethod
    def acquire(self, exchange: Exchange) -> UpstreamStream | None:
        """Return a free stream, or queue the exchange and return None.

        A queued exchange is later passed to `ExchangeHandler.stream_ready`, or to `attempt_failed`
        if no connection can be opened.
        """

    @abstractmethod
    def withdraw(self, exchange: Exchange) -> None:
        """Remove an exchange from the queue, if it is still waiting for a connection."""

    @abstractmethod
    def done(self, exchange: Exchange) -> None:
        """Release an exchange that has ended or moves to another pool."""

    def reached_limit(self) -> CapacityLimit | None:
        """Return the limit that keeps waiting requests from getting a stream, or None."""
        return None

    def is_cut_off(self) -> bool:
        """Return whether the host is unreachable from here, although a sibling may reach it."""
        return self.suspect

    def has_other_endpoint(self, since: float) -> bool:
        """Return whether another endpoint of this pool has responded since `since`."""
        return False


class CallCost(NamedTuple):
    """What a call has cost. The tokens are None without valid usage data.

    Attributes:
        caller: the id of the caller, or None for an address.
        reserved: the units reserved, or None if no host in this cluster received the request.
        units: the units charged.
        cached, cache_write: the `input` tokens that the host read from and wrote to its cache.
        fallbacks: how often the call went to another model server.
        denied: the fewest units that the call needed, if a daily or monthly budget rejected it.
    """

    caller: str | None
    reserved: int | None = None
    units: int | None = None
    input: int | None = None
    cached: int | None = None
    cache_write: int | None = None
    output: int | None = None
    fallbacks: int = 0
    denied: int = 0


class CallHandler(ABC):
    """Receives the events of each exchange with a `PricedCall`, in the order of these methods."""

    @abstractmethod
    def request_body(self, exchange: Exchange, payload: bytes) -> bool:
        """Inspect a part of the request body. Return True if the proxy must not send it."""

    @abstractmethod
    def request_end(self, exchange: Exchange) -> None:
        """Continue a call that has been `holding` its body."""

    @abstractmethod
    def reserve(self, exchange: Exchange) -> bool:
        """Charge the call before a host of this cluster gets it.

        Returns:
            False if the call was refused, or if `Router.dispatch` will be called later.
        """

    @abstractmethod
    def for_host(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> tuple[RequestHead, list[bytes] | None]:
        """Return the request head and buffered body to send to a local host."""

    @abstractmethod
    def response(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Retry the call, or pass its final response to `Proxy.deliver`."""

    @abstractmethod
    def sanitize(self, exchange: Exchange, head: ResponseHead) -> None:
        """Remove the response headers that neither plugins nor the client may see."""

    @abstractmethod
    def response_start(
        self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool
    ) -> bytes:
        """Adjust the head that the client gets, and return the first bytes of its body."""

    @abstractmethod
    def response_body(self, exchange: Exchange, payload: bytes) -> bytes:
        """Read more of the response body, and return the bytes that the client gets now."""

    @abstractmethod
    def response_end(self, exchange: Exchange) -> bytes | None:
        """Return the last bytes for the client, or None if the response was held back."""

    @abstractmethod
    def settle(self, exchange: Exchange) -> None:
        """Charge the final cost, and release the resources of the call."""


class PricedCall(ABC):
    """What the proxy knows about a metered request. A feature's filter attaches it to an exchange.

    Attributes:
        handler: receives the later events of the exchange.
        is_model: the app serves models, so the call may fall back to other model servers.
        format_name: the API whose tokens are counted, or empty if the price is fixed.
        units: the fixed price, or the units that are reserved.
        paid: another cluster charged the fixed price before the request failed over.
        attempts: how many hosts may have processed the request.
        holding: the body is being buffered, and the request is not routed before its end.
        backlogged: the gateway had to pause the response because the client read too slowly.
        repeatable: another server may get the call after one has received it.
        pinned_host: the sticky session token of the only host that may get the call, or None.
        declined: the response is an error after which the forwarding gateway falls back.
        replayed_from: if the client gets a saved error response, the ids of the host and of the
            peer cluster that sent it, one of which is empty.
        pointer: the JSON pointer of the invalid field in a refused call.
        report: what usage reports and metrics count. Set when a model call ends.
    """

    __slots__ = (
        "attempts",
        "backlogged",
        "declined",
        "format_name",
        "handler",
        "holding",
        "is_model",
        "paid",
        "pinned_host",
        "pointer",
        "repeatable",
        "replayed_from",
        "report",
        "units",
    )

    def __init__(
        self, handler: CallHandler, *, is_model: bool, format_name: str, units: int
    ) -> None:
        self.handler = handler
        self.is_model = is_model
        self.format_name = format_name
        self.units = units
        self.attempts = 0
        self.paid = self.holding = self.repeatable = self.declined = False
        self.backlogged = False
        self.pinned_host: bytes | None = None
        self.replayed_from: tuple[str, str] | None = None
        self.pointer = ""
        self.report: CallReport | None = None

    @property
    @abstractmethod
    def has_body(self) -> bool:
        """Whether the call buffers its whole request body, even beyond `PENDING_LIMIT`."""

    @abstractmethod
    def cost(self, caller: str | None) -> CallCost:
        """Return the cost fields of the access log."""


_NO_URLS: Final[frozenset[str]] = frozenset()


class AttemptDestination:
    """The upstream and the cluster of a request's current attempt, saved so that it can return."""

    __slots__ = ("attempt", "deployed", "is_local", "plan", "target", "upstream")

    def __init__(self, exchange: Exchange) -> None:
        self.is_local: bool = exchange.to_peer is None
        self.target: VirtualHost | None = exchange.target
        self.upstream: str = "" if exchange.routed is None else exchange.routed.upstream
        self.deployed: DeployedCall | None = exchange.deployed
        self.plan: RetryPlan | None = exchange.plan
        self.attempt: Attempt | None = None if self.plan is None else self.plan.attempt

    def restore(self, exchange: Exchange) -> None:
        """Point the request at this upstream again, and forget which hosts have failed it."""
        exchange.target = self.target
        exchange.to_peer = None
        if exchange.routed is not None:
            exchange.routed.upstream = self.upstream
            exchange.routed.deployed = self.deployed
        if self.deployed is not None:
            self.deployed.others = []
            self.deployed.skipped = frozenset()
        attempts = exchange.track_attempts()
        attempts.plan = self.plan
        attempts.tried = None
        attempts.siblings = _NO_URLS
        attempts.failure = attempts.local_failure = None


class Attempts:
    """Where a request has been sent so far, and how that failed.

    Most requests succeed at their first local host, and never allocate this object.

    Attributes:
        plan: the attempts at several clusters, None while only this cluster is involved.
        tried: the local hosts that have failed the request. None before the first local failure.
        failure: the first failure, which is reported if no host is left.
        local_failure: the first failure in this cluster, even if a peer has failed before.
        restarting: the first destination that failed the request because its host is restarting.
        waiting_since: monotonic time at which the request began to wait, or None.
        waits_for_owner: the request is a write that waits because its app's owner is in doubt.
        min_epoch: the ownership epoch that a peer or a host has shown the app to have reached.
        move_reason: the error if this gateway does not reach `min_epoch` in time.
        rerouted_at: monotonic time at which the last wait for the owner ended, or 0.
        waits_at_peer: the request has gone back to a peer, to wait for that peer's host.
        rejected_by_peer: the response is a 4xx of the peer's gateway, and not of the app.
        resets: how often a host has closed the connection after it got the request.
        was_stuck: the request has already left a stuck connection.
        tunnel_failures: how often a tunnel has failed the request.
        peer_url: the peer's gateway that the request was last sent to, or empty.
        siblings: the URLs of the sibling gateways that have failed the request.
    """

    __slots__ = (
        "failure",
        "local_failure",
        "min_epoch",
        "move_reason",
        "peer_url",
        "plan",
        "rejected_by_peer",
        "rerouted_at",
        "resets",
        "restarting",
        "siblings",
        "tried",
        "tunnel_failures",
        "waiting_since",
        "waits_at_peer",
        "waits_for_owner",
        "was_stuck",
    )

    def __init__(self) -> None:
        self.plan: RetryPlan | None = None
        self.tried: set[ConnectionPool] | None = None
        self.failure: Reason | None = None
        self.local_failure: Reason | None = None
        self.restarting: AttemptDestination | None = None
        self.waiting_since: float | None = None
        self.waits_at_peer = False
        self.waits_for_owner = False
        self.min_epoch = 0
        self.move_reason: Reason | None = None
        self.rerouted_at = 0.0
        self.rejected_by_peer = False
        self.resets = 0
        self.was_stuck = False
        self.tunnel_failures = 0
        self.peer_url = ""
        self.siblings: frozenset[str] = _NO_URLS

    def tried_with(self, pool: ConnectionPool | None) -> set[ConnectionPool]:
        """Return a new set of the tried hosts and `pool`."""
        return {tried_pool for tried_pool in (*(self.tried or ()), pool) if tried_pool is not None}


_NONE: Final[Sent] = Sent.NONE
_BUFFERING: Final[RequestState] = RequestState.BUFFERING
_BUFFERED: Final[RequestState] = RequestState.BUFFERED
_STREAMED: Final[RequestState] = RequestState.STREAMED
_WAITING: Final[ResponseState] = ResponseState.WAITING
_STARTED: Final[ResponseState] = ResponseState.STARTED
_ANSWERED: Final[ResponseState] = ResponseState.ANSWERED
_ENDED: Final[ResponseState] = ResponseState.ENDED
_NO_LINES: Final[list[bytes]] = []


class Exchange:
    """One request and its response, until the request is logged.

    Attributes:
        started: monotonic time at which the request head was complete.
        target: the virtual host whose hosts receive the request, None until it is chosen. Rules may
            choose a different one than `vhost`, which the client requested.
        view: the cluster list that this request is routed by, None until needed.
        forward_token: the token of the peer gateway that sent the request, None for a client.
        to_peer: why the current attempt goes to a peer, None for a local host.
        attempts: the state of retries and failover, None before a failure or a forward.
        response_deadline: monotonic deadline for the response head. For a write, each part of the
            body extends it to `timeout` seconds later.
        idle_timeout: maximum seconds between two parts of the response, 0 for the default.
        pool: the pool of the chosen host or peer, None until it is chosen.
        score: the score of the current attempt's host, or None. See `proxy/scoring.py`.
        waiting_since: monotonic time since which that host has had a complete request to serve.
        unscored_wait: the seconds until the response head, if they count only once the body ends.
        is_body_timed: the body's time counts too, because it is small and the client keeps up.
        pending: body bytes buffered for an upstream connection or a retry, at most PENDING_LIMIT.
        next_filter: index of the filter to resume at.
        refusal: a filter's reason to reject the request, while the rate limit is being charged.
        preflight: the header lines that answer a CORS preflight, None for other requests.
        limits: the rate limit headers of the response, None before the charge.
        retry_after: seconds until a rejected request would be allowed.
        detail: the detail of an error response.
        exceeded_limit: the capacity limit of this gateway that stopped the request, or None.
        app_refusal: set if the gateway's API has refused the request on behalf of an app.
        trace: the spans of a traced request, or None.
        charged: time of the rate limit charge, on the limiter's clock, or 0 if not charged.
        status: status of the response, 0 until there is one.
        admitted: the request counts toward its app's share.
        is_subscription: the response has begun, and is a stream that never ends.
        is_probe: the request is one of the gateways' own probes, so it is not an app's traffic.
        tenant: the tenant whose share of queues and pools the request uses (see `FairShare`). It is
            empty if all apps belong to one tenant, and for requests that are not for an app.
        routed: the result of the app's rules, None for an app without rules.
        variant: the old or the new rules, None unless the app is in a rollout.
        call: the cost of the request, None unless the app is metered.
        consumer: the authenticated caller, None if only the address is known.
        credential: the key or token that authorized the request, or None.
        relay: the upgraded connection that the request has become, or None.
        subprotocol: the WebSocket subprotocol that carried a browser's credential, or empty.
    """

    __slots__ = (
        "admitted",
        "app_refusal",
        "attempts",
        "call",
        "charged",
        "client",
        "consumer",
        "credential",
        "detail",
        "downstream",
        "exceeded_limit",
        "forward_token",
        "forwarding",
        "hostname",
        "idle_timeout",
        "is_body_timed",
        "is_probe",
        "is_subscription",
        "limits",
        "next_filter",
        "pending",
        "pending_size",
        "pool",
        "preflight",
        "reason",
        "received",
        "refusal",
        "relay",
        "request",
        "request_id",
        "request_state",
        "response_deadline",
        "response_state",
        "retry_after",
        "routed",
        "score",
        "sent",
        "sent_bytes",
        "started",
        "status",
        "subprotocol",
        "target",
        "tenant",
        "timeout",
        "to_peer",
        "trace",
        "trailers",
        "unscored_wait",
        "upgrade",
        "upstream",
        "variant",
        "vhost",
        "view",
        "waiting_since",
    )

    def __init__(
        self, downstream: Downstream, request: RequestHead, started: float, timeout: float
    ) -> None:
        self.downstream = downstream
        self.request = request
        self.started = started
        self.client = downstream.client_address.peer
        self.call: PricedCall | None = None
        self.consumer: Consumer | None = None
        self.credential: ValidCredential | None = None
        self.relay: UpgradedConnection | None = None
        self.subprotocol = b""
        self.view: ClusterView | None = None
        self.forward_token: ForwardToken | None = None
        self.to_peer: TokenKind | None = None
        self.attempts: Attempts | None = None
        self.timeout = timeout
        self.response_deadline = started + timeout
        self.idle_timeout = 0
        self.request_state: RequestState = _BUFFERING
        self.response_state: ResponseState = _WAITING
        self.trace: Trace | None = None
        self.forwarding = _NO_LINES
        self.hostname = b""
        self.request_id = b""
        self.vhost: VirtualHost | None = None
        self.target: VirtualHost | None = None
        self.routed: Routed | None = None
        self.variant: RolloutVariant | None = None
        self.pool: ConnectionPool | None = None
        self.score: HostScore | None = None
        self.waiting_since = 0.0
        self.unscored_wait: float | None = None
        self.is_body_timed = False
        self.is_subscription = False
        self.upstream: UpstreamStream | None = None
        self.upgrade: bytes | None = None
        self.pending: list[bytes] | None = None
        self.pending_size = 0
        self.trailers = _NO_LINES
        self.preflight: list[bytes] | None = None
        self.limits: LimitHeaders | None = None
        self.retry_after = 0
        self.charged = 0
        self.detail = ""
        self.exceeded_limit: CapacityLimit | None = None
        self.app_refusal: AppRefusal | None = None
        self.next_filter = 0
        self.refusal: Reason | None = None
        self.reason: Reason | None = None
        self.sent = _NONE
        self.status = 0
        self.received = 0
        self.sent_bytes = 0
        self.admitted = False
        self.is_probe = False
        self.tenant = ""

    @property
    def request_done(self) -> bool:
        """Whether the whole request has arrived."""
        return self.request_state is _BUFFERED or self.request_state is _STREAMED

    @property
    def replayable(self) -> bool:
        """Whether all of the received body is kept for a retry."""
        return self.request_state is _BUFFERED or self.request_state is _BUFFERING

    @property
    def ended(self) -> bool:
        """Whether the exchange has ended, so that later events are ignored."""
        return self.response_state is _ENDED

    @property
    def is_answered(self) -> bool:
        """Whether the response is complete, and the exchange goes on for the rest of the body."""
        return self.response_state is _ANSWERED

    @property
    def is_uploading(self) -> bool:
        """Whether more of the request body is due, and an upstream takes it."""
        return self.upstream is not None and not self.request_done

    def outlives_response(self, status: int) -> bool:
        """Return whether the upstream gets the rest of the body after a response with `status`."""
        request = self.request
        # Without its 100 Continue, a client may or may not send the body (RFC 9110 10.1.1).
        if not accepts_body(status) or (request.expect and not self.received):
            return False
        # A gRPC call ends with its response, and reports even a refusal with status 200.
        media_type = first_value(request.lines, b"content-type") or b""
        return not media_type.lower().startswith(b"application/grpc")

    def may_retry(self, failure: AttemptFailure) -> bool:
        """Return whether the request may be sent again after a failure."""
        kind = RequestKind.WRITE
        if self.request.method in SAFE_METHODS:
            kind = RequestKind.READ
        elif self.call is not None and self.call.repeatable:
            kind = RequestKind.REPEATABLE
        replay = Replay.IMPOSSIBLE
        if self.replayable and self.response_state is _WAITING:
            uploading = not self.request_done and self.sent is not _NONE
            replay = Replay.UPLOADING if uploading else Replay.READY
        return may_retry(failure, kind, replay, self.track_attempts().tunnel_failures)

    def end_request(self) -> None:
        self.request_state = _BUFFERED if self.replayable else _STREAMED

    def stop_buffering(self) -> None:
        self.request_state = _STREAMED if self.request_done else RequestState.STREAMING

    def pause_response(self) -> None:
        """Stop reading from the upstream until the client has caught up."""
        self.is_body_timed = False
        if self.upstream is not None:
            self.upstream.pause_reading()
        if self.call is not None:
            self.call.backlogged = True
        if self.routed is not None:
            self.routed.is_client_behind = True

    def resume_response(self) -> None:
        """Read from the upstream again, unless the response has to wait for its encoder."""
        routed = self.routed
        if routed is not None:
            routed.is_client_behind = False
            if routed.has_backlog:
                return
        if self.upstream is not None:
            self.upstream.resume_reading()

    def pause_request(self) -> None:
        """Stop reading from the client until the upstream has caught up."""
        self.downstream.pause_reading()

    def resume_request(self) -> None:
        self.downstream.resume_reading()

    def begin_response(self, status: int) -> None:
        self.status = status
        if not self.ended:
            self.response_state = _STARTED

    def end(self) -> None:
        self.response_state = _ENDED

    @property
    def app_id(self) -> str:
        """The id of the app whose hosts receive the request, empty until it is chosen."""
        return "" if self.target is None else self.target.app_id

    @property
    def plan(self) -> RetryPlan | None:
        """The attempts at several clusters, None while only this cluster is involved."""
        return None if self.attempts is None else self.attempts.plan

    @property
    def deployed(self) -> DeployedCall | None:
        """The deployment that serves a call of a model catalog, None for other requests."""
        return None if self.routed is None else self.routed.deployed

    def track_attempts(self) -> Attempts:
        """Return `attempts`, and allocate it on first use."""
        if self.attempts is None:
            self.attempts = Attempts()
        return self.attempts

    @property
    def stopped(self) -> bool:
        """Whether the exchange has ended, or is suspended while a plugin handles its response."""
        return self.ended or (self.routed is not None and self.routed.held is not None)

    @property
    def caller(self) -> str:
        """The caller for counters: the consumer, or else the client address."""
        return client_ip_key(self.client) if self.consumer is None else self.consumer.text

    @property
    def caller_key(self) -> str:
        """The caller for Redis keys: a string without spaces that does not reveal an identity."""
        consumer = self.consumer
        if consumer is None:
            return client_ip_key(self.client)
        return identity_key(consumer.kind.value, consumer.issuer, consumer.name)

    @property
    def private(self) -> bool:
        """Whether the client uses the private listener and may call any app."""
        forward_token = self.forward_token
        return (
            self.downstream.client_address.private
            if forward_token is None
            else forward_token.inside
        )

    def identity_lines(self, request: RequestHead) -> list[bytes]:
        """Return the header lines that identify the client and, if Host does not name it, the app.

        `request` is the head that the host receives. Call this only after routing.
        """
        target = self.target
        assert target is not None
        same = request.authority is self.request.authority
        name = self.hostname if same else request.authority
        lines = self.forwarding
        if target.external:
            # A model provider learns nothing about the client.
            return lines if self.deployed is None else _NO_LINES
        if self.consumer is not None:
            lines = [self.consumer.line, *lines]
        if target.placement_line is not None and request.method not in SAFE_METHODS:
            lines = [target.placement_line, *lines]
        return lines if name.startswith(target.prefix) else [guard.app_line(target.app_id), *lines]

    def set_timeout(self, seconds: float) -> None:
        """Override the response header timeout for this exchange."""
        self.timeout = seconds
        self.response_deadline = self.started + seconds
        self.downstream.await_head()

    def buffer_body(self, payload: bytes) -> None:
        """Buffer body bytes until an upstream connection is free."""
        if self.pending is None:
            self.pending = [payload]
        else:
            self.pending.append(payload)
        self.pending_size += len(payload)

    def buffered_bytes(self) -> int:
        """Return the memory that the request body takes, here and in the upstream's buffer."""
        call, pending = self.call, self.pending
        if call is not None and call.holding:
            return self.received
        kept = 0 if pending is None else self.pending_size + _PART_OVERHEAD * len(pending)
        # While a body is both kept and being written, the two share its parts.
        return kept if self.upstream is None else max(kept, self.upstream.buffered())

    def drop_retry_copy(self) -> None:
        """Stop keeping a body that has been passed to an upstream, which rules out a retry."""
        keeps_whole_body = self.call is not None and self.call.has_body
        if self.upstream is not None and self.pending is not None and not keeps_whole_body:
            self.stop_buffering()
            self.pending = None

    def buffer_for_retry(self, payload: bytes) -> None:
        """Keep a copy of sent body bytes for a retry, while the whole body is small enough."""
        if self.received > PENDING_LIMIT:
            self.stop_buffering()
            self.pending = None
        else:
            self.buffer_body(payload)


def head_size(request: RequestHead) -> int:
    """Return the bytes in a request's target and headers."""
    return len(request.target) + sum(map(len, request.lines))


def placeholder_request() -> RequestHead:
    """Return a placeholder for a request head that could not be parsed."""
    head = RequestHead()
    head.method = b""
    head.target = b""
    head.authority = b""
    head.lines = []
    head.marked = []
    head.captured = {}
    head.length = 0
    head.version = HTTP_11
    head.upgrade = ()
    head.keep_alive = head.expect = False
    head.nominated = frozenset()
    return head
