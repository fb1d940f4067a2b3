"""The attempt loop: tries hosts and clusters until one responds or the request fails.

`routing/clusters/retries.py` decides whether a request may be retried,
`routing/clusters/failover.py` chooses clusters, and a `Selector` chooses hosts. Each request's
retry history is stored in its `Attempts`.
"""

import logging
import random
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.capacity import limit_named_in
from smartgw.base.errors import Reason
from smartgw.proxy import upstreams
from smartgw.proxy.hooks import CallHandler
from smartgw.proxy.selection import TargetSource
from smartgw.routing.clusters.failover import (
    Attempt,
    AttemptTarget,
    Failover,
    NextAction,
    Outcome,
    RetryPlan,
)
from smartgw.routing.clusters.forward_status import parse
from smartgw.routing.clusters.retries import (
    LOCAL_REASONS,
    NO_AVAILABLE_HOST,
    NO_HOST,
    OUTCOMES,
    PEER_REASONS,
    RULES,
    UNREACHABLE,
    Failure,
    Replay,
    RequestKind,
    may_retry,
)
from smartgw.routing.clusters.view import Mode
from smartgw.routing.restarts import Restarts
from smartgw.telemetry.labels import TokenKind
from smartgw.telemetry.traffic_counts import adjust_count
from smartgw.transport import headers
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    SAFE_METHODS,
    ConnectionPool,
    Destination,
    Exchange,
    ExchangeHandler,
    ResponseState,
    Sent,
    UpstreamStream,
)
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pool import HostPool, Pools
from smartgw_hosts.http.heads import CHUNKED, ResponseHead

MAX_HOSTS_TRIED: Final = 4
"""Maximum number of local hosts that are tried for a request."""
_POLL_SECONDS: Final = 0.05
_POLL_BACKOFF: Final = 0.1
"""The pause between two polls for a host, as a fraction of the time that the request has waited."""
_CROWD: Final = 2_000
"""With this many waiting requests, each request of a tenant polls only once per second."""
_TIMER_SLACK: Final = 0.001
"""A timer of the event loop may fire this many seconds before its deadline."""
_PEER_SLACK: Final = 0.05
"""A peer has its own clock, so it may report the deadline this many seconds early."""

_APP_FAILED = (Reason.UPSTREAM_REFUSED, Reason.UPSTREAM_RESET, Reason.UPSTREAM_MALFORMED)
"""The error reasons with which a sidecar reports that its app failed."""
_NO_HOST_REASONS = (Reason.NO_UPSTREAM, Reason.NOT_READY)
"""Peer errors that may not apply to the other gateways in the peer's cluster."""
_PATH_FAILED = (Reason.UPSTREAM_RESET, Reason.UPSTREAM_UNRESPONSIVE)
"""Failures that may be caused by the path to a host instead of the host itself."""
_RESTART_REASONS = (
    Reason.NO_UPSTREAM,
    Reason.UPSTREAM_REFUSED,
    Reason.UPSTREAM_RESET,
    Reason.UPSTREAM_UNVERIFIED,
)
"""The ways in which a host fails requests while it restarts or moves to another address."""
_SIBLING_DECLINED = NO_HOST | {Reason.OVERLOADED, Reason.UPSTREAM_RESET}
"""The errors of a sibling after which an unsent request may go elsewhere."""
_SENT = {b"none": Sent.NONE, b"partial": Sent.PARTIAL, b"full": Sent.FULL}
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

_log = logging.getLogger(__name__)


class Router:
    """Makes the attempts of requests whose target has been chosen.

    In all methods, `peer_replied` means that a peer gateway reported the result of the attempt,
    which shows that the peer is reachable.

    Attributes:
        targets: provides each request's current target and its selector.
        pools: the connections to hosts.
        peers: the connections to other clusters' gateways, or None if there are none.
        on_write_refused: called with the ID of a host whose write guard rejects a write.
        calls: the hooks for exchanges with a `PricedCall`, set by a feature.
    """

    calls: CallHandler
    targets: TargetSource

    def __init__(self, handler: ExchangeHandler, pools: Pools, peers: PeerPools | None) -> None:
        """`handler` sends the gateway's own errors."""
        self._handler = handler
        self.pools = pools
        self._loop = pools.loop
        self._counters = handler.counters
        self.peers = peers
        self.on_write_refused: Callable[[str], None] | None = None
        self.failover = Failover()
        self.restarts = Restarts()
        self._outages = self.restarts.outages
        self._waiting_by_tenant: dict[str, int] = {}

    # ---- choosing a cluster and a host ----

    def forward(self, exchange: Exchange, first: Attempt | None) -> None:
        """Make the first attempt of a plan. `first` is None if all circuits are open and full."""
        if first is None:
            self._handler.fail(exchange, Reason.PEER_UNREACHABLE)
        else:
            self.dispatch(exchange, first)

    def dispatch(self, exchange: Exchange, attempt: Attempt | None) -> None:
        """Send the request to its next host or cluster, or answer with an error.

        Args:
            attempt: the cluster to begin with, or None to continue with the local hosts.
        """
        while True:
            if attempt is not None:
                exchange.track_attempts().tried = None
                exchange.forward = _TOKEN_KINDS[attempt.target]
            if exchange.forward is None:
                pool = self._next_host(exchange)
                if (pool is None or pool.suspect) and self._forward_to_sibling(exchange):
                    return
                if pool is not None:
                    if exchange.call is None or self.calls.reserve(exchange):
                        self._assign(exchange, pool)
                    return
                reason = exchange.track_attempts().failure or Reason.NO_UPSTREAM
                self._note_restart(exchange, reason)
                if self._has_next_upstream(exchange):
                    self._fall_back_to_next_upstream(exchange)
                    return
            else:
                assert attempt is not None
                peer = None if self.peers is None else self.peers.get(attempt.cluster)
                if peer is not None:
                    self._counters.peer_requests_sent[exchange.forward] += 1
                    self._assign(exchange, peer.for_app(exchange.app_id, exchange.request))
                    return
                reason = Reason.UPSTREAM_REFUSED
            attempt = self._next_cluster(exchange, reason, peer_replied=False)
            if attempt is None:
                self.exhausted(exchange, self.error_reason(exchange, reason))
                return

    def _next_host(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the connection pool of the next local host, or None if none is left."""
        selector = self.targets.selector(exchange)
        hosts = selector.shortlist(exchange)
        if hosts is not None:
            return selector.choose(exchange, hosts)
        attempts, target = exchange.attempts, exchange.target
        if attempts is not None:
            if attempts.tried is not None:
                if len(attempts.tried) >= MAX_HOSTS_TRIED or self._should_fail_over(exchange):
                    return None
                return selector.choose(exchange, selector.untried(exchange, attempts.tried))
            if attempts.plan is not None:
                # The target may have changed while another cluster had the request.
                target = self.targets.refresh(exchange)
                selector = self.targets.selector(exchange)
        return None if target is None else selector.first(exchange, target)

    # ---- forwarding to a sibling ----

    def sibling_pool(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the pool of the untried siblings that reach hosts which this process cannot.

        A host that is busy or whose app is down would be no better through another gateway.
        """
        if self.peers is None or not self.peers.siblings.apps:
            return None
        target, deployed = exchange.target, exchange.deployed
        tried = exchange.track_attempts().siblings
        if target is None or len(tried) >= MAX_HOSTS_TRIED:
            return None
        if deployed is not None and not deployed.local:
            return None
        if not self.targets.selector(exchange).is_cut_off(exchange, target):
            return None
        deployment = "" if deployed is None else deployed.deployment_id
        return self.peers.sibling_pool(target, deployment, tried)

    def _forward_to_sibling(self, exchange: Exchange) -> bool:
        """Leave a request to a sibling if one is better placed, and return True if so."""
        pool, token = self.sibling_pool(exchange), exchange.forward_token
        if pool is None or (token is not None and token.kind is _SIBLING):
            return False
        if token is not None:
            # The request has had its one hop, but its sender will try our other gateways.
            self._note_restart(exchange, Reason.NO_UPSTREAM)
            self.exhausted(exchange, Reason.NO_UPSTREAM)
            return True
        # A local failure must not hide that the sibling may have delivered the request.
        exchange.track_attempts().failure = None
        exchange.forward = _SIBLING
        self._counters.peer_requests_sent[_SIBLING] += 1
        self._assign(exchange, pool)
        return True

    def _leave_sibling(self, exchange: Exchange, reason: Reason) -> None:
        """Continue as if a local host had failed, after a sibling did not serve a request."""
        attempts = exchange.track_attempts()
        attempts.siblings |= {attempts.peer_url}
        attempts.failure = reason
        self.cancel_attempt(exchange)
        exchange.forward = None
        self.dispatch(exchange, None)

    def _retry_at_sibling(self, exchange: Exchange) -> bool:
        """Retry a request whose tunnel or sibling broke or fell silent. Return True if so."""
        if exchange.forward is _SIBLING:
            attempts = exchange.track_attempts()
            attempts.siblings |= {attempts.peer_url}
        elif exchange.forward is not None or exchange.forward_token is not None:
            return False
        failure = Failure.UNPROCESSED if exchange.sent is _NONE else Failure.TUNNEL_LOST
        if self.sibling_pool(exchange) is None or not self.take_retry(
            exchange, failure, exchange.app_id
        ):
            return False
        self._counters.retries += 1
        self.cancel_attempt(exchange)
        return self._forward_to_sibling(exchange)

    # ---- sending ----

    def _assign(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Assign the exchange to a pool. `send_on_stream` follows when a connection is free."""
        if not self.targets.admit(exchange):
            return
        if exchange.attempts is not None and self._loop.time() >= exchange.response_deadline:
            # A busy event loop can report a failure before it runs the deadline's timer.
            self._handler.timed_out(exchange, False)
            return
        exchange.pool = pool
        pool.outstanding += 1
        if exchange.trace is not None:
            exchange.trace.attempts.append((self._loop.time(), pool.host_id or pool.cluster_id))
        stream = pool.acquire(exchange)
        if stream is not None:
            self.send_on_stream(exchange, stream)

    def send_on_stream(self, exchange: Exchange, stream: UpstreamStream) -> None:
        """Send the request on a verified connection. Any later retry must pass `may_retry`."""
        try:
            exchange.upstream = stream
            exchange.sent = _FULL if exchange.request_done else _PARTIAL
            pending, call = exchange.pending, exchange.call
            too_large = exchange.received > PENDING_LIMIT and (call is None or not call.has_body)
            if too_large or not exchange.replayable:
                exchange.stop_buffering()
                exchange.pending = None
            if not exchange.request_done:
                # Resume first, because a write that fills the host's buffer pauses reading again.
                exchange.downstream.resume_reading()
            request = self.targets.request_head(exchange)
            if call is not None and exchange.forward is None:
                request, pending = self.calls.for_host(exchange, request, pending)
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
        pool = exchange.pool
        if pool is not None:
            exchange.pool = None
            pool.done(exchange)
        if exchange.sent is not _NONE:
            exchange.pending_size = exchange.received
            exchange.sent = _NONE

    def resend(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Cancel the current attempt and resend the request through `pool`."""
        self.cancel_attempt(exchange)
        self._assign(exchange, pool)

    # ---- the retry decision ----

    def may_retry(self, exchange: Exchange, failure: Failure) -> bool:
        """Return whether a request may be sent again after a failure."""
        kind = RequestKind.WRITE
        if exchange.request.method in SAFE_METHODS:
            kind = RequestKind.READ
        elif exchange.call is not None and exchange.call.repeatable:
            kind = RequestKind.REPEATABLE
        replay = Replay.IMPOSSIBLE
        if exchange.replayable and exchange.response_state is ResponseState.WAITING:
            uploading = not exchange.request_done and exchange.sent is not _NONE
            replay = Replay.UPLOADING if uploading else Replay.READY
        return may_retry(failure, kind, replay, exchange.track_attempts().tunnel_failures)

    def take_retry(self, exchange: Exchange, failure: Failure, app_id: str) -> bool:
        """Like `may_retry`, but also charge the retry budget of `app_id` where that applies."""
        if not self.may_retry(exchange, failure):
            return False
        return not RULES[failure].budgeted or self.failover.budget(app_id).take(self._loop.time())

    def is_overdue(self, exchange: Exchange) -> bool:
        """Return whether the deadline of the response head has passed."""
        return self._loop.time() + _TIMER_SLACK >= exchange.response_deadline

    # ---- failures of a connection ----

    def on_connect_failed(self, exchange: Exchange, reason: Reason) -> None:
        """Try the next host or cluster, because no connection was made and nothing was sent."""
        if exchange.ended:
            return
        if exchange.forward is _SIBLING:
            # The pool has already tried each of its gateways.
            assert self.peers is not None
            exchange.track_attempts().siblings = frozenset(self.peers.siblings.apps)
            self._leave_sibling(exchange, Reason.NO_UPSTREAM)
            return
        if exchange.forward is not None:
            self.failed(exchange, reason)
            return
        pool = exchange.pool
        assert pool is not None
        exchange.pool = None
        if self._keeps_sticky_host(exchange, cast("HostPool", pool)):
            pool.done(exchange)
            self._poll_for_host_later(exchange)
            return
        self.exclude(exchange, pool, reason)
        if reason in UNREACHABLE:
            self.targets.selector(exchange).unreachable(exchange, pool)
        pool.done(exchange)
        self.dispatch(exchange, None)

    def failed(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Fail over to another cluster after an attempt got no response, or send an error."""
        selector = self.targets.selector(exchange)
        if selector.interrupted(exchange):
            return
        if reason is Reason.UPSTREAM_RESET and self._retry_tunnel(exchange, Failure.TUNNEL_LOST):
            return
        if reason in _PATH_FAILED and self._retry_at_sibling(exchange):
            return
        if selector.dropped(exchange, reason, peer_replied=False):
            return
        if exchange.forward is None:
            if exchange.sent is not _NONE:
                exchange.track_attempts().resets += 1
            self._note_restart(exchange, reason)
        attempt = self._next_cluster(exchange, reason, peer_replied=False)
        if attempt is None:
            self.exhausted(exchange, self.error_reason(exchange, reason), detail)
        else:
            self.cancel_attempt(exchange)
            self.dispatch(exchange, attempt)

    def exclude(self, exchange: Exchange, pool: ConnectionPool, reason: Reason) -> None:
        """Record that a local host has failed the request, so that it is not chosen again."""
        attempts = exchange.track_attempts()
        attempts.tried = attempts.tried_with(pool)
        attempts.failure = attempts.failure or reason
        self._counters.upstream_attempt_failures += 1

    def on_unprocessed(self, exchange: Exchange) -> None:
        """Retry a request that the host is known not to have processed (RFC 9113 8.7).

        The usual cause is a closed connection rather than a failed host, so the first retry may go
        to the same host.
        """
        pool, attempts = exchange.pool, exchange.track_attempts()
        assert pool is not None
        if pool.tunneled:
            _refund_attempt(exchange)
            if not self._retry_tunnel(exchange, Failure.TUNNEL_REFUSED):
                self.cancel_attempt(exchange)
                self.failed(exchange, Reason.UPSTREAM_RESET)
        elif attempts.tried is None:
            attempts.tried = set()
            self._retry_unprocessed(exchange, Reason.UPSTREAM_RESET, excluded=None)
        else:
            self._retry_unprocessed(exchange, Reason.UPSTREAM_RESET, excluded=pool)

    def _retry_tunnel(self, exchange: Exchange, failure: Failure) -> bool:
        """Retry on another tunnel of the host, or else on another host.

        Returns:
            Whether the request was sent again.
        """
        pool = exchange.pool
        if pool is None or not pool.tunneled:
            return False
        attempts = exchange.track_attempts()
        attempts.tunnel_failures += 1
        selector = self.targets.selector(exchange)
        others = selector.untried(exchange, attempts.tried_with(pool))
        host = cast("HostPool", pool)
        has_tunnel = not host.is_ejected() or host.is_reconnecting()
        possible = (has_tunnel or bool(others)) and self._loop.time() < exchange.response_deadline
        if not possible or not self.take_retry(exchange, failure, exchange.app_id):
            return False
        self._counters.retries += 1
        self.cancel_attempt(exchange)
        if not has_tunnel:
            self.exclude(exchange, pool, Reason.UPSTREAM_RESET)
            pool = selector.choose(exchange, others) or pool
        self._assign(exchange, pool)
        return True

    def _retry_unprocessed(
        self, exchange: Exchange, reason: Reason, *, excluded: ConnectionPool | None
    ) -> None:
        """Send an unprocessed request to a host other than `excluded`, or fail with `reason`."""
        allowed = self.may_retry(exchange, Failure.UNPROCESSED)
        _refund_attempt(exchange)
        self.cancel_attempt(exchange)
        if excluded is not None:
            self.exclude(exchange, excluded, reason)
        if allowed:
            self.dispatch(exchange, None)
        else:
            self._handler.fail(exchange, reason)

    def on_slow_response(self, exchange: Exchange, now: float) -> None:
        """Probe a second host while the first is slow to respond.

        If both are unresponsive, a retry can then skip the second host without waiting.
        """
        target = self.targets.refresh(exchange)
        hosts = () if target is None else target.hosts
        if len(hosts) > 1 and exchange.request.method in SAFE_METHODS:
            index = random.randrange(len(hosts))
            pool = self.pools.pool_for(hosts[index])
            if pool is exchange.pool:
                pool = self.pools.pool_for(hosts[index - 1])
            pool.check_liveness(now)

    def on_unresponsive(self, exchange: Exchange) -> None:
        """Retry a request whose host stopped responding, if that is safe and another host is left.

        Otherwise the request keeps waiting, because the host may recover.
        """
        if not self.may_retry(exchange, Failure.SILENT):
            return
        now, pool, attempts = self._loop.time(), exchange.pool, exchange.track_attempts()
        assert pool is not None
        since = self.pools.recent_cutoff(now)
        tried = attempts.tried
        local = exchange.forward is None
        if local:
            tried = attempts.tried_with(pool)
            selector = self.targets.selector(exchange)
            hosts = selector.untried(exchange, tried)
            hosts = [host for host in hosts if self.pools.pool_for(host).last_response > since]
            other = selector.choose(exchange, hosts)
        else:
            other = pool if pool.has_other_endpoint(since) else None
        if other is None and self._retry_at_sibling(exchange):
            return
        possible = other is not None or (local and self._has_next_upstream(exchange))
        if possible and self.take_retry(exchange, Failure.SILENT, exchange.app_id):
            self._counters.retries += 1
            if other is None:
                pool.failed(exchange.app_id)
                self._fall_back_to_next_upstream(exchange)
            else:
                attempts.tried = tried
                self.resend(exchange, other)
        elif (other is None or local) and (
            # For a forwarded request, the sender decides whether to try another cluster.
            exchange.forward_token is not None or self._has_next_cluster(exchange, now)
        ):
            pool.failed(exchange.app_id)
            self.failed(exchange, Reason.UPSTREAM_UNRESPONSIVE)

    def poll_later(self, exchange: Exchange, poll: Callable[..., None], *arguments: int) -> None:
        self._loop.call_later(_POLL_SECONDS, self._handler.run, exchange, poll, *arguments)

    # ---- responses ----

    def accept_response(self, exchange: Exchange, head: ResponseHead) -> bool:
        """Return whether to deliver this response. If not, the request was retried or failed."""
        plan = exchange.plan
        if exchange.forward is None:
            pool, target = exchange.pool, exchange.target
            if pool is not None and target is not None:
                if head.status >= 500:
                    pool.failed(target.app_id, answered=True)
                elif pool.failures or self._outages:
                    pool.succeeded(target.app_id)
                    self._outages.pop(target.app_id, None)
                if head.status == 502 and head.captured and self._app_failed(exchange, pool, head):
                    return False
            if head.status == 421 and b"epoch=" in head.captured.get(headers.GUARD, b""):
                self._on_misdirected(exchange)
                return False
            if plan is None:
                return True
            self.end_attempt(exchange, Outcome.ANSWERED, peer_replied=True)
        elif not self._accept_peer_response(exchange, head):
            return False
        elif exchange.forward is _SIBLING and head.status < 500:
            self._outages.pop(exchange.app_id, None)
        if plan is None or plan.seeks_hosts:
            return True
        if plan.attempt is not None and plan.attempt.cluster != plan.intended:
            self._counters.failovers += 1
            head.lines.append(b"X-Failover-Cluster: " + plan.attempt.cluster.encode())
        return True

    def _app_failed(self, exchange: Exchange, pool: ConnectionPool, head: ResponseHead) -> bool:
        """Retry the request and return True if a sidecar reports that its app failed."""
        report = parse(head.captured.get(headers.ANSWER), 502)
        reason = report.failed
        if reason not in _APP_FAILED:
            return False
        selector = self.targets.selector(exchange)
        if report.sent == b"none":
            if reason is Reason.UPSTREAM_RESET:
                exchange.track_attempts().resets += 1
            selector.app_down(exchange, pool)
            self._retry_unprocessed(exchange, reason, excluded=pool)
        # The tunnel itself works, so another server is a better choice than another tunnel.
        elif not (pool.tunneled and selector.dropped(exchange, reason, peer_replied=False)):
            self.failed(exchange, reason)
        return True

    def _accept_peer_response(self, exchange: Exchange, head: ResponseHead) -> bool:
        if not head.captured and head.status < 500:
            # The common case: the peer reported no failure, and this status is never retried.
            self.end_attempt(exchange, Outcome.ANSWERED, peer_replied=True)
            return True
        attempts, call = exchange.track_attempts(), exchange.call
        plan = attempts.plan
        report = parse(head.captured.get(headers.ANSWER), head.status)
        reason, unsent = report.failed, report.sent == b"none"
        if call is not None and not call.format_name and not report.declined:
            # The peer already charged for the request if it reached a host, so a retry is free.
            call.paid = call.paid or reason is None or not unsent
        if reason in (Reason.OVERLOADED, Reason.SATURATED) and attempts.failure is None:
            limit = limit_named_in(headers.first_value(head.lines, b"proxy-status") or b"")
            if limit is not None and plan is not None and plan.attempt is not None:
                exchange.detail = f"in cluster {plan.attempt.cluster}, {limit.detail}"
        if report.restarting and attempts.restarting is None and exchange.forward is not _SIBLING:
            attempts.restarting = Destination(exchange)
        if report.other_epoch:
            self._counters.directory_epoch_mismatches += 1
        if reason is None:
            outcome = Outcome.FAILED if head.status >= 500 else Outcome.ANSWERED
            started = exchange.response_state is not ResponseState.WAITING
            if started or plan is None or plan.next_action(outcome) is not NextAction.NEXT:
                self.end_attempt(exchange, outcome, peer_replied=True)
                return True
            attempt = self._fail_over(exchange, outcome, Reason.NO_UPSTREAM, peer_replied=True)
            reason = Reason.PEER_UNREACHABLE
        elif self._retries_without_failover(exchange, reason, unsent=unsent):
            return False
        else:
            if reason in NO_AVAILABLE_HOST and reason is not Reason.SATURATED:
                self.targets.selector(exchange).unreachable(exchange, exchange.pool)
            attempt = self._next_cluster(exchange, reason, peer_replied=True, unsent=unsent)
        if attempt is not None:
            self.cancel_attempt(exchange)
            self.dispatch(exchange, attempt)
            return False
        if unsent and self.targets.selector(exchange).falls_back:
            self.cancel_attempt(exchange)  # the selector may still send the request elsewhere
        # Only the peer knows how much of the request it has sent to a host.
        exchange.sent = _SENT.get(report.sent, exchange.sent)
        suspended = OUTCOMES.get(reason) is Outcome.SUSPENDED
        time_left = exchange.response_deadline - self._loop.time()
        timed_out = reason is Reason.UPSTREAM_TIMEOUT and time_left <= _PEER_SLACK
        app_failed = reason in _APP_FAILED and self._may_have_run(exchange)
        as_reported = suspended or timed_out or app_failed
        self.exhausted(exchange, reason if as_reported else self.error_reason(exchange, reason))
        return False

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
        pool = exchange.pool
        if exchange.forward is _SIBLING:
            unserved = unsent and reason in _SIBLING_DECLINED
            if unserved and self.may_retry(exchange, Failure.UNPROCESSED):
                self._leave_sibling(exchange, reason)
                return True
            if reason is Reason.UPSTREAM_UNRESPONSIVE and self._retry_at_sibling(exchange):
                return True
            return not unsent and self.targets.selector(exchange).dropped(
                exchange, reason, peer_replied=True
            )
        if reason in _NO_HOST_REASONS and unsent and pool is not None and self.peers is not None:
            # Another gateway in the same cluster may have a host for the app.
            peer = self.peers.get(pool.cluster_id)
            siblings = None if peer is None else peer.had_no_host(exchange)
            if siblings is not None and self.may_retry(exchange, Failure.UNPROCESSED):
                self.resend(exchange, siblings)
                return True
        unresponsive = reason is Reason.UPSTREAM_UNRESPONSIVE
        if self._has_next_upstream(exchange) and (
            reason in NO_AVAILABLE_HOST
            or (unresponsive and self.take_retry(exchange, Failure.SILENT, exchange.app_id))
        ):
            self._fall_back_to_next_upstream(exchange)
            return True
        selector = self.targets.selector(exchange)
        return not unsent and selector.dropped(exchange, reason, peer_replied=True)

    def _on_misdirected(self, exchange: Exchange) -> None:
        """Handle a local host rejecting a write because another cluster owns the app."""
        self._counters.misdirected_writes += 1
        if self.on_write_refused is not None and exchange.pool is not None:
            self.on_write_refused(exchange.pool.host_id)
        allowed = self.may_retry(exchange, Failure.NOT_SERVED)
        _refund_attempt(exchange)
        self.cancel_attempt(exchange)
        if allowed and self._failover_plan(exchange) is not None:
            self.targets.follow_owner(exchange)
        else:
            self._handler.fail(exchange, Reason.OWNER_MISMATCH)

    # ---- moving to the route's next upstream ----

    def _has_next_upstream(self, exchange: Exchange) -> bool:
        """Return whether the request falls back to the route's next upstream if no host is left.

        Only the cluster that is meant to serve the request makes this decision. Failover to other
        clusters applies only to the last upstream.
        """
        routed, plan = exchange.routed, exchange.plan
        if routed is None or not routed.fallbacks or (plan is not None and plan.attempt_count >= 2):
            return False
        return self.may_retry(exchange, Failure.NOT_SERVED)

    def _fall_back_to_next_upstream(self, exchange: Exchange) -> None:
        self._counters.upstream_fallbacks += 1
        self.leave_upstream(exchange)

    def leave_upstream(self, exchange: Exchange) -> None:
        """Cancel the current attempt and start over with the route's next upstream."""
        self.end_attempt(exchange, None, peer_replied=exchange.forward is not None)
        self.cancel_attempt(exchange)
        attempts = exchange.track_attempts()
        exchange.forward = attempts.plan = attempts.tried = attempts.failure = None
        attempts.siblings = frozenset()
        self.targets.route_to_next(exchange)

    # ---- failover to other clusters ----

    def _next_cluster(
        self, exchange: Exchange, reason: Reason, *, peer_replied: bool, unsent: bool = False
    ) -> Attempt | None:
        """End a failed attempt, and return the attempt at the next cluster or None.

        `unsent` means that a peer has reported that none of its hosts received the request.
        """
        outcome = OUTCOMES.get(reason)
        if outcome in (Outcome.NOTHING, Outcome.REFUSED) and not unsent and _wrote(exchange):
            # A peer reports its first failure, although a later host may have received the write.
            outcome = Outcome.BROKEN
        if outcome is None:
            self.end_attempt(exchange, None, peer_replied=peer_replied)
        elif self._failover_plan(exchange) is not None:
            return self._fail_over(exchange, outcome, reason, peer_replied=peer_replied)
        return None

    def _fail_over(
        self, exchange: Exchange, outcome: Outcome, reason: Reason, *, peer_replied: bool
    ) -> Attempt | None:
        attempts = exchange.track_attempts()
        plan = attempts.plan
        assert plan is not None
        peer_at_fault = peer_replied or reason not in LOCAL_REASONS
        self.end_attempt(exchange, outcome if peer_at_fault else None, peer_replied=peer_replied)
        if attempts.failure is None:
            at_peer = exchange.forward is not None and not peer_replied
            attempts.failure = PEER_REASONS.get(reason, reason) if at_peer else reason
            if reason is Reason.NO_UPSTREAM:
                exchange.detail = _owner_has_no_host(exchange, plan, peer_replied=peer_replied)
        if plan.next_action(outcome) is not NextAction.NEXT:
            return None
        sent = exchange.sent is not _NONE and not (peer_replied and reason in NO_HOST)
        unserved = outcome in (Outcome.NOTHING, Outcome.REFUSED)
        retryable = self.may_retry(
            exchange, Failure.NOT_SERVED if unserved else Failure.CLUSTER_FAILED
        )
        attempt = plan.next(self._loop.time(), replayable=retryable, sent=sent)
        if attempt is not None and sent:
            self._counters.retries += 1
        return attempt

    def _failover_plan(self, exchange: Exchange) -> RetryPlan | None:
        """Return the request's plan, or start one after the local hosts.

        Returns:
            None if the request may not go to other clusters.
        """
        attempts, view = exchange.track_attempts(), exchange.view
        if attempts.plan is not None:
            return attempts.plan
        if view is None or view.mode is Mode.NONE or exchange.forward_token is not None:
            return None
        plan = attempts.plan = self.targets.failover_plan(exchange, view)
        if plan is not None:
            attempted = exchange.pool is not None or attempts.tried is not None
            plan.after_local(exchange.response_deadline, attempted=attempted)
        return plan

    def _has_next_cluster(self, exchange: Exchange, now: float) -> bool:
        """Return whether a read could fail over to another cluster now."""
        plan = self._failover_plan(exchange)
        retryable = self.may_retry(exchange, Failure.CLUSTER_FAILED)
        return plan is not None and plan.has_next(
            now, replayable=retryable, sent=exchange.sent is not _NONE
        )

    def _should_fail_over(self, exchange: Exchange) -> bool:
        """Return whether a read has waited on unresponsive hosts long enough to fail over."""
        now = self._loop.time()
        if exchange.started > self.pools.recent_cutoff(now):
            return False
        return exchange.request.method in SAFE_METHODS and self._has_next_cluster(exchange, now)

    # ---- waiting for a host that restarts ----

    def _note_restart(self, exchange: Exchange, reason: Reason) -> None:
        """Remember the local hosts that have just failed a request, if one should be back soon."""
        attempts = exchange.track_attempts()
        is_candidate = attempts.restarting is None and reason in _RESTART_REASONS
        if is_candidate and self._expects_host(exchange):
            attempts.restarting = Destination(exchange)

    def _expects_host(self, exchange: Exchange) -> bool:
        target = self.targets.refresh(exchange)
        deployed = exchange.deployed
        if target is None or target.external or not target.app_id:
            return False
        if deployed is not None and not deployed.local:
            return False
        now = self._loop.time()
        if now + self._poll_delay(exchange, now) + _PEER_SLACK >= exchange.response_deadline:
            return False  # the client should learn that there is no host, and not just time out
        deployment_id = "" if deployed is None else deployed.deployment_id
        forwarded = exchange.forward_token is not None
        restarting = self.restarts.expects_host(target, deployment_id, now, forwarded=forwarded)
        if restarting and _waited(exchange, now) < self.restarts.timeout:
            return True
        return any([self.pools.pool_for(host).is_reconnecting() for host in target.hosts])

    def _keeps_sticky_host(self, exchange: Exchange, pool: HostPool) -> bool:
        """Return whether a caller waits for its host's next tunnel, so that its session lasts."""
        target = exchange.target
        if target is None or target.policy.sticky is None:
            return False
        return pool.is_reconnecting() and self._expects_host(exchange)

    def wait_or_fail(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Fail a request that has nowhere else to go, unless one of its hosts is restarting.

        A waiting request keeps its admission slot, so the app's share of capacity limits how many
        requests wait.
        """
        attempts = exchange.track_attempts()
        destination = attempts.restarting
        if destination is None or not self._may_wait(exchange, reason):
            self._handler.fail(exchange, reason, detail)
            return
        self.end_attempt(exchange, None)
        self.cancel_attempt(exchange)
        attempts.restarting = None
        destination.restore(exchange)
        attempt = destination.attempt
        if destination.plan is not None and attempt is not None:
            attempt = destination.plan.repeat(attempt, self._loop.time())
        if destination.is_local:
            self._poll_for_host_later(exchange)
        else:
            attempts.waits_at_peer = True
            self.dispatch(exchange, attempt)

    def _may_wait(self, exchange: Exchange, reason: Reason) -> bool:
        attempts = exchange.track_attempts()
        if attempts.waits_at_peer or OUTCOMES.get(reason) is Outcome.SUSPENDED:
            return False
        if attempts.resets > 1:
            return False  # the request itself may be what crashes the app
        if _sender_can_retry(exchange):
            return False
        if exchange.sent is _NONE:
            return self.may_retry(exchange, Failure.UNPROCESSED)
        return self.take_retry(exchange, Failure.CLOSED, exchange.app_id)

    def _poll_for_host_later(self, exchange: Exchange) -> None:
        attempts = exchange.track_attempts()
        now = self._loop.time()
        if attempts.waiting_since is None:
            attempts.waiting_since = now
            self._counters.restart_waits += 1
        delay = self._poll_delay(exchange, now)
        adjust_count(self._waiting_by_tenant, exchange.tenant, 1)
        self._loop.call_later(delay, self._handler.run, exchange, self._poll_for_host)

    def _poll_delay(self, exchange: Exchange, now: float) -> float:
        """Return the seconds until the next poll. Thousands of fast polls would delay all apps."""
        crowded = min(1.0, self._waiting_by_tenant.get(exchange.tenant, 0) / _CROWD)
        return max(_POLL_SECONDS, _POLL_BACKOFF * _waited(exchange, now), crowded)

    def _poll_for_host(self, exchange: Exchange) -> None:
        """Dispatch a waiting request once it has a usable host, or once none is expected."""
        adjust_count(self._waiting_by_tenant, exchange.tenant, -1)
        if exchange.stopped:
            return
        target = self.targets.refresh(exchange)
        if target is None:
            self._handler.fail(exchange, Reason.NO_UPSTREAM)
        elif (inactive := upstreams.INACTIVE_REASONS.get(target.policy.state)) is not None:
            self._handler.fail(exchange, inactive)
        elif self.targets.has_new_owner(exchange):
            if self._failover_plan(exchange) is None:
                self._handler.fail(exchange, Reason.OWNER_MISMATCH)
            else:
                self.targets.follow_owner(exchange)
        elif self._has_usable_host(exchange) or not self._expects_host(exchange):
            self.dispatch(exchange, None)
        else:
            self._poll_for_host_later(exchange)

    def _has_usable_host(self, exchange: Exchange) -> bool:
        if exchange.forward_token is None and self.sibling_pool(exchange) is not None:
            return True
        return bool(self.targets.selector(exchange).untried(exchange, set()))

    # ---- the end of an attempt ----

    def exhausted(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Handle a request whose upstream has no hosts or clusters left to try."""
        if not self.targets.selector(exchange).exhausted(exchange, reason, detail):
            self.wait_or_fail(exchange, reason, detail)

    def error_reason(self, exchange: Exchange, reason: Reason) -> Reason:
        """Return the error reason to report when no host or cluster is left.

        This is the reason for the first failure, unless the deadline has passed or a response has
        started. If a fallback may have run the request, its failure is reported.
        """
        first = exchange.track_attempts().failure
        if self.is_overdue(exchange):
            reason = Reason.UPSTREAM_TIMEOUT
        elif first is not None and not exchange.status and not self._may_have_run(exchange):
            return first
        return reason if exchange.forward is None else PEER_REASONS.get(reason, reason)

    def _may_have_run(self, exchange: Exchange) -> bool:
        """Return whether the current attempt has sent a POST whose selector can fall back."""
        posted = exchange.request.method == b"POST" and exchange.sent is not _NONE
        return posted and self.targets.selector(exchange).falls_back

    def end_attempt(
        self, exchange: Exchange, outcome: Outcome | None, *, peer_replied: bool = False
    ) -> None:
        """Report the end of an attempt at a peer to its circuit breaker, if one is under way.

        Args:
            outcome: None if the result says nothing about the peer, as when the client left.
        """
        plan = exchange.plan
        if plan is None or not plan.in_flight:
            return
        if plan.end(outcome, self._loop.time(), responded=peer_replied):
            assert plan.attempt is not None
            self._counters.peer_circuit_opens += 1
            _log.warning(
                "circuit opened for cluster %s after repeated failures", plan.attempt.cluster
            )


def _waited(exchange: Exchange, now: float) -> float:
    since = exchange.track_attempts().waiting_since
    return 0.0 if since is None else now - since


def _sender_can_retry(exchange: Exchange) -> bool:
    """Return whether a peer has forwarded the request, and may still send it somewhere else."""
    request = exchange.request
    if exchange.forward_token is None or headers.WAIT in request.captured:
        return False
    if exchange.call is not None and exchange.call.has_body:
        return True
    if request.length == CHUNKED:
        # The body may outgrow the sender's buffer, and only the owner can take a write anyway.
        return exchange.forward_token.kind is TokenKind.FAILOVER
    return request.length <= PENDING_LIMIT


def _owner_has_no_host(exchange: Exchange, plan: RetryPlan, *, peer_replied: bool) -> str:
    """Return the error detail if the app's owner reported having no host, or "".

    A peer that was merely removed from the cluster list does not count as having reported this.
    """
    attempt, view = plan.attempt, exchange.view
    pinned = None if exchange.target is None else exchange.target.policy.owner
    if attempt is None or view is None or (pinned is None and not view.affinity):
        return ""
    reported = peer_replied or attempt.target is AttemptTarget.LOCAL
    if not reported or view.owner(exchange.app_id, pinned) != attempt.cluster:
        return ""
    return f"cluster {attempt.cluster} owns this app and has no healthy host for it"


def _wrote(exchange: Exchange) -> bool:
    """Return whether the current attempt has sent a write that only one cluster may receive."""
    is_write = exchange.request.method not in SAFE_METHODS
    return is_write and exchange.sent is not _NONE and upstreams.is_owned(exchange)


def _refund_attempt(exchange: Exchange) -> None:
    """Exclude an attempt that the host never processed from the attempt count."""
    if exchange.call is not None and exchange.forward is None:
        exchange.call.attempts -= 1
