"""Lets a request wait for a host that is restarting, busy or briefly silent, instead of failing it.

A request waits in the same way while its app wakes, and a write while its app's owner is in doubt.

A host is silent if its tunnels are open but have failed a liveness check. It is reconnecting if it
has no tunnel but is expected to open one. These attributes of `Exchange` recur:

- `target`: the app, or the part of it, whose hosts should serve the request.
- `track_attempts()`: the retry history. Its `restarting` is the upstream and cluster to which the
  request returns to wait if nothing else serves it.
- `forward_token`: set if another gateway, the sender, forwarded the request to us.
- `deployed`: the deployment chosen for a call to a model catalog, and None for other requests.
- `stopped`: the request has ended, or its response is waiting for a plugin.
"""

from collections.abc import Callable, Iterable
from typing import Final

from smartgw.base.errors import Reason
from smartgw.proxy import upstreams
from smartgw.proxy.chooser import Chooser
from smartgw.proxy.selection import TargetSource
from smartgw.proxy.sleep import STARTING_PAGE_SECONDS, WakeQueue, is_health_check, is_navigation
from smartgw.proxy.write_fence import WriteFence
from smartgw.routing.clusters.failover import (
    AttemptOutcome,
)
from smartgw.routing.clusters.placement import ANYWHERE, BEHIND_DETAIL, MOVE_SECONDS, place
from smartgw.routing.clusters.retries import (
    MAX_RESETS,
    OUTCOMES,
)
from smartgw.routing.restarts import Restarts
from smartgw.telemetry.labels import TokenKind
from smartgw.telemetry.traffic_counts import adjust_count
from smartgw.transport import headers
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    SAFE_METHODS,
    AttemptDestination,
    Exchange,
    Sent,
)
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import CHUNKED

POLL_SECONDS: Final = 0.05
"""The shortest pause between two polls of a waiting request."""
PEER_SLACK: Final = 0.05
"""A peer has its own clock, so it may report the deadline this many seconds early."""
_POLL_BACKOFF: Final = 0.1
"""The pause between two polls for a host, as a fraction of the time that the request has waited."""
_WAKE_POLL_SECONDS: Final = 0.25
"""The limit on that backoff while an app wakes."""
_SEEK_SECONDS: Final = 0.5
"""How often a request asks the other clusters for an app that may wake in any of them."""
_NOT_WOKEN: Final = "the app was asked to start, and has not started in time"
_CROWD: Final = 2_000
"""With this many waiting requests, each request of a tenant polls only once per second."""
_CATCH_UP_SECONDS: Final = 0.5
"""How long a write always waits for this gateway to catch up, even if it could go to another."""
_RESTART_REASONS = (
    Reason.NOT_READY,  # from a sibling that is starting
    Reason.NO_UPSTREAM,
    Reason.UPSTREAM_REFUSED,
    Reason.UPSTREAM_RESET,
    Reason.UPSTREAM_UNVERIFIED,
)
"""The ways in which a host fails requests while it restarts or moves to another address."""


class RestartWaiter:
    """Decides whether a request waits for a host or an owner, and polls on its behalf.

    A waiting request keeps its admission slot, so the app's share of capacity limits how many
    requests wait.

    Attributes:
        restarts: knows which hosts should be back soon.
        wakes: has the requests that wait for a sleeping app.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        targets: TargetSource,
        chooser: Chooser,
        fence: WriteFence,
        pools: Pools,
    ) -> None:
        self._handler = handler
        self._targets = targets
        self._chooser = chooser
        self._fence = fence
        self._pools = pools
        self._loop = pools.loop
        self.restarts = Restarts()
        self.wakes = WakeQueue()
        self._waiting_by_tenant: dict[str, int] = {}

    def set_timeout(self, seconds: float) -> None:
        """Set how long a request waits for a host that is restarting."""
        self.restarts.timeout = seconds

    def set_host_lookup(self, hosts_of: Callable[[str, str], Iterable[str]]) -> None:
        """Set the function that lists the hosts of an app. See `RoutingTable.hosts_of`."""
        self.restarts.hosts_of = hosts_of

    def note_failure(self, exchange: Exchange, reason: Reason) -> None:
        """After a local failure, save where the request can wait if a host should be back soon.

        Only the first such destination is saved.
        """
        attempts = exchange.track_attempts()
        pool = exchange.pool
        fell_silent = isinstance(pool, HostPool) and pool.is_silent()
        looks_like_restart = reason in _RESTART_REASONS or fell_silent
        may_return = looks_like_restart or reason is Reason.UPSTREAM_UNRESPONSIVE
        if attempts.restarting is None and may_return and self._expects_host(exchange):
            attempts.restarting = AttemptDestination(exchange)

    def keeps_sticky_host(self, exchange: Exchange, pool: HostPool) -> bool:
        """Return whether a caller waits for its host to come back, so that its session lasts."""
        target = exchange.target
        if target is None or target.config.sticky is None:
            return False
        # A silent host may still be running, so a write does not move to another one yet.
        holds_write = exchange.request.method not in SAFE_METHODS and pool.is_silent()
        return (holds_write or pool.is_reconnecting()) and self._expects_host(exchange)

    def may_wait(self, exchange: Exchange, reason: Reason) -> bool:
        """Return whether a request that has nowhere else to go may wait instead of failing.

        `reason` is the error that it would otherwise get.
        """
        attempts = exchange.track_attempts()
        if attempts.waits_at_peer:
            return False  # it was already sent back to a peer to wait there, and that has failed
        if OUTCOMES.get(reason) is AttemptOutcome.SUSPENDED:
            return False  # the app is suspended, retired or moving, so a host would not help
        if attempts.resets >= MAX_RESETS:
            return False  # hosts keep dropping this request, so it may be what crashes the app
        # A sender that can try elsewhere should do that first. It may then come back to wait.
        return not _sender_can_retry(exchange)

    def wait(self, exchange: Exchange, resume: Callable[[Exchange], None]) -> None:
        """Call `resume` once the request has a usable host, or once none is expected.

        The request fails instead if its app goes away, and a write follows the app's new owner.
        """
        attempts = exchange.track_attempts()
        now = self._loop.time()
        if self.wake(exchange) and not self._takes_place(exchange, now):
            has_failed = exchange.app_id in self.wakes.failed
            self.give_up(exchange, Reason.NO_UPSTREAM if has_failed else Reason.APP_STARTING, "")
            return
        if attempts.waiting_since is None:
            attempts.waiting_since = now
            self._handler.counters.restart_waits += 1
        delay = self._poll_delay(exchange, now)
        adjust_count(self._waiting_by_tenant, exchange.tenant, 1)
        self._loop.call_later(delay, self._handler.run, exchange, self._poll, resume)

    def wake(self, exchange: Exchange) -> bool:
        """Ask for the app of a request without a host to be started. Return False if it cannot."""
        if not wakes_app(exchange) or exchange.track_attempts().waits_for_owner:
            return False
        self.wakes.want(exchange.app_id, self._loop.time())
        return True

    def give_up(self, exchange: Exchange, reason: Reason, detail: str) -> None:
        """Fail a request that will not wait, and say so if that is because its app sleeps."""
        # A sender needs the plain reason to decide whether to try elsewhere.
        is_for_client = exchange.forward_token is None and exchange.sent is Sent.NONE
        if is_for_client and reason in _RESTART_REASONS and _may_sleep(exchange):
            if is_health_check(exchange) and exchange.app_id not in self.wakes.failed:
                reason = Reason.APP_SLEEPING
            elif reason is Reason.NO_UPSTREAM:
                detail = detail or _NOT_WOKEN
        self._handler.fail(exchange, reason, detail)

    def _takes_place(self, exchange: Exchange, now: float) -> bool:
        """Queue a request for a waking app, unless the queue is full or a browser needs a page."""
        if _waited(exchange, now) >= STARTING_PAGE_SECONDS and is_navigation(exchange):
            return False
        return self.wakes.enter(exchange)

    def wait_for_owner(self, exchange: Exchange) -> None:
        """Route an unsent write again once its app's owner is certain, or fail it in the end."""
        attempts = exchange.track_attempts()
        attempts.waits_for_owner = True
        self._targets.refresh(exchange)
        doubt = self._fence.doubt(exchange)
        if exchange.forward_token is not None and doubt not in (None, Reason.NOT_READY):
            # The write has had its one hop, so only its sender can take it to the next owner.
            self._handler.fail(exchange, Reason.APP_MOVING)
        elif doubt is None or self._has_time_for_owner(exchange, doubt):
            self.wait(exchange, self._targets.route_again)
        else:
            if self.restarts.timeout and _sender_can_retry(exchange):
                # This invites the sender to come back and wait if our other gateways fail too.
                attempts.restarting = AttemptDestination(exchange)
            detail = "" if doubt is Reason.APP_MOVING else BEHIND_DETAIL
            self._handler.fail(exchange, doubt, detail)

    def _has_time_for_owner(self, exchange: Exchange, doubt: Reason) -> bool:
        limit = 0.0 if _sender_can_retry(exchange) else self.restarts.timeout
        if doubt is Reason.NOT_READY:
            limit = max(limit, _CATCH_UP_SECONDS)
        elif doubt is Reason.APP_MOVING and limit > 0:
            limit += MOVE_SECONDS  # leaves the whole timeout for promoting a database
        now = self._loop.time()
        return _waited(exchange, now) < limit and self._polls_before_deadline(exchange, now)

    def _polls_before_deadline(self, exchange: Exchange, now: float) -> bool:
        next_poll = now + self._poll_delay(exchange, now)
        return next_poll + PEER_SLACK < exchange.response_deadline

    def _poll(self, exchange: Exchange, resume: Callable[[Exchange], None]) -> None:
        """Check on a waiting request: fail it, forward it, resume it or keep it waiting."""
        adjust_count(self._waiting_by_tenant, exchange.tenant, -1)
        is_waking = self.wakes.leave(exchange)
        if is_waking and not exchange.stopped:
            # The wait can be long, so the client may have left, or lost its credential.
            self._handler.readmit(exchange)
        if exchange.stopped:
            return
        target = self._targets.refresh(exchange)
        if target is None:
            self._handler.fail(exchange, Reason.NO_UPSTREAM)
        elif (inactive := upstreams.INACTIVE_REASONS.get(target.config.state)) is not None:
            self._handler.fail(exchange, inactive)
        elif exchange.track_attempts().waits_for_owner:
            if self._fence.doubt(exchange) is None:
                resume(exchange)
            else:
                self.wait_for_owner(exchange)
        elif not self._targets.admit(exchange):
            return  # the app has begun to move, so the write now waits for its owner instead
        elif self._targets.has_new_owner(exchange):
            may_leave_cluster = self._chooser.failover_plan(exchange) is not None
            if not may_leave_cluster:
                self._handler.fail(exchange, Reason.OWNER_MISMATCH)
            else:
                self._targets.follow_owner(exchange)
        elif self._chooser.has_usable_host(exchange) or not self._expects_host(exchange):
            # If no host is expected anymore, the resumed request fails in the usual way.
            resume(exchange)
        elif is_waking and _seeks_hosts(exchange):
            exchange.track_attempts().plan = None  # a new plan tries every cluster again
            resume(exchange)
        else:
            self.wait(exchange, resume)

    def _poll_delay(self, exchange: Exchange, now: float) -> float:
        """Return the seconds until the next poll. Thousands of fast polls would delay all apps."""
        # A write that backed off could sleep from the end of one move into the next move.
        backs_off = not exchange.track_attempts().waits_for_owner
        backoff_delay = _POLL_BACKOFF * _waited(exchange, now) if backs_off else 0.0
        if backs_off and _may_sleep(exchange):
            is_seeking = _seeks_hosts(exchange)
            backoff_delay = _SEEK_SECONDS if is_seeking else min(backoff_delay, _WAKE_POLL_SECONDS)
        waiting = self._waiting_by_tenant.get(exchange.tenant, 0)
        crowd_delay = min(1.0, waiting / _CROWD)  # grows with the tenant's queue, up to a second
        return max(POLL_SECONDS, backoff_delay, crowd_delay)

    def _expects_host(self, exchange: Exchange) -> bool:
        """Return whether a local host should be back soon, and the request has time to wait."""
        target = self._targets.refresh(exchange)
        deployed = exchange.deployed
        if target is None or target.external or not target.app_id:
            return False  # the app is gone, or the target is a URL or the gateway's API
        if deployed is not None and not deployed.local:
            return False  # this model call must not go to this cluster's hosts
        now = self._loop.time()
        if not self._polls_before_deadline(exchange, now):
            return False  # the client should learn that there is no host, and not just time out
        if _may_sleep(exchange):
            return not is_health_check(exchange)
        deployment_id = "" if deployed is None else deployed.deployment_id
        forwarded = exchange.forward_token is not None
        restarting = self.restarts.expects_host(target, deployment_id, now, forwarded=forwarded)
        if restarting and _waited(exchange, now) < self.restarts.timeout:
            return True
        if self.restarts.has_busy_host(target, deployment_id, now, exchange.timeout):
            return True
        # A host that is still in the routing table may only be waiting for its tunnel.
        pools = [self._pools.pool_for(host) for host in target.hosts]
        return any([pool.is_reconnecting() or pool.is_silent() for pool in pools])


def wakes_app(exchange: Exchange) -> bool:
    """Return whether a request that finds no host asks for its app to be started."""
    return _may_sleep(exchange) and not is_health_check(exchange)


def _may_sleep(exchange: Exchange) -> bool:
    """Return whether a lack of hosts means that the app sleeps. A drain is an operator's choice."""
    target = exchange.target
    if target is None or target.config.sleep_after is None or target.external:
        return False
    return bool(target.hosts) or not target.drained


def _seeks_hosts(exchange: Exchange) -> bool:
    """Return whether a request's app has no owner, so that any cluster's host could serve it."""
    target, view = exchange.target, exchange.view
    if target is None or view is None or not view.peers or exchange.forward_token is not None:
        return False
    return place(view, target.app_id, target.config, is_write=False) is ANYWHERE


def _waited(exchange: Exchange, now: float) -> float:
    """Return the seconds for which the request has been waiting."""
    since = exchange.track_attempts().waiting_since
    return 0.0 if since is None else now - since


def _sender_can_retry(exchange: Exchange) -> bool:
    """Return whether a peer has forwarded the request, and may still send it somewhere else."""
    request = exchange.request
    if exchange.forward_token is None:
        return False
    sender_asked_to_wait = headers.WAIT in request.captured
    if sender_asked_to_wait:
        return False
    if exchange.call is not None and exchange.call.has_body:
        return True  # the sender keeps the whole body of such a call, whatever its size
    if request.length == CHUNKED:
        # The size is unknown, so the sender may no longer have the whole body. Assume that it does
        # only if it is failing over. Otherwise it chose us as the owner, or for our tunnel.
        return exchange.forward_token.kind is TokenKind.FAILOVER
    return request.length <= PENDING_LIMIT  # the body fits in the sender's buffer
