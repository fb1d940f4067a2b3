"""Chooses where each attempt of a request goes: a local host, a sibling or another cluster.

The router has no access to the pools, so every attempt, even one at the same host, is chosen here.
A `Selector` balances among the local hosts, and a `RetryPlan` orders the clusters.

A pool holds the connections to one host, to the siblings, or to the gateways of another cluster.
An `Attempt` is a request's turn at one cluster. These attributes of `Exchange` recur:

- `target`: the app, or the part of it, whose hosts should serve the request.
- `pool`: where the current attempt was sent.
- `to_peer`: set while we send the request to another gateway, and None for a local host.
- `forward_token`: set if another gateway sent the request to us. It is not forwarded again.
- `attempts`: the retry history, with the local hosts (`tried`) and the URLs of the `siblings` that
  have failed the request. It is None until `track_attempts` creates it.
- `view`: the list of clusters by which the request is routed.
- `deployed`: the deployment chosen for a call to a model catalog, and None for other requests.
"""

import logging
import random
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.proxy.selection import TargetSource
from smartgw.routing.clusters.failover import (
    Attempt,
    AttemptOutcome,
    AttemptTarget,
    Failover,
    NextAction,
    RetryPlan,
)
from smartgw.routing.clusters.retries import (
    LOCAL_REASONS,
    NO_HOST,
    PEER_REASONS,
    AttemptFailure,
)
from smartgw.routing.clusters.view import Mode
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.labels import TokenKind
from smartgw.transport.exchange import (
    SAFE_METHODS,
    ConnectionPool,
    Exchange,
    Sent,
)
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pools import Pools

MAX_HOSTS_TRIED: Final = 4
"""Maximum number of local hosts that are tried for a request."""

_log = logging.getLogger(__name__)


class Chooser:
    """Chooses destinations, and never sends or fails a request.

    `peer_replied` means that a peer gateway reported the result of the attempt, which shows that
    the peer is reachable.

    Attributes:
        failover: the circuit breakers of peers, and the retry budgets of apps.
    """

    def __init__(
        self, targets: TargetSource, pools: Pools, peers: PeerPools | None, counters: Counters
    ) -> None:
        """`peers` holds the connections to other gateways, and is None if there are none."""
        self._targets = targets
        self._pools = pools
        self._peers = peers
        self._loop = pools.loop
        self._counters = counters
        self.failover = Failover()

    # ---- hosts and siblings ----

    def next_pool(self, exchange: Exchange, attempt: Attempt | None) -> ConnectionPool | None:
        """Return the next pool in the cluster of `attempt`, or None if none is left there.

        An `attempt` of None means this cluster, where hosts come before siblings. The caller has
        already set `exchange.to_peer` if `attempt` is at another cluster.
        """
        to_other_cluster = exchange.to_peer is not None
        if to_other_cluster:
            assert attempt is not None
            peer = None if self._peers is None else self._peers.get(attempt.cluster)
            return None if peer is None else peer.for_app(exchange.app_id, exchange.request)
        pool = self._next_host(exchange)
        if pool is not None and not pool.suspect:
            return pool
        # No host is left, or only a suspect one, to which a connection has recently failed.
        sibling = self._sibling_pool(exchange)
        token = exchange.forward_token
        from_sibling = token is not None and token.kind is TokenKind.SIBLING
        if sibling is None or from_sibling:
            return pool
        # If another cluster sent the request, the router does not forward it to this sibling. It
        # reports that there is no host, so that the sender tries our other gateways itself.
        return sibling

    def retry_pool(self, exchange: Exchange, failure: AttemptFailure) -> ConnectionPool | None:
        """Return the pool for a retry in the same cluster, or None if there is none.

        The current attempt must still have its pool, which may be chosen again.
        """
        pool = exchange.pool
        assert pool is not None
        if failure is AttemptFailure.SILENT:
            return self._responsive_pool(exchange, pool)
        if failure is AttemptFailure.STUCK:
            return self._pool_after_stuck(exchange, pool)
        if failure is AttemptFailure.UNPROCESSED:
            # A peer's gateway had no host for the app, but the peer's other gateways may have one.
            peer = None if self._peers is None else self._peers.get(pool.cluster_id)
            return None if peer is None else peer.had_no_host(exchange)
        if failure is AttemptFailure.CAP_REFUSED:
            # A model server refused the output limit that we added, and gets the call without it.
            return pool if self._still_serves(exchange, pool) else None
        if failure is AttemptFailure.CLOSED:
            # One closed connection is no reason to take a caller away from its session.
            is_sticky = exchange.target is not None and exchange.target.config.sticky is not None
            if is_sticky and self._still_serves(exchange, pool):
                return None
            return self._other_host(exchange, pool)
        # The remaining failures are those of a tunnel. A host without a working one is ejected.
        host = cast("HostPool", pool)
        has_or_expects_tunnel = not host.is_ejected() or host.is_reconnecting()
        if has_or_expects_tunnel and self._still_serves(exchange, host):
            return host
        return self._other_host(exchange, host)

    def retry_sibling(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the pool of siblings for a retry after a tunnel or a sibling failed, or None."""
        if exchange.to_peer is TokenKind.SIBLING:
            attempts = exchange.track_attempts()
            attempts.siblings |= {attempts.peer_url}  # do not choose this sibling again
        elif exchange.to_peer is not None or exchange.forward_token is not None:
            return None  # the request is at another cluster, or has already had its one hop
        return self._sibling_pool(exchange)

    def exclude_siblings(self, exchange: Exchange) -> None:
        """Record that no sibling accepts connections, so that none is chosen again."""
        assert self._peers is not None
        all_sibling_urls = frozenset(self._peers.siblings.apps)
        exchange.track_attempts().siblings = all_sibling_urls

    def has_usable_host(self, exchange: Exchange) -> bool:
        """Return whether a host or a sibling could take the request, even one that failed it."""
        may_forward = exchange.forward_token is None
        if may_forward and self._sibling_pool(exchange) is not None:
            return True
        return bool(self._targets.selector(exchange).untried(exchange, tried=set()))

    def probe_other_host(self, exchange: Exchange, now: float) -> None:
        """Probe a second host while the first is slow to respond.

        If both are unresponsive, a retry can then skip the second host without waiting. Only reads
        are retried after such a failure, so a write causes no probe.
        """
        target = self._targets.refresh(exchange)
        hosts = () if target is None else target.hosts
        if len(hosts) > 1 and exchange.request.method in SAFE_METHODS:
            index = random.randrange(len(hosts))
            pool = self._pools.pool_for(hosts[index])
            if pool is exchange.pool:
                # That is the slow host itself, so take its neighbor.
                pool = self._pools.pool_for(hosts[index - 1])
            pool.check_liveness(now)

    def _next_host(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the connection pool of the next local host, or None if none is left."""
        selector = self._targets.selector(exchange)
        shortlist = selector.shortlist(exchange)
        if shortlist is not None:
            # The selector has already decided which hosts this attempt may use.
            return selector.choose(exchange, shortlist)
        attempts = exchange.attempts
        target = exchange.target
        if attempts is not None:
            failed_hosts = attempts.tried
            if failed_hosts is not None:
                # This is a retry after a local failure.
                if len(failed_hosts) >= MAX_HOSTS_TRIED:
                    return None
                hosts = selector.untried(exchange, failed_hosts)
                if hosts and self._should_fail_over(exchange):
                    # Try the other clusters first, and come back to these hosts if they fail too.
                    assert attempts.plan is not None  # `_should_fail_over` has created it
                    attempts.plan.postpone_local()
                    return None
                return selector.choose(exchange, hosts)
            # No local host has failed, but the request has been elsewhere or has waited, so its
            # target may be out of date.
            target = self._targets.refresh(exchange)
            selector = self._targets.selector(exchange)
        return None if target is None else selector.first(exchange, target)

    def _other_host(self, exchange: Exchange, failed: ConnectionPool) -> ConnectionPool | None:
        """Return a local host that is not `failed` and has not failed the request before."""
        selector = self._targets.selector(exchange)
        others = selector.untried(exchange, exchange.track_attempts().tried_with(failed))
        return selector.choose(exchange, others) if others else None

    def _still_serves(self, exchange: Exchange, pool: ConnectionPool) -> bool:
        """Return whether a host that has had the request is still in the request's target.

        A drained host counts, because it is closed only to new callers.
        """
        target = self._targets.refresh(exchange)
        hosts = () if target is None else (*target.hosts, *target.drained)
        return any(self._pools.pool_for(host) is pool for host in hosts)

    def _responsive_pool(self, exchange: Exchange, silent: ConnectionPool) -> ConnectionPool | None:
        """Return where to retry a request that `silent` has stopped responding to, or None.

        Only a host or a peer's gateway that has responded recently is worth the retry.
        """
        since = self._pools.recent_cutoff(self._loop.time())
        at_peer = exchange.to_peer is not None
        if at_peer:
            # A peer's gateways share one pool, so the same pool can reach another of them.
            return silent if silent.has_other_endpoint(since) else None
        selector = self._targets.selector(exchange)
        hosts = selector.untried(exchange, exchange.track_attempts().tried_with(silent))
        hosts = [host for host in hosts if self._pools.pool_for(host).last_response > since]
        return selector.choose(exchange, hosts)

    def _pool_after_stuck(self, exchange: Exchange, pool: ConnectionPool) -> ConnectionPool | None:
        """Return where to retry a request whose connection in `pool` is stuck, or None."""
        at_peer = exchange.to_peer is not None
        if at_peer:
            return pool if pool.has_other_endpoint(since=0.0) else None
        same_host = pool if self._still_serves(exchange, pool) else None
        is_sticky = exchange.target is not None and exchange.target.config.sticky is not None
        if is_sticky and same_host is not None:
            return same_host
        # The host's next connection may get stuck in the same way.
        return self._responsive_pool(exchange, pool) or same_host

    def _sibling_pool(self, exchange: Exchange) -> ConnectionPool | None:
        """Return the pool of the untried siblings that reach hosts which this process cannot.

        Returns None unless this process is cut off from all of the target's hosts, because a host
        that is busy or whose app is down would be no better through another gateway.
        """
        if self._peers is None or not self._peers.siblings.apps:
            return None  # no sibling has announced which apps it reaches
        target = exchange.target
        deployed = exchange.deployed
        tried = exchange.track_attempts().siblings
        if target is None or len(tried) >= MAX_HOSTS_TRIED:
            return None
        if deployed is not None and not deployed.local:
            return None  # this model call must not go to this cluster's hosts
        if not self._targets.selector(exchange).is_cut_off(exchange, target):
            return None
        deployment = "" if deployed is None else deployed.deployment_id
        return self._peers.sibling_pool(target, deployment, tried)

    # ---- upstreams and clusters ----

    def has_next_upstream(self, exchange: Exchange) -> bool:
        """Return whether the request falls back to the route's next upstream if no host is left.

        Only the cluster that is meant to serve the request makes this decision. Failover to other
        clusters applies only to the last upstream.
        """
        routed = exchange.routed
        if routed is None or not routed.fallbacks:
            return False
        plan = exchange.plan
        has_failed_over = plan is not None and plan.attempt_count >= 2
        if has_failed_over:
            return False
        return exchange.may_retry(AttemptFailure.NOT_SERVED)

    def next_cluster(
        self,
        exchange: Exchange,
        outcome: AttemptOutcome | None,
        reason: Reason,
        *,
        peer_replied: bool,
    ) -> Attempt | None:
        """End a failed attempt, and return the attempt at the next cluster or None.

        Args:
            outcome: how this attempt ended, which decides whether another one follows. None if the
                client caused the failure.
            reason: the error to report, unless an earlier attempt has failed.
        """
        if outcome is None:
            self.end_attempt(exchange, outcome=None, peer_replied=peer_replied)
            return None
        plan = self.failover_plan(exchange)
        attempts = exchange.track_attempts()
        if plan is None:
            return None
        # A failure in this gateway, such as overload, must not open the peer's circuit.
        peer_at_fault = peer_replied or reason not in LOCAL_REASONS
        self.end_attempt(exchange, outcome if peer_at_fault else None, peer_replied=peer_replied)
        if attempts.failure is None:
            # Remember the first failure for the error response.
            peer_itself_failed = exchange.to_peer is not None and not peer_replied
            attempts.failure = PEER_REASONS.get(reason, reason) if peer_itself_failed else reason
            if reason is Reason.NO_UPSTREAM:
                exchange.detail = _no_host_detail(exchange, plan, peer_replied=peer_replied)
        if plan.next_action(outcome) is not NextAction.NEXT:
            return None
        # Only a request that may have reached a host counts as a retry and costs retry budget.
        peer_had_no_host = peer_replied and reason in NO_HOST
        may_have_reached_host = exchange.sent is not Sent.NONE and not peer_had_no_host
        # A cluster that had no host or refused the connection ran nothing, so a write may move on.
        unserved = outcome in (AttemptOutcome.NOTHING, AttemptOutcome.REFUSED)
        retryable = exchange.may_retry(
            AttemptFailure.NOT_SERVED if unserved else AttemptFailure.CLUSTER_FAILED
        )
        attempt = plan.next(self._loop.time(), replayable=retryable, sent=may_have_reached_host)
        if attempt is not None and may_have_reached_host:
            self._counters.retries += 1
        return attempt

    def skip_cluster(self, exchange: Exchange) -> Attempt | None:
        """Return the attempt at the next cluster, or None, without charging the retry budget."""
        return None if exchange.plan is None else exchange.plan.next(self._loop.time())

    def failover_plan(self, exchange: Exchange) -> RetryPlan | None:
        """Return the request's plan for other clusters, and create it on first use.

        A request without a plan began in this cluster, so a new plan has that as its first attempt.

        Returns:
            None if the request may not go to other clusters.
        """
        attempts = exchange.track_attempts()
        view = exchange.view
        if attempts.plan is not None:
            return attempts.plan
        already_forwarded = exchange.forward_token is not None
        is_only_cluster = view is not None and view.mode is Mode.NONE
        if view is None or is_only_cluster or already_forwarded:
            return None
        plan = self._targets.failover_plan(exchange, view)
        attempts.plan = plan
        if plan is not None:
            tried_local_host = exchange.pool is not None or attempts.tried is not None
            plan.after_local(exchange.response_deadline, attempted=tried_local_host)
        return plan

    def has_next_cluster(self, exchange: Exchange, now: float) -> bool:
        """Return whether a read could fail over to another cluster now."""
        plan = self.failover_plan(exchange)
        retryable = exchange.may_retry(AttemptFailure.CLUSTER_FAILED)
        sent = exchange.sent is not Sent.NONE
        return plan is not None and plan.has_next(now, replayable=retryable, sent=sent)

    def _should_fail_over(self, exchange: Exchange) -> bool:
        """Return whether a read has waited on unresponsive hosts long enough to fail over."""
        now = self._loop.time()
        started_recently = exchange.started > self._pools.recent_cutoff(now)
        if started_recently:
            return False
        return exchange.request.method in SAFE_METHODS and self.has_next_cluster(exchange, now)

    def end_attempt(
        self, exchange: Exchange, outcome: AttemptOutcome | None, *, peer_replied: bool = False
    ) -> None:
        """Report the end of an attempt at a peer to its circuit breaker, if one is under way.

        Args:
            outcome: None if the result says nothing about the peer, as when the client left.
        """
        plan = exchange.plan
        if plan is None or not plan.in_flight:
            return
        circuit_opened = plan.end(outcome, self._loop.time(), responded=peer_replied)
        if circuit_opened:
            assert plan.attempt is not None
            self._counters.peer_circuit_opens += 1
            _log.warning(
                "circuit opened for cluster %s after repeated failures", plan.attempt.cluster
            )


def _no_host_detail(exchange: Exchange, plan: RetryPlan, *, peer_replied: bool) -> str:
    """Return the error detail after the plan's current attempt has failed with `NO_UPSTREAM`.

    The detail is empty unless that attempt was at the app's owner, and the owner itself found that
    it has no host. An attempt at a peer that has left the cluster list fails in the same way.
    """
    attempt, view, target = plan.attempt, exchange.view, exchange.target
    if attempt is None or view is None or target is None:
        return ""
    pinned = target.config.owner  # without affinity, only a pinned app has an owner
    owner = view.owner(target.app_id, pinned) if view.affinity else pinned
    if owner != attempt.cluster or not (peer_replied or attempt.target is AttemptTarget.LOCAL):
        return ""
    return f"cluster {owner} owns this app and has no healthy host for it"
