"""The attempt loop: tries hosts and clusters until one responds or the request fails.

`routing/clusters/retries.py` decides whether a request may be retried, and the `Chooser` where it
goes. Each request's retry history is stored in its `Attempts`.

A pool holds the connections to one host, to the siblings, or to the gateways of another cluster.
An `Attempt` is a request's turn at one cluster, and its `plan` orders these turns. A selector picks
among the local hosts. The selector of model calls can also fall back to another model server, so
the router offers it each failure. These attributes of `Exchange` recur:

- `pool`, `upstream`: the pool of the current attempt, and its stream once there is one.
- `sent`: how much of the request the current attempt has sent.
- `pending`: the request body that is buffered for a connection or, if `replayable`, for a retry.
- `to_peer`: set while we send the request to another gateway, and None for a local host.
- `forward_token`: set if another gateway sent the request to us. It is not forwarded again.
- `call`: set if the request is metered, as calls to models are.
- `attempts`: the retry history, which is None until `track_attempts` creates it. It has the local
  hosts (`tried`) and the `siblings` that have failed, the first `failure`, which the client is told
  about, and the first `local_failure`. `restarting` is where a host should be back soon.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.capacity import CapacityLimit, limit_named_in
from smartgw.base.errors import Reason
from smartgw.proxy import scoring, upstreams
from smartgw.proxy.chooser import Chooser
from smartgw.proxy.selection import TargetSource
from smartgw.proxy.waiting import PEER_SLACK, RestartWaiter
from smartgw.proxy.write_fence import WriteFence, is_owned_write
from smartgw.routing.clusters.failover import (
    Attempt,
    AttemptOutcome,
    AttemptTarget,
    NextAction,
)
from smartgw.routing.clusters.forward_status import ForwardStatus, parse
from smartgw.routing.clusters.placement import guard_epoch
from smartgw.routing.clusters.retries import (
    MAX_RESETS,
    NO_AVAILABLE_HOST,
    NO_HOST,
    OUTCOMES,
    PEER_REASONS,
    RULES,
    UNREACHABLE,
    AttemptFailure,
)
from smartgw.routing.host_score import HostFault
from smartgw.telemetry.labels import TokenKind
from smartgw.transport import headers
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    SAFE_METHODS,
    AttemptDestination,
    ConnectionPool,
    Exchange,
    ResponseState,
    Sent,
    UpstreamStream,
)
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import ResponseHead

_TIMER_SLACK: Final = 0.001
"""A timer of the event loop may fire this many seconds before its deadline."""

_APP_FAILED = (Reason.UPSTREAM_REFUSED, Reason.UPSTREAM_RESET, Reason.UPSTREAM_MALFORMED)
"""The error reasons with which a sidecar reports that its app failed."""
_NO_HOST_REASONS = (Reason.NO_UPSTREAM, Reason.NOT_READY)
"""Peer errors that may not apply to the other gateways in the peer's cluster."""
_PATH_FAILED = (Reason.UPSTREAM_RESET, Reason.UPSTREAM_UNRESPONSIVE)
"""Failures that may be caused by the path to a host instead of the host itself."""
_SIBLING_DECLINED = NO_HOST | {Reason.OVERLOADED, Reason.UPSTREAM_RESET}
"""The errors of a sibling after which an unsent request may go elsewhere."""
_EVICTING_LIMITS = (CapacityLimit.CLIENT_SHARE, CapacityLimit.CLIENT_BUFFERS)
"""The limits for which a peer ends a request in progress because of its client."""
_REPORTED_SENT = {b"none": Sent.NONE, b"partial": Sent.PARTIAL, b"full": Sent.FULL}
_TOKEN_KINDS: Final = {
    AttemptTarget.LOCAL: None,
    AttemptTarget.OWNER: TokenKind.AFFINITY,
    AttemptTarget.PEER: TokenKind.FAILOVER,
}
"""The kind of forward token for each destination."""
# Looking up a module constant is three times faster than looking up an enum member.
_SIBLING: Final[TokenKind] = TokenKind.SIBLING
_NONE: Final[Sent] = Sent.NONE
_PARTIAL: Final[Sent] = Sent.PARTIAL
_FULL: Final[Sent] = Sent.FULL


class Router:
    """Makes the attempts of requests whose target has been chosen.

    In all methods, `peer_replied` means that a peer gateway reported the result of the attempt,
    which shows that the peer is reachable.

    Attributes:
        on_write_refused: called with the ID of a host whose write guard rejects a write.
        _outages: the apps whose requests have recently found no host, by app ID.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        targets: TargetSource,
        chooser: Chooser,
        waiter: RestartWaiter,
        fence: WriteFence,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """`handler` sends the gateway's own errors."""
        self._handler = handler
        self._targets = targets
        self._chooser = chooser
        self._waiter = waiter
        self._fence = fence
        self._loop = loop
        self._counters = handler.counters
        self._outages = waiter.restarts.outages
        self.on_write_refused: Callable[[str], None] | None = None

    # ---- starting an attempt ----

    def forward(self, exchange: Exchange, first: Attempt | None) -> None:
        """Make a plan's first attempt, or fail if the circuit breakers have allowed none."""
        if first is None:
            self._handler.fail(exchange, Reason.PEER_UNREACHABLE)
        else:
            self.dispatch(exchange, first)

    def dispatch(self, exchange: Exchange, attempt: Attempt | None = None) -> None:
        """Send the request to its next host or cluster, or answer with an error.

        Args:
            attempt: the cluster to begin with, or None to continue with the local hosts.
        """
        # Each iteration looks for a destination in one cluster.
        while True:
            if attempt is not None:
                exchange.track_attempts().tried = None  # each cluster begins with no failed hosts
                exchange.to_peer = _TOKEN_KINDS[attempt.target]
            pool = self._chooser.next_pool(exchange, attempt)
            if pool is not None:
                if exchange.to_peer is not None:  # the attempt goes to another cluster
                    self._counters.peer_requests_sent[exchange.to_peer] += 1
                    self._assign(exchange, pool)
                elif pool.is_sibling:
                    self._forward_to_sibling(exchange, pool)
                else:
                    # A metered call has to reserve its cost before a local host gets it.
                    # If it cannot do so yet, its handler rejects it or calls `dispatch` again.
                    may_send = exchange.call is None or exchange.call.handler.reserve(exchange)
                    if may_send:
                        self._assign(exchange, pool)
                return
            # Nothing is left in this cluster, so try the route's next upstream or another cluster.
            in_own_cluster = exchange.to_peer is None
            if in_own_cluster:
                reason = exchange.track_attempts().local_failure or Reason.NO_UPSTREAM
                self._waiter.note_failure(exchange, reason)
                if self._chooser.has_next_upstream(exchange):
                    self._fall_back_to_next_upstream(exchange)
                    return
            else:
                reason = Reason.UPSTREAM_REFUSED  # there is no pool for that peer
            outcome = _outcome(exchange, reason)
            attempt = self._chooser.next_cluster(exchange, outcome, reason, peer_replied=False)
            if attempt is None:
                self.exhausted(exchange, self.error_reason(exchange, reason))
                return

    def repeat(self, exchange: Exchange) -> None:
        """Send a model call again after its server has refused the output limit that we added.

        If that server no longer serves the app, the call goes to the next one.
        """
        pool = self._chooser.retry_pool(exchange, AttemptFailure.CAP_REFUSED)
        if pool is None:
            self.skip(exchange)
        else:
            self._resend(exchange, pool)

    def skip(self, exchange: Exchange) -> None:
        """Leave a host or peer that a selector gave up on, and try the next one."""
        pool = exchange.pool
        assert pool is not None
        self.cancel_attempt(exchange)
        at_local_host = exchange.to_peer is None
        if at_local_host:
            self._exclude(exchange, pool, Reason.NO_UPSTREAM)
            self.dispatch(exchange)
        elif (attempt := self._chooser.skip_cluster(exchange)) is not None:
            self.dispatch(exchange, attempt)
        else:
            self.exhausted(exchange, self.error_reason(exchange, Reason.NO_UPSTREAM))

    # ---- forwarding to a sibling ----

    def _forward_to_sibling(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Send a request to another gateway of this cluster, which can reach one of its hosts."""
        already_forwarded = exchange.forward_token is not None
        if already_forwarded:
            # The request has had its one hop, but its sender will try our other gateways.
            self._waiter.note_failure(exchange, Reason.NO_UPSTREAM)
            self.exhausted(exchange, Reason.NO_UPSTREAM)
            return
        # Forget earlier failures. Reporting one would suggest that no host got the request,
        # although the sibling may deliver it.
        exchange.track_attempts().failure = None
        exchange.to_peer = _SIBLING
        self._counters.peer_requests_sent[_SIBLING] += 1
        self._assign(exchange, pool)

    def _leave_sibling(self, exchange: Exchange, reason: Reason) -> None:
        """Continue as if a local host had failed, after a sibling did not serve a request."""
        attempts = exchange.track_attempts()
        attempts.siblings |= {attempts.peer_url}  # do not choose this sibling again
        attempts.failure = reason
        attempts.local_failure = reason
        self.cancel_attempt(exchange)
        exchange.to_peer = None
        self.dispatch(exchange)

    def _retry_at_sibling(self, exchange: Exchange) -> bool:
        """Retry a request whose tunnel or sibling broke or fell silent. Return True if so."""
        pool = self._chooser.retry_sibling(exchange)
        nothing_sent = exchange.sent is _NONE
        failure = AttemptFailure.UNPROCESSED if nothing_sent else AttemptFailure.TUNNEL_LOST
        if pool is None or not self.take_retry(exchange, failure, exchange.app_id):
            return False
        self._counters.retries += 1
        self.cancel_attempt(exchange)
        self._forward_to_sibling(exchange, pool)
        return True

    # ---- sending ----

    def _assign(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Assign the exchange to a pool. `send_on_stream` follows when a connection is free."""
        if not self._targets.admit(exchange):
            return
        is_retry_or_forward = exchange.attempts is not None
        if is_retry_or_forward and self._loop.time() >= exchange.response_deadline:
            # A busy event loop can report a failure before it runs the deadline's timer.
            self._handler.timed_out(exchange, by_client=False)
            return
        exchange.pool = pool
        pool.outstanding += 1
        target = exchange.target
        if exchange.to_peer is None and target is not None and target.scores_hosts:
            exchange.score = pool.score_for(target.app_id)
            exchange.waiting_since = self._loop.time()
        if exchange.trace is not None:
            destination = pool.host_id or pool.cluster_id
            exchange.trace.attempts.append((self._loop.time(), destination))
        stream = pool.acquire(exchange)
        if stream is not None:
            self.send_on_stream(exchange, stream)

    def send_on_stream(self, exchange: Exchange, stream: UpstreamStream) -> None:
        """Send the request head and the buffered body on a stream that the pool has provided.

        From here on, a host may have the request, so any retry must pass `may_retry`.
        """
        try:
            exchange.upstream = stream
            exchange.sent = _FULL if exchange.request_done else _PARTIAL
            pending = exchange.pending
            call = exchange.call
            # Some metered calls keep their whole body, whatever its size.
            too_large = exchange.received > PENDING_LIMIT and (call is None or not call.has_body)
            if too_large or not exchange.replayable:
                # Give up the copy of the body that a retry would need. `pending` is still sent.
                exchange.stop_buffering()
                exchange.pending = None
            if not exchange.request_done:
                # Resume first, because a write that fills the host's buffer pauses reading again.
                exchange.downstream.resume_reading()
            request = self._targets.request_head(exchange)
            if call is not None and exchange.to_peer is None:
                # A metered call is adapted only for a local host. A peer adapts it for its own.
                request, pending = call.handler.for_host(exchange, request, pending)
            if exchange.trace is not None:
                request = exchange.trace.with_traceparent(request)
            stream.send_request(exchange, request, pending)
        except Exception as error:  # the caller may be handling another request
            self._handler.crashed(exchange, error)

    def drop(self, exchange: Exchange) -> None:
        """Release an exchange's connection, or remove the exchange from the connection queue."""
        upstream = exchange.upstream
        if upstream is not None:
            exchange.upstream = None
            upstream.reset()
        elif exchange.pool is not None:
            exchange.pool.withdraw(exchange)

    def cancel_attempt(self, exchange: Exchange) -> None:
        """Detach the request from its host or peer, so that it can be sent elsewhere."""
        self.drop(exchange)
        exchange.score = None
        exchange.unscored_wait = None
        exchange.is_body_timed = False
        pool = exchange.pool
        if pool is not None:
            exchange.pool = None
            pool.done(exchange)
        if exchange.sent is not _NONE:
            # The next attempt starts from the beginning, so the whole body is pending again.
            exchange.pending_size = exchange.received
            exchange.sent = _NONE

    def _resend(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Cancel the current attempt and resend the request through `pool`."""
        self.cancel_attempt(exchange)
        self._assign(exchange, pool)

    # ---- the retry decision ----

    def take_retry(self, exchange: Exchange, failure: AttemptFailure, app_id: str) -> bool:
        """Like `Exchange.may_retry`, but also charge `app_id`'s retry budget where that applies."""
        if not exchange.may_retry(failure):
            return False
        if not RULES[failure].budgeted:
            return True
        return self._chooser.failover.budget(app_id).take(self._loop.time())

    def is_overdue(self, exchange: Exchange) -> bool:
        """Return whether the deadline of the response head has passed."""
        return self._loop.time() + _TIMER_SLACK >= exchange.response_deadline

    # ---- failures of a connection ----

    def on_connect_failed(self, exchange: Exchange, reason: Reason) -> None:
        """Try the next host or cluster, because no connection was made and nothing was sent."""
        if exchange.ended:
            return
        if exchange.to_peer is _SIBLING:
            # The pool has already tried each of its gateways.
            self._chooser.exclude_siblings(exchange)
            self._leave_sibling(exchange, Reason.NO_UPSTREAM)
            return
        at_other_cluster = exchange.to_peer is not None
        if at_other_cluster:
            self.failed(exchange, reason)
            return
        pool = exchange.pool
        assert pool is not None
        exchange.pool = None
        exchange.score = None
        if self._waiter.keeps_sticky_host(exchange, cast("HostPool", pool)):
            pool.done(exchange)
            self._waiter.wait(exchange, self.dispatch)
            return
        self._exclude(exchange, pool, reason)
        if reason in UNREACHABLE:
            self._targets.selector(exchange).unreachable(exchange, pool)
        pool.done(exchange)
        self.dispatch(exchange)

    def failed(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Handle an attempt that got no response.

        The options are tried in this order: another tunnel, a sibling, the selector's fallback,
        another local host, another cluster, and finally an error response. Each helper returns True
        if it has sent the request elsewhere.
        """
        selector = self._targets.selector(exchange)
        if selector.interrupted(exchange):
            return  # the selector was reading an error response, and has rerouted the call
        if reason is Reason.UPSTREAM_RESET and self._retry_tunnel(
            exchange, AttemptFailure.TUNNEL_LOST
        ):
            return
        if reason in _PATH_FAILED and self._retry_at_sibling(exchange):
            return
        if selector.dropped(exchange, reason, peer_replied=False):
            return
        at_local_host = exchange.to_peer is None
        if at_local_host:
            if exchange.sent is not _NONE:
                # Count this, because the request itself may be what crashes the app.
                exchange.track_attempts().resets += 1
            self._waiter.note_failure(exchange, reason)
            if reason is Reason.UPSTREAM_RESET and self._retry_at_other_host(exchange):
                return
        outcome = _outcome(exchange, reason)
        attempt = self._chooser.next_cluster(exchange, outcome, reason, peer_replied=False)
        if attempt is None:
            self.exhausted(exchange, self.error_reason(exchange, reason), detail)
        else:
            self.cancel_attempt(exchange)
            self.dispatch(exchange, attempt)

    def _retry_at_other_host(self, exchange: Exchange) -> bool:
        """Retry a read that a direct host closed without a response. Return True if so."""
        pool = exchange.pool
        if pool is None or pool.tunneled or exchange.track_attempts().resets >= MAX_RESETS:
            return False
        other = self._chooser.retry_pool(exchange, AttemptFailure.CLOSED)
        if other is None or not self.take_retry(exchange, AttemptFailure.CLOSED, exchange.app_id):
            return False
        self._counters.retries += 1
        self._exclude(exchange, pool, Reason.UPSTREAM_RESET)
        self._resend(exchange, other)
        return True

    def _exclude(self, exchange: Exchange, pool: ConnectionPool, reason: Reason) -> None:
        """Record that a local host has failed the request, so that it is not chosen again."""
        attempts = exchange.track_attempts()
        attempts.tried = attempts.tried_with(pool)
        # Keep the first failure, which is the one that the client is told about.
        attempts.failure = attempts.failure or reason
        attempts.local_failure = attempts.local_failure or reason
        self._counters.upstream_attempt_failures += 1

    def on_unprocessed(self, exchange: Exchange) -> None:
        """Retry a request that the host is known not to have processed (RFC 9113 8.7).

        The usual cause is a closed connection rather than a failed host, so the first retry may go
        to the same host.
        """
        pool = exchange.pool
        attempts = exchange.track_attempts()
        assert pool is not None
        if pool.tunneled:
            _refund_attempt(exchange)
            if not self._retry_tunnel(exchange, AttemptFailure.TUNNEL_REFUSED):
                # Cancel first, so that `failed` treats the request as one that was never sent.
                self.cancel_attempt(exchange)
                self.failed(exchange, Reason.UPSTREAM_RESET)
        elif attempts.tried is None:
            # This is the first local failure. Record that there was one, but exclude no host.
            attempts.tried = set()
            self._retry_unprocessed(exchange, Reason.UPSTREAM_RESET, excluded=None)
        else:
            self._retry_unprocessed(exchange, Reason.UPSTREAM_RESET, excluded=pool)

    def _retry_tunnel(self, exchange: Exchange, failure: AttemptFailure) -> bool:
        """Retry a request that a tunnel has failed, on the same host or else on another one.

        Returns:
            Whether the request was sent again.
        """
        pool = exchange.pool
        if pool is None or not pool.tunneled:
            return False
        exchange.track_attempts().tunnel_failures += 1
        next_pool = self._chooser.retry_pool(exchange, failure)
        if next_pool is None or self._loop.time() >= exchange.response_deadline:
            return False
        if not self.take_retry(exchange, failure, exchange.app_id):
            return False
        self._counters.retries += 1
        if next_pool is not pool:
            self._exclude(exchange, pool, Reason.UPSTREAM_RESET)
        self._resend(exchange, next_pool)
        return True

    def _retry_unprocessed(
        self, exchange: Exchange, reason: Reason, *, excluded: ConnectionPool | None
    ) -> None:
        """Send an unprocessed request to a host other than `excluded`, or fail with `reason`."""
        # Decide first, because the answer depends on how much the cancelled attempt has sent.
        allowed = exchange.may_retry(AttemptFailure.UNPROCESSED)
        _refund_attempt(exchange)
        self.cancel_attempt(exchange)
        if excluded is not None:
            self._exclude(exchange, excluded, reason)
        if allowed:
            self.dispatch(exchange)
        else:
            self._handler.fail(exchange, reason)

    def on_stuck(self, exchange: Exchange, loses_data: bool) -> None:
        """Move a read from a stuck connection to another one in the same cluster.

        A lossy link also stalls a connection now and then, which is no reason for a failover. The
        host or peer counts as unresponsive only if the read's next connection loses data too.
        """
        if not exchange.may_retry(AttemptFailure.STUCK):
            return
        attempts = exchange.track_attempts()
        if attempts.was_stuck:
            if loses_data:
                self.on_unresponsive(exchange, leave_peer=exchange.to_peer is not None)
            return
        pool = self._chooser.retry_pool(exchange, AttemptFailure.STUCK)
        if pool is None:
            self.on_unresponsive(exchange)
        elif self.take_retry(exchange, AttemptFailure.STUCK, exchange.app_id):
            attempts.was_stuck = True
            if loses_data:
                scoring.on_failure(exchange, HostFault.TIMEOUTS, self._loop.time())
            self._counters.retries += 1
            self._resend(exchange, pool)

    def on_unresponsive(self, exchange: Exchange, *, leave_peer: bool = False) -> None:
        """Retry a request whose host stopped responding, if that is safe and another host is left.

        The request goes to the first of these that exists: another host or gateway in the same
        cluster, a sibling, the route's next upstream, or another cluster. Otherwise it keeps
        waiting, because the host may recover.

        With `leave_peer`, the peer's gateways are skipped even if they answer handshakes.
        """
        if not exchange.may_retry(AttemptFailure.SILENT):
            return
        now = self._loop.time()
        pool = exchange.pool
        attempts = exchange.track_attempts()
        assert pool is not None
        scoring.on_failure(exchange, HostFault.TIMEOUTS, now)
        at_local_host = exchange.to_peer is None
        other_pool = (
            None if leave_peer else self._chooser.retry_pool(exchange, AttemptFailure.SILENT)
        )
        if other_pool is None and self._retry_at_sibling(exchange):
            return
        has_alternative = other_pool is not None or (
            at_local_host and self._chooser.has_next_upstream(exchange)
        )
        if has_alternative and self.take_retry(exchange, AttemptFailure.SILENT, exchange.app_id):
            self._counters.retries += 1
            if other_pool is None:
                pool.count_missing_response()
                self._fall_back_to_next_upstream(exchange)
            else:
                if at_local_host:
                    attempts.tried = attempts.tried_with(pool)
                self._resend(exchange, other_pool)
            return
        peer_has_other_gateway = other_pool is not None and not at_local_host
        if peer_has_other_gateway:
            return  # only the retry budget is missing, which is no reason to leave that cluster
        # For a forwarded request, the sender decides whether to try another cluster.
        sender_decides = exchange.forward_token is not None
        if sender_decides or self._chooser.has_next_cluster(exchange, now):
            pool.count_missing_response()
            self.failed(exchange, Reason.UPSTREAM_UNRESPONSIVE)

    # ---- responses ----

    def accept_response(self, exchange: Exchange, head: ResponseHead) -> bool:
        """Return whether to deliver this response. If not, the request was retried or failed.

        This also records the health of the host or peer, and labels a response that comes from
        another cluster than the intended one.
        """
        plan = exchange.plan
        from_local_host = exchange.to_peer is None
        if from_local_host:
            pool = exchange.pool
            target = exchange.target
            if pool is not None and target is not None:
                if exchange.score is not None:
                    scoring.on_head(exchange, exchange.score, head, self._loop.time())
                if target.external:
                    pool.count_response()
                if self._outages and head.status < 500:
                    self._outages.pop(target.app_id, None)
                may_be_from_sidecar = head.status == 502 and bool(head.captured)
                if may_be_from_sidecar and self._handle_app_failure(exchange, pool, head):
                    return False
            # A host's write guard answers 421 if another cluster owns the app. Its header tells
            # that 421 from one that the app sent. A server behind a URL has no guard.
            if head.status == 421 and (target is None or not target.external):
                host_epoch = guard_epoch(head.captured.get(headers.GUARD, b""))
                if host_epoch is not None:
                    self._on_misdirected(exchange, host_epoch)
                    return False
            if plan is None:
                return True
            self._chooser.end_attempt(exchange, AttemptOutcome.ANSWERED, peer_replied=True)
        elif not self._accept_peer_response(exchange, head):
            return False
        elif exchange.to_peer is _SIBLING and head.status < 500:
            # One of this cluster's hosts has served the request, so the app's outage is over.
            self._outages.pop(exchange.app_id, None)
        if plan is None or plan.seeks_hosts:
            return True  # no particular cluster was intended, so this is not a failover
        if plan.attempt is not None and plan.attempt.cluster != plan.intended:
            self._counters.failovers += 1
            head.lines.append(b"X-Failover-Cluster: " + plan.attempt.cluster.encode())
        return True

    def _handle_app_failure(
        self, exchange: Exchange, pool: ConnectionPool, head: ResponseHead
    ) -> bool:
        """Retry or fail the request if a 502 is a sidecar's report that its app failed.

        Returns False if the 502 is an ordinary response, which the client should get.
        """
        report = parse(head.captured.get(headers.ANSWER), 502)
        reason = report.failed
        if reason not in _APP_FAILED:
            return False
        selector = self._targets.selector(exchange)
        app_got_nothing = report.sent == b"none"
        if app_got_nothing:
            if reason is Reason.UPSTREAM_RESET:
                # This counts toward `MAX_RESETS`, like any request that an app has dropped.
                exchange.track_attempts().resets += 1
            selector.unreachable(exchange, pool)
            self._retry_unprocessed(exchange, reason, excluded=pool)
            return True
        # The tunnel itself works, so another server is a better choice than another tunnel.
        rerouted = pool.tunneled and selector.dropped(exchange, reason, peer_replied=False)
        if not rerouted:
            self.failed(exchange, reason)
        return True

    def _accept_peer_response(self, exchange: Exchange, head: ResponseHead) -> bool:
        """Return whether to deliver a peer's response. If not, the request was retried or failed.

        A peer reports in a header whether the response is its own error, and how much of the
        request its hosts have received.
        """
        if not head.captured and head.status < 500:
            # The common case: the peer reported no failure, and this status is never retried.
            self._chooser.end_attempt(exchange, AttemptOutcome.ANSWERED, peer_replied=True)
            return True
        attempts = exchange.track_attempts()
        plan = attempts.plan
        report = parse(head.captured.get(headers.ANSWER), head.status)
        reason = report.failed
        unsent = report.sent == b"none"
        call = exchange.call
        if call is not None:
            has_fixed_price = not call.format_name  # no API format means no tokens to count
            if has_fixed_price and not report.declined:
                # The peer already charged for the request if it reached a host, so a retry is free.
                reached_host = reason is None or not unsent
                call.paid = call.paid or reached_host
        peer_is_full = reason in (Reason.OVERLOADED, Reason.SATURATED)
        if peer_is_full and self._handle_peer_limit(exchange, head, report.sent):
            return False
        if report.restarting and attempts.restarting is None and exchange.to_peer is not _SIBLING:
            # The request may come back to wait for this peer's host if nothing else serves it.
            attempts.restarting = AttemptDestination(exchange)
        if report.other_directory:
            self._counters.directory_mismatches += 1
        if unsent and self._hold_refused_write(exchange, reason, _peer_epoch(exchange, report)):
            return False

        if reason is None:
            # The response is the app's own. Deliver it, unless the plan retries such a status.
            outcome = AttemptOutcome.FAILED if head.status >= 500 else AttemptOutcome.ANSWERED
            started = exchange.response_state is not ResponseState.WAITING
            if started or plan is None or plan.next_action(outcome) is not NextAction.NEXT:
                self._chooser.end_attempt(exchange, outcome, peer_replied=True)
                attempts.rejected_by_peer = report.rejected
                return True
            # A fallback cluster's 5xx is discarded, as if that cluster had no host.
            attempt = self._chooser.next_cluster(
                exchange, outcome, Reason.NO_UPSTREAM, peer_replied=True
            )
            reason = Reason.PEER_UNREACHABLE
        elif self._retries_without_failover(exchange, reason, unsent=unsent):
            return False
        else:
            hosts_are_down = reason in NO_AVAILABLE_HOST and reason is not Reason.SATURATED
            if hosts_are_down:
                self._targets.selector(exchange).unreachable(exchange, exchange.pool)
            attempt = self._chooser.next_cluster(
                exchange, _outcome(exchange, reason, unsent=unsent), reason, peer_replied=True
            )
        if attempt is None:
            self._give_up_after_peer(exchange, reason, report.sent)
        else:
            self.cancel_attempt(exchange)
            self.dispatch(exchange, attempt)
        return False

    def _handle_peer_limit(
        self, exchange: Exchange, head: ResponseHead, reported_sent: bytes
    ) -> bool:
        """Note which capacity limit a peer has reported, and fail the request if it was evicted.

        Args:
            reported_sent: how much of the request the peer has sent to a host.

        Returns:
            Whether the request has been failed. If not, it may still be retried.
        """
        limit = limit_named_in(headers.first_value(head.lines, b"proxy-status") or b"")
        if limit is None:
            return False
        if limit in _EVICTING_LIMITS and reported_sent != b"none":
            # A host has seen the request, and the peer ended it because of its client.
            self._chooser.end_attempt(exchange, outcome=None, peer_replied=True)
            exchange.sent = _REPORTED_SENT.get(reported_sent, exchange.sent)
            exchange.detail = limit.detail
            self._handler.fail(exchange, Reason.OVERLOADED)
            return True
        # The client is told about the first failure, so only that one sets the detail.
        is_first_failure = exchange.track_attempts().failure is None
        plan = exchange.plan
        if is_first_failure and plan is not None and plan.attempt is not None:
            exchange.detail = f"in cluster {plan.attempt.cluster}, {limit.detail}"
        return False

    def _give_up_after_peer(self, exchange: Exchange, reason: Reason, reported_sent: bytes) -> None:
        """Handle a request that a peer did not serve, when no other cluster is left.

        Args:
            reported_sent: how much of the request the peer has sent to a host.
        """
        if reported_sent == b"none" and self._targets.selector(exchange).falls_back:
            self.cancel_attempt(exchange)  # the selector may still send the request elsewhere
        # Only the peer knows how much of the request it has sent to a host.
        exchange.sent = _REPORTED_SENT.get(reported_sent, exchange.sent)
        # In these three cases, the peer's reason tells the client more than the first failure.
        suspended = OUTCOMES.get(reason) is AttemptOutcome.SUSPENDED
        time_left = exchange.response_deadline - self._loop.time()
        timed_out = reason is Reason.UPSTREAM_TIMEOUT and time_left <= PEER_SLACK
        app_failed = reason in _APP_FAILED and self._may_have_run(exchange)
        if not (suspended or timed_out or app_failed):
            reason = self.error_reason(exchange, reason)
        self.exhausted(exchange, reason)

    def _retries_without_failover(
        self, exchange: Exchange, reason: Reason, *, unsent: bool
    ) -> bool:
        """Try a peer's other gateways, the route's next upstream, or the selector's fallback.

        Args:
            reason: the failure that the peer has reported.
            unsent: no host of the peer has received the request.

        Returns:
            Whether the request was sent elsewhere.
        """
        if exchange.to_peer is _SIBLING:
            unserved = unsent and reason in _SIBLING_DECLINED
            if unserved and exchange.may_retry(AttemptFailure.UNPROCESSED):
                self._leave_sibling(exchange, reason)
                return True
            if reason is Reason.UPSTREAM_UNRESPONSIVE and self._retry_at_sibling(exchange):
                return True
            # A request that a host has received can only go to the selector's fallback.
            return not unsent and self._targets.selector(exchange).dropped(
                exchange, reason, peer_replied=True
            )
        if reason in _NO_HOST_REASONS and unsent and exchange.pool is not None:
            # Another gateway of the same peer may have a host.
            gateways = self._chooser.retry_pool(exchange, AttemptFailure.UNPROCESSED)
            if gateways is not None and exchange.may_retry(AttemptFailure.UNPROCESSED):
                self._resend(exchange, gateways)
                return True
        if self._chooser.has_next_upstream(exchange):
            # An unresponsive host may have the request, so leaving it costs a retry.
            unresponsive = reason is Reason.UPSTREAM_UNRESPONSIVE
            may_leave = reason in NO_AVAILABLE_HOST or (
                unresponsive and self.take_retry(exchange, AttemptFailure.SILENT, exchange.app_id)
            )
            if may_leave:
                self._fall_back_to_next_upstream(exchange)
                return True
        # The selector's fallback is for a request that a server has received and dropped.
        selector = self._targets.selector(exchange)
        return not unsent and selector.dropped(exchange, reason, peer_replied=True)

    def _on_misdirected(self, exchange: Exchange, host_epoch: int) -> None:
        """Handle a local host rejecting a write because its app is moving or has another owner."""
        self._counters.misdirected_writes += 1
        if self.on_write_refused is not None and exchange.pool is not None:
            self.on_write_refused(exchange.pool.host_id)
        _refund_attempt(exchange)
        if self._hold_refused_write(exchange, Reason.OWNER_MISMATCH, host_epoch):
            return
        # Decide first, because the answer depends on how much the cancelled attempt has sent.
        allowed = exchange.may_retry(AttemptFailure.NOT_SERVED)
        self.cancel_attempt(exchange)
        if allowed and self._chooser.failover_plan(exchange) is not None:
            self._targets.follow_owner(exchange)
        else:
            self._handler.fail(exchange, Reason.OWNER_MISMATCH)

    # ---- waiting for the app's owner ----

    def wait_for_owner(self, exchange: Exchange) -> None:
        """Take back a write that no app has received, and let it wait for its app's owner."""
        self._chooser.end_attempt(exchange, outcome=None)
        self._start_over(exchange)
        attempts = exchange.track_attempts()
        attempts.restarting = None
        attempts.waits_at_peer = False
        self._waiter.wait_for_owner(exchange)

    def _hold_refused_write(
        self, exchange: Exchange, reason: Reason | None, reported_epoch: int
    ) -> bool:
        """Let a write that no app has received wait, if a move has overtaken it. Return True if so.

        Args:
            reason: why the write was refused.
            reported_epoch: the ownership epoch that the refusing peer or host has at least, or 0.
        """
        if not is_owned_write(exchange) or not exchange.may_retry(AttemptFailure.UNPROCESSED):
            return False
        if not self._fence.blocks(exchange):
            if exchange.target is None or reported_epoch <= exchange.target.config.owner_epoch:
                return False
            attempts = exchange.track_attempts()
            attempts.min_epoch = reported_epoch
            attempts.move_reason = reason
        self.wait_for_owner(exchange)
        return True

    # ---- moving to the route's next upstream ----

    def _fall_back_to_next_upstream(self, exchange: Exchange) -> None:
        self._counters.upstream_fallbacks += 1
        self._waiter.wake(exchange)  # or the fallback would serve a sleeping app's requests forever
        self.leave_upstream(exchange)

    def leave_upstream(self, exchange: Exchange) -> None:
        """Cancel the current attempt and start over with the route's next upstream."""
        at_peer = exchange.to_peer is not None
        self._chooser.end_attempt(exchange, outcome=None, peer_replied=at_peer)
        self._start_over(exchange)
        self._targets.route_to_next(exchange)

    def _start_over(self, exchange: Exchange) -> None:
        """Cancel the current attempt, and forget which hosts and clusters have been tried."""
        self.cancel_attempt(exchange)
        attempts = exchange.track_attempts()
        exchange.to_peer = None
        attempts.plan = None
        attempts.tried = None
        attempts.failure = None
        attempts.local_failure = None
        attempts.siblings = frozenset()

    # ---- when no destination is left ----

    def wait_or_fail(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Fail a request that has nowhere else to go, unless one of its hosts is restarting."""
        attempts = exchange.track_attempts()
        destination = attempts.restarting
        # Waiting ends in a retry. Any unsent request may be retried, but once sent, only a read.
        nothing_sent = exchange.sent is _NONE
        if nothing_sent and self._hold_refused_write(exchange, reason, reported_epoch=0):
            return
        failure = AttemptFailure.UNPROCESSED if nothing_sent else AttemptFailure.CLOSED
        if (
            destination is None
            or not self._waiter.may_wait(exchange, reason)
            or not self.take_retry(exchange, failure, exchange.app_id)
        ):
            self._waiter.give_up(exchange, reason, detail)
            return
        # Go back to the destination whose host is restarting, and wait here or at that peer.
        self._chooser.end_attempt(exchange, outcome=None)
        self.cancel_attempt(exchange)
        attempts.restarting = None
        destination.restore(exchange)
        attempt = destination.attempt
        if destination.plan is not None and attempt is not None:
            # That attempt has ended, so begin a new one at the same cluster.
            attempt = destination.plan.repeat(attempt, self._loop.time())
        if destination.is_local:
            self._waiter.wait(exchange, self.dispatch)
        else:
            attempts.waits_at_peer = True  # adds the header that asks the peer to wait
            self.dispatch(exchange, attempt)

    def exhausted(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Handle a request whose upstream has no hosts or clusters left to try."""
        handled_by_selector = self._targets.selector(exchange).exhausted(exchange, reason, detail)
        if not handled_by_selector:
            self.wait_or_fail(exchange, reason, detail)

    def error_reason(self, exchange: Exchange, reason: Reason) -> Reason:
        """Return the error reason to report when no host or cluster is left.

        This is the reason for the first failure, unless the deadline has passed or a response has
        started, or the current attempt may have run a model call. `reason` is the latest failure.
        """
        first_failure = exchange.track_attempts().failure
        response_started = exchange.status != 0
        if self.is_overdue(exchange):
            reason = Reason.UPSTREAM_TIMEOUT
        elif (
            first_failure is not None and not response_started and not self._may_have_run(exchange)
        ):
            return first_failure
        at_peer = exchange.to_peer is not None
        return PEER_REASONS.get(reason, reason) if at_peer else reason

    def _may_have_run(self, exchange: Exchange) -> bool:
        """Return whether the current attempt may have run a model call.

        Such a POST can reach a server after earlier attempts have failed. Their failure must then
        not be reported, because it would suggest that nothing has run.
        """
        posted = exchange.request.method == b"POST" and exchange.sent is not _NONE
        return posted and self._targets.selector(exchange).falls_back


def _outcome(exchange: Exchange, reason: Reason, *, unsent: bool = False) -> AttemptOutcome | None:
    """Return the outcome of the current attempt, or None if the client caused its failure.

    `unsent` means that a peer has reported that none of its hosts received the request.
    """
    outcome = OUTCOMES.get(reason)
    claims_unserved = outcome in (AttemptOutcome.NOTHING, AttemptOutcome.REFUSED)
    if claims_unserved and not unsent and _sent_owned_write(exchange):
        # A peer reports its first failure, although a later host may have received the write.
        return AttemptOutcome.BROKEN
    return outcome


def _peer_epoch(exchange: Exchange, report: ForwardStatus) -> int:
    """Return the ownership epoch that a peer must at least have to report this failure, or 0."""
    assert exchange.target is not None
    config = exchange.target.config
    # A mismatch can also come from the directory, or from a response stored at a former owner.
    needs_one_host = exchange.call is not None and exchange.call.pinned_host is not None
    followed_pin = config.owner is not None and not needs_one_host
    has_moved = report.failed is Reason.OWNER_MISMATCH and followed_pin
    return config.owner_epoch + 1 if has_moved or report.failed is Reason.APP_MOVING else 0


def _sent_owned_write(exchange: Exchange) -> bool:
    """Return whether the current attempt has sent a write that only one cluster may receive."""
    is_unsafe = exchange.request.method not in SAFE_METHODS
    return is_unsafe and exchange.sent is not _NONE and upstreams.is_owned(exchange)


def _refund_attempt(exchange: Exchange) -> None:
    """Undo a metered call's count of a local host that turns out not to have processed it."""
    if exchange.call is not None and exchange.to_peer is None:
        exchange.call.attempts -= 1
