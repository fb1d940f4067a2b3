"""Sends each request to a cluster and a host, and retries elsewhere (contract 3.7, 4, 5).

`_go` is the loop. It tries the next host or cluster until one responds, or the client gets an
error. `routing/failover.py` chooses clusters, `load_balancer.py` chooses hosts.
"""

import logging
import random
import time
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.capacity import limit_named_in
from smartgw.base.errors import Reason
from smartgw.base.telemetry.counters import FallbackCause
from smartgw.base.telemetry.labels import TokenKind
from smartgw.features.metering.data.cooldowns import CooldownKey, Cooldowns, cooldown_seconds
from smartgw.features.metering.data.fallback import DECLINED, Fallback, SavedResponse
from smartgw.features.metering.data.filter import for_host
from smartgw.features.metering.data.response_ids import NO_CLUSTER, Home, tag_of
from smartgw.features.metering.data.stored_responses import home_of
from smartgw.proxy import sticky, upstreams
from smartgw.proxy.forwarded_charges import charge_line
from smartgw.proxy.load_balancer import FAILURES, pick
from smartgw.routing.clusters.attempt_reasons import (
    NO_HOST,
    NOBODY,
    OF_A_PEER,
    OURS,
    OUTCOMES,
    UNREACHABLE,
)
from smartgw.routing.clusters.failover import (
    Attempt,
    Failover,
    NextAction,
    Outcome,
    Place,
    RetryPlan,
)
from smartgw.routing.clusters.forward_status import parse
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.tunnel_retries import (
    NOT_BEGUN,
    Begun,
    Elsewhere,
    TunnelEvent,
    TunnelRetry,
    after_failure,
)
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.rules.routed import DeployedCall, Routed
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    SAFE_METHODS,
    ConnectionPool,
    Exchange,
    ExchangeHandler,
    Sent,
    UpstreamStream,
)
from smartgw.transport.upstream.peer_pool import PeerLinks
from smartgw.transport.upstream.pool import HostPool, Pools
from smartgw_hosts.http.heads import ResponseHead

_MAX_ATTEMPTS: Final = 4
"""Maximum number of local hosts that are tried for a request."""
# How often, and how far apart, the table is looked at for a host that moves (it signs for its old
# address no longer, and its new one is not verified yet), or the newest list for an owner that a
# host seems to know (contract 4.8).
_LOOKS, _LOOK_SECONDS = 40, 0.05
# A timer of the loop may come so much too soon, and the deadline has passed all the same.
_EARLY = 0.001
# A peer reckons by a clock and turns of its own, so it may say so much sooner that it has passed.
_PEER_EARLY = 0.05
_ERROR_BODY_SECONDS: Final = 1.0
"""How long a fallback waits for the body of a model server's error response."""

_APP_FAILED = (Reason.UPSTREAM_REFUSED, Reason.UPSTREAM_RESET, Reason.UPSTREAM_MALFORMED)
"""Reasons by which a sidecar reports a failure of its app."""
_HOSTLESS = (Reason.NO_UPSTREAM, Reason.NOT_READY)
"""Reasons of a peer's gateway that need not apply to the other gateways of its cluster."""
_UNSERVED: Final = frozenset((*OUTCOMES, *OF_A_PEER.values()))
"""Reasons that depend on the hosts or clusters that were tried, and not on the request."""
_SENT = {b"none": Sent.NONE, b"partial": Sent.PARTIAL, b"full": Sent.FULL}
_KINDS: Final = {
    Place.LOCAL: None,
    Place.OWNER: TokenKind.AFFINITY,
    Place.PEER: TokenKind.FAILOVER,
}
"""The kind of forward token for each destination."""
# A name of a module is found three times faster than a member of an enumeration.
_NONE: Final[Sent] = Sent.NONE
_PARTIAL: Final[Sent] = Sent.PARTIAL
_FULL: Final[Sent] = Sent.FULL
_draw: Final = random.random

_log = logging.getLogger(__name__)


class Router:
    """Routes requests.

    Attributes:
        snapshot: the routing table for new requests.
        view: the clusters for new requests.
        pools: the connections to hosts.
        peers: the connections to gateways of other clusters, None without these.
        own_vhost: the virtual host of the gateway's own API, None without one.
        base_domains: the base domains in the order of the settings.
        cooldowns: the model servers that calls avoid for now.
        ask_for_clusters: called when a host knows a newer list of clusters (4.8).
    """

    def __init__(self, handler: ExchangeHandler, pools: Pools, cluster: str) -> None:
        """`handler` sends the gateway's own errors. `cluster` is the cluster of this gateway."""
        self._handler = handler
        self.pools = pools
        self._cluster = cluster
        self._loop = pools.loop
        self._counters = handler.counters
        self.snapshot = Snapshot()
        self.view = ClusterView(Mode.NONE, cluster)
        self.peers: PeerLinks | None = None
        self.own_vhost: VirtualHost | None = None
        self.base_domains: tuple[bytes, ...] = ()
        self.ask_for_clusters: Callable[[], None] = lambda: None
        self.failover = Failover()
        self.cooldowns = Cooldowns()
        self.callers = sticky.Callers()

    # ---- which cluster, which host ----

    def route(self, exchange: Exchange) -> None:
        """Send a request to the upstream of its route, or to a host of its app."""
        view = exchange.view = self.view
        vhost = exchange.vhost
        assert vhost is not None
        if vhost is self.own_vhost:
            exchange.asked = vhost
            self._go(exchange, None)
            return
        exchange.whole = True
        policy, routed, mark = vhost.policy, exchange.routed, exchange.mark
        if policy.gap is not None:
            exchange.gap = policy.gap
        if routed is not None and routed.deployed is not None:
            self.failover.budget(vhost.app_id).count(exchange.started)
        if mark is not None:
            self._obey(exchange, mark, view)
            if vhost.app_id != mark.app_id:
                # The app that the client called is charged, and another app's hosts serve it.
                vhost = self.table_of(exchange).app(mark.app_id)
                if vhost is None:
                    self._handler.give_up(exchange, Reason.NO_UPSTREAM)
                    return
            self._ask(exchange, vhost if mark.hosts is None else vhost.part(mark.hosts))
            return
        seconds = policy.head if routed is None else routed.seconds or policy.head
        if seconds is not None:
            exchange.wait_for(seconds)
        if routed is None:
            self._ask(exchange, vhost)
            return
        reason = upstreams.prepare(exchange, routed)
        if reason is None:
            self._ask_next(exchange, routed)
        else:
            self._handler.give_up(exchange, reason)

    def _ask(self, exchange: Exchange, asked: VirtualHost) -> None:
        """Send a request to the cluster that owns this app, or to one of these hosts."""
        exchange.asked = asked
        self.failover.budget(asked.app_id).count(exchange.started)
        call = exchange.call
        if call is not None and call.stored is not None and call.stored.home is not None:
            self._ask_home(exchange, asked, call.stored.home, call.stored.peer)
            return
        view, owner = exchange.view, None
        assert view is not None
        if view.peers and exchange.mark is None and upstreams.is_owned(exchange):
            owner = self.failover.owner(view, asked.app_id)
        if owner is None:
            self._go(exchange, None)
            return
        course = exchange.course = self._plan(exchange, view)
        until, local = exchange.until, bool(asked.hosts)
        attempt = course.to_owner(owner, until, exchange.started, local=local)
        if attempt is None:
            # All that could be asked is set aside, and has its few requests.
            self._handler.give_up(exchange, Reason.PEER_UNREACHABLE)
        else:
            self._go(exchange, attempt)

    def _ask_home(
        self, exchange: Exchange, asked: VirtualHost, home: Home, peer: str | None
    ) -> None:
        """Send a request to the host that stores its response, and to no other (13.25)."""
        routed = exchange.routed
        if home.cluster == NO_CLUSTER:
            is_home = asked.outside and self.callers.by_token(asked, home.host) is not None
        else:
            is_home = not asked.outside and tag_of(asked.app_id) == home.app
        if not is_home:
            if routed is not None and routed.left:
                self._ask_next(exchange, routed)
            else:
                self._handler.give_up(exchange, Reason.NO_UPSTREAM)
            return
        if routed is not None:
            routed.left = []
        if not asked.outside:
            # A traffic split may have chosen another version than the one that has the response.
            exchange.asked = self.table_of(exchange).app(asked.app_id) or asked
        if peer is None:
            self._go(exchange, None)
            return
        assert exchange.view is not None
        read = exchange.request.method in SAFE_METHODS
        exchange.course = RetryPlan(self.failover, exchange.view, asked.app_id, read=read)
        attempt = exchange.course.only_at(peer, exchange.until, self._loop.time())
        if attempt is None:
            self._handler.give_up(exchange, Reason.PEER_UNREACHABLE)
        else:
            self._go(exchange, attempt)

    def _ask_next(self, exchange: Exchange, routed: Routed) -> None:
        """Ask the next upstream of the route (15.10, 15.12)."""
        vhost = exchange.vhost
        assert vhost is not None
        found = upstreams.following(routed, vhost, self.table_of(exchange))
        if isinstance(found, VirtualHost):
            self._ask(exchange, found)
        else:
            self._exhausted(exchange, found)

    def _passes_on(self, exchange: Exchange) -> bool:
        """Return whether the next upstream gets the request, if the present one has nobody.

        Only the cluster that should serve decides that. Others are asked for the last one.
        """
        routed, course = exchange.routed, exchange.course
        if routed is None or not routed.left or not _again(exchange):
            return False
        return course is None or course.made < 2

    def _has_nobody(self, exchange: Exchange, reason: Reason) -> bool:
        """Return whether a peer has no host that serves this request, which may be sent again."""
        if reason is not Reason.UPSTREAM_SILENT:
            return reason in NOBODY
        if exchange.request.method not in SAFE_METHODS:
            return False
        return self.failover.budget(exchange.app_id).take(self._loop.time())

    def _pass_on(self, exchange: Exchange) -> None:
        """Give a request to the next upstream of its route, because no host here has got it."""
        self._counters.passed_on += 1
        self._next_upstream(exchange)

    def _next_upstream(self, exchange: Exchange) -> None:
        self._end(exchange, None, spoke=exchange.forward is not None)
        self._take_back(exchange)
        exchange.course = exchange.forward = exchange.tried = exchange.failure = None
        assert exchange.routed is not None
        self._ask_next(exchange, exchange.routed)

    def _obey(self, exchange: Exchange, mark: ForwardToken, view: ClusterView) -> None:
        """Serve a request that a peer forwarded, here and within the remaining time, or refuse it
        (5.3).
        """
        self._counters.forwards_received[mark.kind] += 1
        if view.epoch != mark.epoch:
            self._counters.epochs_differed += 1
        exchange.wait_for(mark.remaining_ms / 1000)

    def _go(self, exchange: Exchange, attempt: Attempt | None) -> None:
        """Send the request to its next host or cluster, or answer with an error.

        `attempt`: the cluster to begin with. None: continue with the local hosts.
        """
        while True:
            if attempt is not None:
                exchange.tried = None
                exchange.forward = _KINDS[attempt.place]
            if exchange.forward is None:
                pool = self._next_host(exchange)
                if pool is None and self._awaits_move(exchange):
                    return
                if pool is None and self._passes_on(exchange):
                    self._pass_on(exchange)
                    return
            else:
                assert attempt is not None
                pool = self._peer_pool(exchange, attempt.cluster)
                if pool is not None:
                    self._counters.forwards[exchange.forward] += 1
            if pool is not None:
                if (
                    exchange.call is None
                    or exchange.forward is not None
                    or self._handler.reserve(exchange)
                ):
                    self._give(exchange, pool)
                return
            reason = Reason.UPSTREAM_REFUSED
            if exchange.forward is None:
                reason = exchange.failure or Reason.NO_UPSTREAM
            attempt = self._next_cluster(exchange, reason, spoke=False)
            if attempt is None:
                self._exhausted(exchange, self.told(exchange, reason))
                return

    def _peer_pool(self, exchange: Exchange, cluster: str) -> ConnectionPool | None:
        """Return the connections to those gateways of a peer that should get this request."""
        pool = None if self.peers is None else self.peers.link(cluster)
        asked = exchange.asked
        if pool is None or asked is None:
            return pool
        return pool.for_app(asked.app_id, exchange.request)

    def go_on(self, exchange: Exchange) -> None:
        """Continue with the local hosts, now that the call is charged."""
        self._go(exchange, None)

    def _next_host(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the connection pool of the next local host, or None if none is left."""
        call = exchange.call
        if call is not None and call.fallback is not None:
            hosts = self._model_servers(exchange)
            if hosts is not None:
                return self._choose(exchange, hosts)
        tried, asked = exchange.tried, exchange.asked
        if tried is not None:
            if len(tried) >= _MAX_ATTEMPTS or self._leaves(exchange):
                return None
            return self._choose(exchange, self._untried(exchange, tried))
        if exchange.course is not None:
            # Another cluster had it first, and what was true before that need not be now.
            asked = self._present(exchange)
        if asked is None:
            return None
        link = self.pools.link
        if exchange.call is not None and (home := home_of(exchange)) is not None:
            host = self.callers.by_token(asked, home.host)
            return None if host is None else link(host)
        if asked.policy.sticky is not None:
            host = self.callers.host(asked, exchange.request, exchange.client)
            if host is not None and not (asked.outside and link(host).is_out()):
                return link(host)
        if asked.outside:
            return self._choose(exchange, self._untried(exchange, set()))
        return pick(asked.hosts, link, _draw, asked.app_id, asked.shares)

    def _next_cluster(self, exchange: Exchange, reason: Reason, *, spoke: bool) -> Attempt | None:
        """End a failed attempt, and return the next one or None.

        `spoke`: a gateway of the peer reported the failure.
        """
        outcome = OUTCOMES.get(reason)
        if outcome is None:
            self._end(exchange, None, spoke=spoke)
        elif exchange.course is not None or self._behind_local(exchange):
            return self._after(exchange, outcome, reason, spoke=spoke)
        return None

    def _after(
        self, exchange: Exchange, outcome: Outcome, reason: Reason, *, spoke: bool
    ) -> Attempt | None:
        course = exchange.course
        assert course is not None
        theirs = spoke or reason not in OURS
        self._end(exchange, outcome if theirs else None, spoke=spoke)
        if exchange.failure is None:
            peers = exchange.forward is not None and not spoke
            exchange.failure = OF_A_PEER.get(reason, reason) if peers else reason
            if reason is Reason.NO_UPSTREAM:
                exchange.detail = _owner_has_none(exchange, course, spoke=spoke)
        if course.then(outcome) is not NextAction.NEXT:
            return None
        sent = exchange.sent is not _NONE and not (spoke and reason in NO_HOST)
        attempt = course.next(self._loop.time(), again=_again(exchange), sent=sent)
        if attempt is not None and sent:
            self._counters.retries += 1
        return attempt

    # ---- a connection there ----

    def _give(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Assign the exchange to a pool. `carry` follows when a connection is free."""
        exchange.link = pool
        pool.outstanding += 1
        if exchange.trace is not None:
            place = pool.host_id or pool.cluster_id
            exchange.trace.attempts.append((self._loop.time(), place))
        stream = pool.take(exchange)
        if stream is not None:
            self.carry(exchange, stream)

    def carry(self, exchange: Exchange, stream: UpstreamStream) -> None:
        """Send the request on a verified connection. No other local host gets it after that."""
        try:
            exchange.upstream = stream
            exchange.sent = _FULL if exchange.request_done else _PARTIAL
            pending, exchange.pending = exchange.pending, None
            call = exchange.call
            if exchange.whole:
                held = call is not None and call.body is not None
                exchange.whole = held or exchange.received <= PENDING_LIMIT
                exchange.kept = pending if exchange.whole else None
            if not exchange.request_done:
                # Before anything is written, which may be more than the host takes: then it pauses.
                exchange.downstream.resume_reading()
            request, asked = exchange.request, exchange.asked
            assert asked is not None
            if exchange.routed is not None:
                request = upstreams.changed(exchange, exchange.routed, self.base_domains)
            if asked.policy.sticky is not None and exchange.forward is None:
                request = sticky.for_host(asked.policy.sticky, request)
            if exchange.forward is None:
                if call is not None:
                    request, pending = for_host(call, request, pending)
            elif (charge := charge_line(exchange)) is not None:
                lines = [*request.lines, charge]
                request = request.again(request.method, request.target, request.authority, lines)
            if exchange.trace is not None:
                request = exchange.trace.sent(request)
            stream.send_request(exchange, request, pending)
        except Exception as error:  # whoever calls may do so for another request
            self._handler.crashed(exchange, error)

    def not_connected(self, exchange: Exchange, reason: Reason, moving: bool) -> None:
        """Try the next host or cluster, because no connection was made and nothing was sent.

        `moving`: the host is moving, and the routing table will soon have its new address.
        """
        if exchange.over:
            return
        if exchange.forward is not None:
            self.failed(exchange, reason)
            return
        pool = exchange.link
        assert pool is not None
        exchange.link = None
        self._pass_over(exchange, pool, reason)
        if reason in UNREACHABLE:
            self._unreachable(exchange, pool)
        if moving and not exchange.looks:
            exchange.looks = _LOOKS
        pool.done(exchange)
        self._go(exchange, None)

    def failed(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """Try another cluster after an attempt that got no response, or answer with an error."""
        fallback = _fallback_of(exchange)
        if fallback is not None and fallback.reading is not None:
            self._abandon_error_body(exchange, fallback, fallback.reading)
            return
        if reason is Reason.UPSTREAM_RESET and self._sent_again(exchange, TunnelEvent.LOST):
            return
        if self._dropped(exchange, reason, spoke=False):
            return
        attempt = self._next_cluster(exchange, reason, spoke=False)
        if attempt is None:
            self._exhausted(exchange, self.told(exchange, reason), detail)
        else:
            self._take_back(exchange)
            self._go(exchange, attempt)

    def drop(self, exchange: Exchange) -> None:
        """Release the connection of an exchange, or its place among those that wait for one."""
        upstream = exchange.upstream
        if upstream is not None:
            exchange.upstream = None
            upstream.reset()
        elif exchange.link is not None:
            exchange.link.withdraw(exchange)

    def _take_back(self, exchange: Exchange) -> None:
        """Cancel the present attempt and restore the request, so that it can be sent elsewhere."""
        self.drop(exchange)
        pool = exchange.link
        if pool is not None:
            exchange.link = None
            pool.done(exchange)
        if exchange.sent is not _NONE:
            exchange.pending = exchange.kept
            exchange.pending_size = exchange.received
            exchange.sent = _NONE

    def _pass_over(self, exchange: Exchange, pool: ConnectionPool, reason: Reason) -> None:
        if exchange.tried is None:
            exchange.tried = set()
        if exchange.failure is None:
            exchange.failure = reason
        exchange.tried.add(pool)
        self._counters.attempts_failed += 1

    # ---- an answer: whose it is ----

    def is_answer(self, exchange: Exchange, head: ResponseHead) -> bool:
        """Return whether this response is for the client.

        If not, the exchange is retried or has ended.
        """
        course = exchange.course
        if exchange.forward is None:
            pool, asked = exchange.link, exchange.asked
            if pool is not None and asked is not None:
                if head.status >= 500:
                    pool.failed(asked.app_id, answered=True)
                elif pool.failures:
                    pool.succeeded(asked.app_id)
                if head.status == 502 and head.noted and self._app_failed(exchange, pool, head):
                    return False
            if head.status == 421 and b"epoch=" in head.noted.get(headers.GUARD, b""):
                self._misplaced(exchange)
                return False
            if course is None:
                return True
            self._end(exchange, Outcome.ANSWERED, spoke=True)
        elif not self._peer_answers(exchange, head):
            return False
        if course is not None and course.attempt is not None:
            cluster = course.attempt.cluster
            if cluster != course.intended:
                self._counters.failovers += 1
                head.lines.append(b"X-Failover-Cluster: " + cluster.encode())
        return True

    def _app_failed(self, exchange: Exchange, pool: ConnectionPool, head: ResponseHead) -> bool:
        """Return whether a sidecar reports that its app failed. Then retry the request."""
        told = parse(head.noted.get(headers.ANSWER), 502)
        failed = told.failed
        if failed not in _APP_FAILED:
            return False
        if told.sent != b"none":
            # The tunnel itself works, so another model server is a better choice than this one.
            if not (pool.tunnelled and self._dropped(exchange, failed, spoke=False)):
                self.failed(exchange, failed)
            return True
        self._unreachable(exchange, pool)
        if _deployed(exchange) is None:
            # Nobody takes connections behind it, and its announcement of that is on its way.
            pool.failures[exchange.app_id] = FAILURES
        self._send_again(exchange, pool, failed)
        return True

    def not_begun(self, exchange: Exchange) -> None:
        """Retry a request that the host has certainly not processed (RFC 9113 8.7).

        Usually only the connection ended, so the first retry may go to the same host.
        """
        pool = exchange.link
        assert pool is not None
        if pool.tunnelled:
            _not_taken(exchange)
            if not self._sent_again(exchange, TunnelEvent.REFUSED_STREAM):
                self._take_back(exchange)
                self.failed(exchange, Reason.UPSTREAM_RESET)
        elif exchange.tried is None:
            exchange.tried = set()
            self._send_again(exchange, passed=None, why=Reason.UPSTREAM_RESET)
        else:
            self._send_again(exchange, pool, Reason.UPSTREAM_RESET)

    def _sent_again(self, exchange: Exchange, event: TunnelEvent) -> bool:
        """Send a request again that a tunnel has failed, if that is allowed (13.9)."""
        pool = exchange.link
        if pool is None or not pool.tunnelled:
            return False
        now = self._loop.time()
        budget = self.failover.budget(exchange.app_id)
        host = cast("HostPool", pool)
        others = self._untried(exchange, (exchange.tried or set()) | {pool})
        elsewhere = Elsewhere.HOST if others else Elsewhere.NOBODY
        exchange.tunnelled += 1
        then = after_failure(
            event,
            read=upstreams.changes_nothing(exchange),
            replayable=_again(exchange),
            begun=Begun.INTERIM if exchange.began else Begun.NOTHING,
            attempts=exchange.tunnelled,
            elsewhere=elsewhere if host.is_out() else Elsewhere.TUNNEL,
            budget=budget.has(now),
        )
        if then not in (TunnelRetry.TUNNEL, TunnelRetry.HOST) or now >= exchange.until:
            return False
        if event not in NOT_BEGUN:
            budget.take(now)
        self._counters.retries += 1
        self._take_back(exchange)
        other = pool
        if then is TunnelRetry.HOST:
            self._pass_over(exchange, pool, Reason.UPSTREAM_RESET)
            other = self._choose(exchange, others) or pool
        self._give(exchange, other)
        return True

    def _send_again(self, exchange: Exchange, passed: ConnectionPool | None, why: Reason) -> None:
        """Send an unprocessed request to another host, if its whole body is still buffered.

        This is safe for writes too. `passed`: the host that does not get it again.
        """
        again = exchange.whole and not exchange.began
        _not_taken(exchange)
        self._take_back(exchange)
        if passed is not None:
            self._pass_over(exchange, passed, why)
        if again:
            self._go(exchange, None)
        else:
            self._handler.give_up(exchange, why)

    def resend(self, exchange: Exchange) -> None:
        """Send a corrected call to the host that has just refused it (14.14)."""
        pool = exchange.link
        assert pool is not None
        self._take_back(exchange)
        self._give(exchange, pool)

    def _peer_answers(self, exchange: Exchange, head: ResponseHead) -> bool:
        course = exchange.course
        assert course is not None
        if not head.noted and head.status < 500:
            # As nearly always: the peer reports nothing, and such a status is never retried.
            self._end(exchange, Outcome.ANSWERED, spoke=True)
            return True
        told = parse(head.noted.get(headers.ANSWER), head.status)
        call = exchange.call
        if call is not None and call.format is None and not told.declined:
            # The peer has charged a request that reached its host, so a retry is free.
            call.paid = call.paid or told.failed is None or told.sent != b"none"
        if told.failed in (Reason.OVERLOADED, Reason.SATURATED) and exchange.failure is None:
            limit = limit_named_in(headers.first_value(head.lines, b"proxy-status") or b"")
            if limit is not None and course.attempt is not None:
                exchange.detail = f"in cluster {course.attempt.cluster}, {limit.detail}"
        if told.other_epoch:
            self._counters.epochs_differed += 1
        if told.failed is None:
            outcome = Outcome.FAILED if head.status >= 500 else Outcome.ANSWERED
            if course.then(outcome) is not NextAction.NEXT or exchange.began:
                self._end(exchange, outcome, spoke=True)
                return True
            attempt = self._after(exchange, outcome, Reason.NO_UPSTREAM, spoke=True)
            reason = Reason.PEER_UNREACHABLE
        elif told.failed in _HOSTLESS and told.sent == b"none" and self._try_sibling(exchange):
            return False
        elif self._passes_on(exchange) and self._has_nobody(exchange, told.failed):
            self._pass_on(exchange)
            return False
        elif told.sent != b"none" and self._dropped(exchange, told.failed, spoke=True):
            return False
        else:
            if told.failed in NOBODY and told.failed is not Reason.SATURATED:
                self._cool_down(exchange, exchange.link)
            attempt = self._next_cluster(exchange, told.failed, spoke=True)
            reason = told.failed
        if attempt is not None:
            self._take_back(exchange)
            self._go(exchange, attempt)
            return False
        if told.sent == b"none" and _fallback_of(exchange) is not None:
            self._take_back(exchange)  # the next deployment needs the body
        # It is theirs to know how much had left for a host.
        exchange.sent = _SENT.get(told.sent, exchange.sent)
        off = OUTCOMES.get(reason) is Outcome.SUSPENDED
        left = exchange.until - self._loop.time()
        late = reason is Reason.UPSTREAM_TIMEOUT and left <= _PEER_EARLY
        as_reported = off or late or (_may_have_run(exchange) and reason in _APP_FAILED)
        self._exhausted(exchange, reason if as_reported else self.told(exchange, reason))
        return False

    def _try_sibling(self, exchange: Exchange) -> bool:
        """Send a request to another gateway of a peer whose gateway had no host for it (4.7).

        This is safe for writes, because no host has received the request. Return whether it moved.
        """
        link = exchange.link
        pool = None if link is None or self.peers is None else self.peers.link(link.cluster_id)
        siblings = None if pool is None else pool.had_no_host(exchange)
        if siblings is None or exchange.began or not exchange.whole:
            return False
        self._take_back(exchange)
        self._give(exchange, siblings)
        return True

    def _misplaced(self, exchange: Exchange) -> None:
        """Handle a refusal by a local host because another cluster owns the app (contract 4.8)."""
        self._counters.misplaced += 1
        again = _again(exchange)
        _not_taken(exchange)
        self._take_back(exchange)
        if not again or (exchange.course is None and not self._behind_local(exchange)):
            self._handler.give_up(exchange, Reason.OWNER_UNCLEAR)
            return
        self.ask_for_clusters()
        self._look_for_owner(exchange, _LOOKS)

    def _look_for_owner(self, exchange: Exchange, looks: int) -> None:
        """Send the request to the owner once a list of clusters names one other than this
        cluster.
        """
        if exchange.stopped:
            return
        course, view = exchange.course, self.view
        assert course is not None
        attempt = course.follow(view, exchange.until, self._loop.time())
        if attempt is not None:
            exchange.view = view
            self._go(exchange, attempt)
        elif looks:
            self._look_later(exchange, self._look_for_owner, looks - 1)
        else:
            self._handler.give_up(exchange, Reason.OWNER_UNCLEAR)

    def remember(self, exchange: Exchange, status: int, lines: list[bytes]) -> None:
        """Add the sticky session fields to a host's response (contract 3.7).

        A cluster that answers in place of the owner keeps the caller's cookie. The owner's host may
        still be healthy.
        """
        asked, mark, course = exchange.asked, exchange.mark, exchange.course
        if mark is not None:
            owned = mark.kind is TokenKind.AFFINITY
        else:
            owned = course is None or course.intended == self._cluster
        assert asked is not None
        if exchange.link is None:
            return  # a saved error response, whose host the call has left
        request, host = exchange.request, cast("HostPool", exchange.link)
        sticky.tag_session(asked, request, (host.host_id, host.key), lines)
        if not owned:
            return
        address = exchange.downstream.client_address
        scheme = address.caller_scheme(request) if mark is None else mark.scheme
        answered = host.host_id, host.key
        routed = exchange.routed is not None or asked.policy.rules is not None
        routed = routed or (mark is not None and mark.hosts is not None)
        lines += self.callers.fields(asked, request, answered, status, lines, scheme, routed=routed)

    # ---- fallback between model servers (13.27, 13.28) ----

    def is_model_answer(
        self, exchange: Exchange, fallback: Fallback, head: ResponseHead, payload: bytes, done: bool
    ) -> bool:
        """Like `is_answer`, but try another model server if this one has declined the call."""
        if not fallback.replayed and not self.is_answer(exchange, head):
            return False
        if head.status not in fallback.statuses:
            return True
        told = parse(head.noted.get(headers.ANSWER), head.status)
        fallback.peer_declined = exchange.forward is not None and told.declined
        if exchange.forward is not None and not told.declined:
            return True  # a 429 may be the peer's own limit, which must not be evaded
        pool = exchange.link
        deployed = _deployed(exchange)
        retry_after = headers.first_value(head.lines, b"retry-after")
        # Servers answer some malformed calls with 500, which must not divert other callers.
        self._cool_down(exchange, pool, retry_after, only_caller=head.status == 500)
        if pool is None or not self._take_retry(exchange, fallback):
            forwarded = exchange.mark is not None and deployed is not None
            fallback.declined = forwarded and fallback.repeatable
            return True
        cause = FallbackCause.DECLINED if head.status in DECLINED else FallbackCause.ERROR
        self._count_fallback(fallback, cause)
        saved = SavedResponse(head, deployed, host_id=pool.host_id, cluster_id=pool.cluster_id)
        saved.feed(payload)
        fallback.saved = saved
        if done:
            self.fall_back(exchange, fallback)
        else:
            fallback.reading = saved
            abandon = self._abandon_error_body
            run = self._handler.run
            self._loop.call_later(_ERROR_BODY_SECONDS, run, exchange, abandon, fallback, saved)
        return False

    def _abandon_error_body(
        self, exchange: Exchange, fallback: Fallback, saved: SavedResponse
    ) -> None:
        """Fall back without the body of an error response, if that is still incomplete."""
        if fallback.reading is saved and not exchange.stopped:
            saved.discard_body()
            self.fall_back(exchange, fallback)

    def _dropped(self, exchange: Exchange, reason: Reason, *, spoke: bool) -> bool:
        """Try another model server after one dropped a call. Return whether the call has moved.

        `spoke`: the gateway of a peer reported the failure.
        """
        fallback = _fallback_of(exchange)
        if fallback is None or exchange.sent is _NONE or not fallback.follows(reason):
            return False
        self._cool_down(exchange, exchange.link)
        if fallback.repeatable and fallback.count and not fallback.revisits:
            _revisit(exchange, fallback)
        if not self._take_retry(exchange, fallback):
            return False
        self._count_fallback(fallback, FallbackCause.RESET)
        self._end(exchange, Outcome.BROKEN, spoke=spoke)
        is_ours = spoke or exchange.forward is None
        fallback.reset = reason if is_ours else OF_A_PEER[reason]
        fallback.reset_locally = exchange.forward is None
        self.fall_back(exchange, fallback)
        return True

    def _unreachable(self, exchange: Exchange, pool: ConnectionPool) -> None:
        """Record that a local model server accepts no connections."""
        fallback = _fallback_of(exchange)
        if fallback is not None:
            self._cool_down(exchange, pool)
            if self._has_next_server(exchange, pool):
                self._count_fallback(fallback, FallbackCause.UNREACHABLE)

    def _count_fallback(self, fallback: Fallback, cause: FallbackCause) -> None:
        fallback.count += 1
        self._counters.model_fallbacks[cause] += 1

    def _cool_down(
        self,
        exchange: Exchange,
        pool: ConnectionPool | None,
        retry_after: bytes | None = None,
        *,
        only_caller: bool = False,
    ) -> None:
        """Make later calls avoid the model server behind a host or a peer."""
        if pool is None or _fallback_of(exchange) is None or exchange.request.method != b"POST":
            return
        if pool.cluster_id and home_of(exchange) is not None:
            return  # the call could use only one of the peer's hosts
        key = _cooldown_key(exchange, remote=bool(pool.cluster_id))
        if not only_caller:
            key = key._replace(caller="")
        seconds = cooldown_seconds(retry_after, time.time())
        if self.cooldowns.start(key, pool.cluster_id or pool.host_id, seconds, self._loop.time()):
            self._counters.model_cooldowns += 1

    def _take_retry(self, exchange: Exchange, fallback: Fallback) -> bool:
        """Return whether a call that a server has received may go to another, and use the budget.

        The budget is that of the app that the client called, which tenants do not share.
        """
        now = self._loop.time()
        if not fallback.repeatable or not _again(exchange) or now + _EARLY >= exchange.until:
            return False
        assert exchange.vhost is not None
        budget = self.failover.budget(exchange.vhost.app_id)
        if not self._has_next_server(exchange, exchange.link) or not budget.take(now):
            return False
        self._counters.retries += 1
        return True

    def _has_next_server(self, exchange: Exchange, pool: ConnectionPool | None) -> bool:
        """Return whether a call has anywhere to go after the host or peer of this pool."""
        deployed = _deployed(exchange)
        if deployed is not None and deployed.others:
            return True
        if exchange.forward is not None:
            course = exchange.course
            if deployed is None or course is None:
                return False
            return course.others(self._loop.time(), again=True, sent=False)
        tried = set(exchange.tried or ())
        if pool is not None:
            tried.add(pool)
        return len(tried) < _MAX_ATTEMPTS and bool(self._untried(exchange, tried))

    def fall_back(self, exchange: Exchange, fallback: Fallback) -> None:
        """Leave the present model server, which is not charged for, and try the next one."""
        pool = exchange.link
        course = exchange.course
        assert pool is not None
        assert exchange.call is not None
        fallback.reading = None
        exchange.call.attempts = 0
        self._take_back(exchange)
        if exchange.forward is None:
            self._pass_over(exchange, pool, Reason.NO_UPSTREAM)
            self._go(exchange, None)
            return
        attempt = None if course is None else course.next(self._loop.time())
        if attempt is None:
            self._exhausted(exchange, self.told(exchange, Reason.NO_UPSTREAM))
        else:
            self._go(exchange, attempt)

    def _model_servers(self, exchange: Exchange) -> list[HostEntry] | None:
        """Return the local hosts that may get a call now, or None if no host has to be avoided."""
        deployed = _deployed(exchange)
        if deployed is not None and not deployed.local:
            return []
        cooling = self.cooldowns.active(_cooldown_key(exchange, remote=False), self._loop.time())
        if not cooling and (deployed is None or not deployed.skipped):
            return None
        tried = exchange.tried or set()
        hosts = self._untried(exchange, tried) if len(tried) < _MAX_ATTEMPTS else []
        if not hosts and not tried and (deployed is None or not deployed.skipped):
            return None  # all hosts are full or gone, and their pools report which
        return [host for host in hosts if host.host_id not in cooling] or hosts

    def _exhausted(self, exchange: Exchange, reason: Reason, detail: str = "") -> None:
        """End a request for which no host or cluster of its upstream is left.

        A call of a model continues with its next deployment. After the last one, the client gets
        the last response of a model server, if there was any.
        """
        call = exchange.call
        fallback = _fallback_of(exchange)
        unsent = exchange.sent is _NONE and _again(exchange)
        in_time = self._loop.time() + _EARLY < exchange.until
        if call is None or fallback is None or not (unsent and in_time and reason in _UNSERVED):
            self._handler.give_up(exchange, reason, detail)
            return
        if fallback.failure is None and reason is not Reason.NO_UPSTREAM:
            fallback.failure = reason
        deployed = _deployed(exchange)
        if deployed is not None and upstreams.next_deployment(exchange.routed):
            fallback.left.append(deployed)
            self._next_upstream(exchange)
        elif fallback.saved is not None:
            self._replay(exchange, fallback, fallback.saved)
        elif fallback.reset is not None:
            # The call may have run, so it is reported and charged as if it had not moved.
            exchange.sent = _FULL
            call.attempts = int(fallback.reset_locally)
            exchange.forward = None
            self._handler.give_up(exchange, fallback.reset)
        else:
            self._handler.give_up(exchange, fallback.failure or reason, detail)

    def _replay(self, exchange: Exchange, fallback: Fallback, saved: SavedResponse) -> None:
        """Send the client a saved error response, as if no other server had been tried."""
        assert exchange.call is not None
        self._end(exchange, None, spoke=exchange.forward is not None)
        self._take_back(exchange)
        fallback.replayed = True
        exchange.forward = TokenKind.FAILOVER if saved.cluster_id else None
        exchange.call.attempts = 1
        if exchange.routed is not None:
            exchange.routed.deployed = saved.deployed
        head, body = saved.render()
        self._handler.reply(exchange, head, body, True)

    # ---- the end of an attempt ----

    def told(self, exchange: Exchange, reason: Reason) -> Reason:
        """Return the reason for an error response when no host or cluster is left.

        This is the first failure, unless the deadline has passed (contract 5) or a response has
        begun. A call that a model server may have run reports how that attempt failed.
        """
        if self._loop.time() + _EARLY >= exchange.until:
            reason = Reason.UPSTREAM_TIMEOUT
        elif exchange.failure is not None and not exchange.status and not _may_have_run(exchange):
            return exchange.failure
        return reason if exchange.forward is None else OF_A_PEER.get(reason, reason)

    def end(self, exchange: Exchange, reason: Reason | None) -> None:
        """End the present attempt. `reason` is None if it succeeded or the client left."""
        self._end(exchange, None if reason is None else OUTCOMES.get(reason), spoke=False)

    def _end(self, exchange: Exchange, outcome: Outcome | None, *, spoke: bool) -> None:
        course = exchange.course
        if course is None or not course.under_way:
            return
        if course.end(outcome, self._loop.time(), spoke=spoke):
            assert course.attempt is not None
            self._counters.peers_set_aside += 1
            _log.warning("cluster %s keeps failing and is set aside", course.attempt.cluster)

    # ---- who keeps a request waiting (5.1) ----

    def unanswered(self, exchange: Exchange, now: float) -> None:
        """Check a second host while the first one is slow to respond.

        If both are silent, the retry does not lose time on the second one.
        """
        asked = self._present(exchange)
        hosts = () if asked is None else asked.hosts
        if len(hosts) > 1 and exchange.request.method in SAFE_METHODS:
            place = int(_draw() * len(hosts))
            pool = self.pools.link(hosts[place])
            if pool is exchange.link:
                pool = self.pools.link(hosts[place - 1])
            pool.ask(now)

    def fell_silent(self, exchange: Exchange) -> None:
        """Retry a request whose host stopped responding, if that is safe and another host is left.

        Otherwise the request keeps waiting, because the host may recover.
        """
        now = self._loop.time()
        if exchange.request.method not in SAFE_METHODS or not _again(exchange):
            return
        pool, since = exchange.link, self.pools.lately(now)
        assert pool is not None
        tried = exchange.tried
        if exchange.forward is None:
            tried = {pool} if tried is None else tried | {pool}
            hosts = self._untried(exchange, tried)
            hosts = [host for host in hosts if self.pools.link(host).heard > since]
            other = self._choose(exchange, hosts)
        else:
            other = pool if pool.has_another(since) else None
        next_upstream = exchange.forward is None and self._passes_on(exchange)
        may_retry = other is not None or next_upstream
        if may_retry and self.failover.budget(exchange.app_id).take(now):
            self._counters.retries += 1
            if other is None:
                pool.failed(exchange.app_id)
                self._pass_on(exchange)
                return
            self._take_back(exchange)
            exchange.tried = tried
            self._give(exchange, other)
        elif (other is None or exchange.forward is None) and (
            # Who has forwarded it knows who else there is.
            exchange.mark is not None or self._has_others(exchange, now)
        ):
            pool.failed(exchange.app_id)
            self.failed(exchange, Reason.UPSTREAM_SILENT)

    # ---- who else there is ----

    def _plan(self, exchange: Exchange, view: ClusterView) -> RetryPlan:
        read, owned = exchange.request.method in SAFE_METHODS, upstreams.is_owned(exchange)
        deployed = _deployed(exchange)
        if deployed is None:
            return RetryPlan(self.failover, view, exchange.app_id, read=read, owned=owned)
        return RetryPlan(
            self.failover, view, exchange.app_id, read=read, owned=owned, skipped=deployed.skipped
        )

    def _behind_local(self, exchange: Exchange) -> bool:
        """Start to try other clusters after the local hosts.

        Return False if that is not allowed.
        """
        view, asked = exchange.view, exchange.asked
        if view is None or view.mode is Mode.NONE or exchange.mark is not None:
            return False
        if asked is None or asked is self.own_vhost or asked.outside:
            return False
        deployed = _deployed(exchange)
        if home_of(exchange) is not None or (deployed is not None and not deployed.remote):
            return False
        course = self._plan(exchange, view)
        made = exchange.link is not None or exchange.tried is not None
        course.after_local(exchange.until, made=made)
        exchange.course = course
        return True

    def _has_others(self, exchange: Exchange, now: float) -> bool:
        """Return whether another cluster would get the request now."""
        if exchange.course is None and not self._behind_local(exchange):
            return False
        course, sent = exchange.course, exchange.sent is not _NONE
        return course is not None and course.others(now, again=_again(exchange), sent=sent)

    def _leaves(self, exchange: Exchange) -> bool:
        """Return whether a read has waited for silent hosts long enough to go to another
        cluster.
        """
        now = self._loop.time()
        if exchange.started > self.pools.lately(now):
            return False
        return exchange.request.method in SAFE_METHODS and self._has_others(exchange, now)

    def _choose(self, exchange: Exchange, hosts: list[HostEntry]) -> ConnectionPool | None:
        """Choose one of the remaining hosts."""
        asked, link = exchange.asked, self.pools.link
        if asked is not None and asked.policy.sticky is not None:
            host = self.callers.next(asked, exchange.request, exchange.client, hosts)
            if host is not None:
                return link(host)
        return pick(hosts, link, _draw, exchange.app_id)

    def _awaits_move(self, exchange: Exchange) -> bool:
        """Return whether to check the routing table again soon, because a host is moving."""
        if not exchange.looks:
            return False
        exchange.looks -= 1
        self._look_later(exchange, self._look_again)
        return True

    def _look_again(self, exchange: Exchange) -> None:
        # In the time that was waited another cluster may have got it.
        if not exchange.stopped and exchange.link is None and exchange.forward is None:
            self._go(exchange, None)

    def _look_later(self, exchange: Exchange, look: Callable[..., None], *looks: int) -> None:
        self._loop.call_later(_LOOK_SECONDS, self._handler.run, exchange, look, *looks)

    def _untried(self, exchange: Exchange, tried: set[ConnectionPool]) -> list[HostEntry]:
        """Return the hosts that have not failed for this request."""
        asked = self._present(exchange)
        if asked is None:
            return []
        hosts = asked.hosts
        if (home := home_of(exchange)) is not None:
            pinned = self.callers.by_token(asked, home.host)
            hosts = () if pinned is None else (pinned,)
        pools = [(host, self.pools.link(host)) for host in hosts]
        deployed = _deployed(exchange)
        if deployed is not None and deployed.skipped:
            pools = [(host, pool) for host, pool in pools if host.host_id not in deployed.skipped]
        return [host for host, pool in pools if pool not in tried and not pool.is_out()]

    def table_of(self, exchange: Exchange) -> Snapshot:
        """Return the present routing table for a request, which may be that of a rollout."""
        return self.snapshot if exchange.side is None else exchange.side.table()

    def _present(self, exchange: Exchange) -> VirtualHost | None:
        """Return the present hosts of the upstream, or None if its app is gone.

        A host may have moved, or may have lost its enrolment and must not get requests (1.4).
        """
        before = exchange.asked
        if before is None or before is self.own_vhost:
            return before
        asked = self.table_of(exchange).app(before.app_id)
        if asked is not None:
            exchange.asked = asked if before.upstream is None else asked.part(before.upstream)
            return exchange.asked
        return None


def _owner_has_none(exchange: Exchange, course: RetryPlan, *, spoke: bool) -> str:
    """Return the owner cluster if it reported that it has no host for the app, else "" (3.4).

    A peer that only left the list has reported nothing about its hosts.
    """
    attempt, view = course.attempt, exchange.view
    if attempt is None or view is None or not view.affinity:
        return ""
    told = spoke or attempt.place is Place.LOCAL
    if not told or view.owner(exchange.app_id) != attempt.cluster:
        return ""
    return f"cluster {attempt.cluster} owns this app and has no healthy host for it"


def _fallback_of(exchange: Exchange) -> Fallback | None:
    return None if exchange.call is None else exchange.call.fallback


def _may_have_run(exchange: Exchange) -> bool:
    """Return whether the present attempt has sent a call of a model."""
    is_call = _fallback_of(exchange) is not None and exchange.request.method == b"POST"
    return is_call and exchange.sent is not _NONE


def _deployed(exchange: Exchange) -> DeployedCall | None:
    return None if exchange.routed is None else exchange.routed.deployed


def _revisit(exchange: Exchange, fallback: Fallback) -> None:
    """Let a dropped call return to the servers that it has left.

    In a rolling restart, a server goes down just after the previous one has come back.
    """
    fallback.revisits = True
    exchange.tried = None
    deployed = _deployed(exchange)
    if deployed is not None:
        deployed.others = [*deployed.others, *fallback.left]


def _cooldown_key(exchange: Exchange, *, remote: bool) -> CooldownKey:
    assert exchange.vhost is not None
    deployed = _deployed(exchange)
    if deployed is None:
        return CooldownKey(
            exchange.vhost.app_id,
            model="",
            deployment_id=exchange.app_id,
            remote=remote,
            caller=exchange.caller,
        )
    return CooldownKey(
        exchange.vhost.app_id, deployed.model, deployed.deployment_id, remote, exchange.caller
    )


def _not_taken(exchange: Exchange) -> None:
    """Record that the present host has done nothing with a request, which then costs nothing."""
    if exchange.call is not None and exchange.forward is None:
        exchange.call.attempts -= 1


def _again(exchange: Exchange) -> bool:
    """Return whether the whole request is still available to be sent again (contract 5.6)."""
    if exchange.began or not exchange.whole:
        return False
    return exchange.request_done or exchange.sent is _NONE
