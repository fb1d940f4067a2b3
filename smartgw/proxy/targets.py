"""Chooses each request's target and first cluster, and then hands the request to the router.

An app is pinned if its record names an owner (`config.owner`). Each move to another owner raises
the app's ownership epoch. These attributes of `Exchange` recur:

- `vhost`: the app that the client called.
- `target`: the app, some of its hosts, or the external URLs that should serve the request.
- `routed`: what routes and plugins have decided for the request, or None if none apply.
- `view`: the list of clusters by which the request is routed.
- `forward_token`: set if another gateway sent the request to us. It is not forwarded again.
- `to_peer`: set while we send the request to another gateway, and None for a local host.
- `attempts`: the retry history, which is None before the first failure or forward.
- `call`: set if the request is metered, as calls to models are. Its `pinned_host` is set if it
  refers to a response that only one host has stored.
- `deployed`: the deployment chosen for a call to a model catalog, and None for other requests.
- `stopped`: the request has ended, or its response is waiting for a plugin.
"""

from collections.abc import Callable
from typing import Final, Protocol

from smartgw.base.errors import Reason
from smartgw.proxy import sticky, upstreams
from smartgw.proxy.chooser import Chooser
from smartgw.proxy.forwarded_charges import charge_line
from smartgw.proxy.router import Router
from smartgw.proxy.selection import Selector, StickySelector, TargetSource
from smartgw.proxy.sleep import OpenVisits
from smartgw.proxy.waiting import POLL_SECONDS, RestartWaiter
from smartgw.proxy.write_fence import WriteFence, is_owned_write, may_write
from smartgw.routing.clusters.failover import Failover, RetryPlan
from smartgw.routing.clusters.placement import ANYWHERE, Place, is_behind, place
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.consumer import CallerRefusal
from smartgw.routing.snapshot import BALANCED, Snapshot, VirtualHost
from smartgw.transport.exchange import SAFE_METHODS, Exchange
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.headers import ONE_SPELLING
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import RequestHead

_MAX_OWNER_POLLS: Final = 40
"""How many times a rejected write polls for its app's new owner."""


class DestinationRule(Protocol):
    """Decides whether a request has passed its destination's guards; see `DestinationGuards`."""

    def refusal(self, exchange: Exchange, destination: VirtualHost) -> CallerRefusal | None: ...

    def forwarded_refusal(self, exchange: Exchange, destination: VirtualHost) -> Reason | None: ...

    def relies_on_one_spelling(self, exchange: Exchange, destination: VirtualHost) -> bool: ...


class Targets(TargetSource):
    """Applies the routing table, ownership and moves to requests.

    Attributes:
        snapshot: the routing table for new requests.
        view: the cluster view for new requests.
        own_vhost: the virtual host of the gateway's API, or None if it is disabled.
        base_domains: the base domains, in configuration order.
        fence: stops the writes of apps whose owner is in doubt.
        selectors: indexed by `VirtualHost.selector`.
        models: the selector of model calls, replaced by the feature that creates them.
        chooser: chooses the destination of each attempt.
        waiter: holds the requests whose host is restarting, and the writes that `fence` stops.
        router: runs the attempts.
        visits: the requests to the apps that sleep or expire.
        guards: applies the guards of a request's destination. `Filters` sets it.
    """

    guards: DestinationRule

    def __init__(
        self,
        handler: ExchangeHandler,
        pools: Pools,
        peers: PeerPools | None,
        cluster: str,
        refresh_clusters: Callable[[], None] | None,
    ) -> None:
        """`refresh_clusters` is called when a host reports a newer cluster list."""
        self._handler = handler
        self._counters = handler.counters
        self.pools = pools
        self.peers = peers
        self._refresh_clusters = refresh_clusters
        self.snapshot = Snapshot()
        self.view = ClusterView(Mode.NONE, cluster)
        self.own_vhost: VirtualHost | None = None
        self.base_domains: tuple[bytes, ...] = ()
        self.fence = WriteFence(handler, self.pools.loop.time, self._hold)
        self.visits = OpenVisits()
        self.sticky = StickySelector(self, pools)
        self.selectors = [Selector(self, pools), self.sticky]
        self.models = self.selectors[BALANCED]
        self.chooser = Chooser(self, pools, peers, handler.counters)
        self.waiter = RestartWaiter(handler, self, self.chooser, self.fence, pools)
        self.router = Router(handler, self, self.chooser, self.waiter, self.fence, pools.loop)

    def route(self, exchange: Exchange) -> None:
        """Send a request to the upstream of its route, or to a host of its app."""
        view = exchange.view = self.view
        vhost = exchange.vhost
        assert vhost is not None
        if vhost is self.own_vhost:
            # The gateway's own API has no routes or owner, and its requests are not retried.
            exchange.target = vhost
            exchange.stop_buffering()
            self.router.dispatch(exchange)
            return
        config = vhost.config
        routed = exchange.routed
        forward_token = exchange.forward_token
        if config.idle_timeout is not None:
            exchange.idle_timeout = config.idle_timeout
        if routed is not None and routed.deployed is not None:
            # Each call of a model catalog adds to the retry budget of that catalog.
            self.chooser.failover.budget(vhost.app_id).count(exchange.started)
        if forward_token is not None:
            # A forwarded request is served in this cluster, within its remaining time.
            self._counters.peer_requests_received[forward_token.kind] += 1
            if view.directory_hash != forward_token.directory_hash:
                self._counters.directory_mismatches += 1
            exchange.set_timeout(forward_token.remaining_ms / 1000)
            if vhost.app_id != forward_token.app_id:
                # Another app's hosts serve the request, but the app that the client called is
                # charged.
                vhost = self.table_of(exchange).app(forward_token.app_id)
                if vhost is None:
                    self._handler.fail(exchange, Reason.NO_UPSTREAM)
                    return
            # The sender's route may have chosen some hosts. A model call's deployment does instead.
            hosts = forward_token.hosts if exchange.deployed is None else None
            target = vhost if hosts is None else vhost.for_upstream(hosts)
            if forward_token.hosts is not None and upstreams.restricts_callers(vhost):
                reason = self.guards.forwarded_refusal(exchange, vhost)
                if reason is not None:
                    self._handler.fail(exchange, reason)
                    return
            if _skipped_other_spelling(exchange, target):
                self._handler.fail(exchange, Reason.NOT_ALLOWED)
                return
            if is_behind(target.config, forward_token.owner_epoch):
                # Gateways apply a move milliseconds apart, and the sender was first.
                exchange.target = target
                self._hold(exchange)
            else:
                self._route_to(exchange, target)
            return
        route_timeout = None if routed is None else routed.timeout
        timeout = route_timeout or config.response_timeout
        if timeout is not None:
            exchange.set_timeout(timeout)
        if routed is None:
            self._route_to(exchange, vhost)  # an app without rules is served by its own hosts
            return
        refusal = upstreams.prepare(exchange, routed)
        if refusal is None and config.depends_on_visits:
            self.visits.add(vhost.app_id, exchange)  # its route may lead elsewhere
        if refusal is not None:
            self._handler.fail(exchange, refusal)
        elif routed.answer is not None:
            self._handler.send_answer(exchange)  # the route's upstream is a fixed response
        else:
            self.route_to_next(exchange)

    def _hold(self, exchange: Exchange) -> None:
        self.router.wait_for_owner(exchange)

    def route_again(self, exchange: Exchange) -> None:
        """Authorize and route a write that has waited. Its target must have been refreshed."""
        self._handler.readmit(exchange)
        if exchange.stopped:
            return
        attempts = exchange.track_attempts()
        attempts.waits_for_owner = False
        if attempts.waiting_since is not None:
            # The app may restart after a move, so the write gets its full time to wait for a host.
            attempts.waiting_since = self.pools.loop.time()
        attempts.rerouted_at = self.pools.loop.time()
        exchange.view = self.view
        assert exchange.target is not None
        self._route_to(exchange, exchange.target)

    def route_to_next(self, exchange: Exchange) -> None:
        """Send a request to the next upstream of its route, or give up if none is left."""
        assert exchange.routed is not None
        target_or_reason = upstreams.next_upstream(
            exchange, exchange.routed, self.table_of(exchange), self.guards.refusal
        )
        if isinstance(target_or_reason, VirtualHost):
            self._route_to(exchange, target_or_reason)
        else:
            self.router.exhausted(exchange, target_or_reason)

    def _route_to(self, exchange: Exchange, target: VirtualHost) -> None:
        """Send a request to the cluster that owns this upstream's app, or to one of its hosts."""
        if target.deployments is not None:  # some hosts are dedicated to one model deployment
            target = self.for_call(exchange, target)
        exchange.target = target
        filter_has_waited = exchange.next_filter != 0
        if filter_has_waited:
            # A host may have been revoked while a filter was waiting, for example for Redis.
            current = self.refresh(exchange)
            if current is None:
                self._handler.fail(exchange, Reason.NO_UPSTREAM)
                return
            target = current
        elif target.config.named_policy is not None and _skipped_policy(exchange, target):
            # `refresh` makes the same check in the branch above.
            self._handler.fail(exchange, Reason.NO_UPSTREAM)
            return
        if not self.admit(exchange):
            return
        if target.config.depends_on_visits:
            self.visits.add(target.app_id, exchange)
        # Each request adds to its app's retry budget.
        self.chooser.failover.budget(target.app_id).count(exchange.started)
        routed_by_selector = self.selector(exchange).reroute(exchange, target)
        if not routed_by_selector:
            self.send_to_owner(exchange, target, only_here=False)

    def place_of(
        self, exchange: Exchange, target: VirtualHost, *, only_here: bool = False
    ) -> Place:
        """Return where a request goes first. `target` must be the request's current one."""
        if not upstreams.is_owned(exchange):
            return ANYWHERE
        assert exchange.view is not None
        return place(
            exchange.view,
            target.app_id,
            target.config,
            is_write=may_write(exchange),
            token=exchange.forward_token,
            only_here=only_here,
        )

    def send_to_owner(self, exchange: Exchange, target: VirtualHost, *, only_here: bool) -> None:
        """Start a request here, forward it, hold it or reject it, as `place` decides."""
        where = self.place_of(exchange, target, only_here=only_here)
        if where.peer is not None:
            self._forward(exchange, target, where.peer)
        elif where.refusal is None:
            self.router.dispatch(exchange)
        elif where.refusal is Reason.APP_MOVING:
            self._hold(exchange)
        else:
            if where.refusal is Reason.OWNER_MISMATCH:
                self._counters.misdirected_writes += 1
            self._handler.fail(exchange, where.refusal, where.detail)

    def _forward(self, exchange: Exchange, target: VirtualHost, owner: str) -> None:
        view = exchange.view
        assert view is not None
        plan = new_plan(exchange, target, view, self.chooser.failover)
        exchange.track_attempts().plan = plan
        # If the owner fails, the plan falls back to this cluster only if it has hosts for the app.
        has_local_hosts = bool(target.hosts) or (
            self.peers is not None and bool(self.peers.siblings.serving(target.app_id))
        )
        first_attempt = plan.to_owner(
            owner, exchange.response_deadline, exchange.started, local=has_local_hosts
        )
        self.router.forward(exchange, first_attempt)

    def admit(self, exchange: Exchange) -> bool:
        """Return whether an attempt may start now. If not, the request waits or has failed.

        Writes wait while their app's owner is in doubt. A retry or a forward is rejected if its app
        has passed to another tenant since the request was routed.
        """
        if self.fence.is_active and self.fence.blocks(exchange):
            self._hold(exchange)
            return False
        if exchange.attempts is not None and self._has_new_tenant(exchange):
            # Another gateway would look up the app's ID, and reach the new tenant's hosts.
            self.chooser.end_attempt(exchange, outcome=None)
            self._handler.fail(exchange, Reason.NO_UPSTREAM)
            return False
        return True

    def _has_new_tenant(self, exchange: Exchange) -> bool:
        """Return whether the target's app ID has passed to another tenant since it was chosen."""
        target = exchange.target
        if target is None:
            return False
        app = self.table_of(exchange).app(target.app_id)
        return app is not None and app.tenant != target.tenant

    def has_new_owner(self, exchange: Exchange) -> bool:
        """Return whether the directory has given a write's app to a peer since it was routed."""
        view = exchange.view
        target = exchange.target
        view_is_unchanged = view is self.view
        if view is None or view_is_unchanged or target is None or not is_owned_write(exchange):
            return False
        old_peer = place(view, target.app_id, target.config, is_write=False).peer
        new_peer = place(self.view, target.app_id, target.config, is_write=False).peer
        return new_peer is not None and new_peer != old_peer

    def follow_owner(self, exchange: Exchange) -> None:
        """Fetch the cluster list again, and forward an unprocessed write to its app's new owner."""
        if self._refresh_clusters is not None:
            self._refresh_clusters()
        self._poll_for_owner(exchange, _MAX_OWNER_POLLS)

    def _poll_for_owner(self, exchange: Exchange, polls_left: int) -> None:
        """Forward the request as soon as the list of clusters names a peer as the app's owner."""
        if exchange.stopped:
            return
        plan = exchange.plan
        assert plan is not None  # the callers of `follow_owner` create it
        target = self.refresh(exchange)
        if not self.admit(exchange):
            return
        pinned_owner = None if target is None else target.config.owner
        attempt = plan.follow(
            self.view, exchange.response_deadline, self.pools.loop.time(), pinned_owner
        )
        if attempt is not None:
            exchange.view = self.view
            self.router.dispatch(exchange, attempt)
        elif polls_left:
            self.pools.loop.call_later(
                POLL_SECONDS, self._handler.run, exchange, self._poll_for_owner, polls_left - 1
            )
        else:
            self._handler.fail(exchange, Reason.OWNER_MISMATCH)

    def failover_plan(self, exchange: Exchange, view: ClusterView) -> RetryPlan | None:
        """Return a new plan, or None if no other cluster can serve the request."""
        target = exchange.target
        deployed = exchange.deployed
        if target is None or target is self.own_vhost or target.external:
            return None  # the gateway's API and external URLs belong to no cluster
        needs_one_host = exchange.call is not None and exchange.call.pinned_host is not None
        must_stay_in_cluster = deployed is not None and not deployed.remote
        if needs_one_host or must_stay_in_cluster:
            return None
        return new_plan(exchange, target, view, self.chooser.failover)

    def selector(self, exchange: Exchange) -> Selector:
        """Return the selector that chooses the request's hosts."""
        # A model call keeps its selector while it falls back from one target to the next.
        if exchange.call is not None and exchange.call.is_model:
            return self.models
        kind = BALANCED if exchange.target is None else exchange.target.selector
        return self.selectors[kind]

    def is_automatic(self, hostname: bytes) -> bool:
        """Return whether a hostname is an app's name under a base domain."""
        return hostname.partition(b".")[2] in self.snapshot.bases

    def table_of(self, exchange: Exchange) -> Snapshot:
        """Return the current routing table for a request, honoring its rollout variant."""
        return self.snapshot if exchange.variant is None else exchange.variant.table()

    def refresh(self, exchange: Exchange) -> VirtualHost | None:
        """Replace the request's target with its version in the current routing table.

        Returns None if the app is gone, belongs to another tenant, or now has a policy or a guard
        that the request has not passed.
        """
        # A host may have moved, or may have lost its enrollment and must not get requests.
        previous = exchange.target
        if previous is None or previous is self.own_vhost:
            return previous
        target = self.table_of(exchange).app(previous.app_id)
        if target is None or target.tenant != previous.tenant:
            return None
        if target.config.named_policy is not None and _skipped_policy(exchange, target):
            return None
        if previous.upstream is None:
            # This is the app itself, unless a model call has chosen one of its deployments.
            target = self.for_call(exchange, target)
        else:
            # A route chose some of the app's hosts, or a URL, so keep that choice.
            target = target.for_upstream(previous.upstream)
        # Which guards apply also depends on the hosts.
        may_differ = _may_meet_guards(exchange, target) or target.config is not previous.config
        if may_differ and self.guards.refusal(exchange, target) is not None:
            return None
        if _skipped_other_spelling(exchange, target):
            return None
        exchange.target = target
        return target

    def for_call(self, exchange: Exchange, app: VirtualHost) -> VirtualHost:
        """Narrow an app to the hosts that may serve the request's deployment, if it has one.

        `app.deployments` holds the hosts that are dedicated to one deployment. `app.hosts` are the
        app's other hosts.
        """
        deployed = exchange.deployed
        call = exchange.call
        if app.deployments is None or deployed is None:
            return app
        if call is None or call.pinned_host is None:
            return app.for_deployment(deployed.deployment_id)
        # The call must reach the host that stores its response, so return the group with that host,
        # even if new calls go to the other group.
        dedicated = app.deployments.get(deployed.deployment_id)
        if dedicated is None or self.sticky.sessions.by_token(dedicated, call.pinned_host) is None:
            return app
        return dedicated

    def request_head(self, exchange: Exchange) -> RequestHead:
        """Return the request head for the current attempt's host or peer."""
        request = exchange.request
        target = exchange.target
        assert target is not None
        if exchange.routed is not None:
            request = upstreams.build_upstream_request(exchange, exchange.routed, self.base_domains)
        to_local_host = exchange.to_peer is None
        if to_local_host:
            if target.config.sticky is not None:
                # The host must not see what the gateway has added to keep the session there.
                return sticky.for_host(target.config.sticky, request)
            return request
        # Another gateway needs to know whom to charge, and whether to wait for a restarting host.
        lines = request.lines
        if (charge := charge_line(exchange)) is not None:
            lines = [*lines, charge]
        if exchange.attempts is not None and exchange.attempts.waits_at_peer:
            lines = [*lines, b"x-smartgw-wait: 1"]
        is_guarded = _may_meet_guards(exchange, target)
        if is_guarded and self.guards.relies_on_one_spelling(exchange, target):
            lines = [*lines, b"x-smartgw-one-spelling: 1"]
        if lines is request.lines:
            return request  # nothing was added, so save the copy
        return request.copy(request.method, request.target, request.authority, lines)


def _may_meet_guards(exchange: Exchange, target: VirtualHost) -> bool:
    """Return whether a target's guards can apply to a request, as on a detour or a catalog call."""
    routed, vhost = exchange.routed, exchange.vhost
    if routed is None or vhost is None:
        return False
    return upstreams.may_meet_guards(routed, vhost, target)


def _skipped_policy(exchange: Exchange, target: VirtualHost) -> bool:
    """Return whether the target's hosts require a policy that a request has not passed.

    The request may have begun before the policy was attached to the app, or come from a gateway
    that has not applied that change yet.
    """
    if exchange.forward_token is not None:
        passed_policy = exchange.forward_token.policy
    else:
        passed_policy = None if exchange.vhost is None else exchange.vhost.config.named_policy
    return passed_policy != target.config.named_policy and target.requires_policy()


def _skipped_other_spelling(exchange: Exchange, target: VirtualHost) -> bool:
    """Return whether our hosts may read a peer's request as a page whose guards it has not met."""
    is_marked = exchange.forward_token is not None and ONE_SPELLING in exchange.request.captured
    return is_marked and target.spellings() > 1


def new_plan(
    exchange: Exchange, target: VirtualHost, view: ClusterView, failover: Failover
) -> RetryPlan:
    """Create the plan for a request's attempts at several clusters.

    The writes of an `owned` app go only to its owner. So do its upgrades, because a WebSocket would
    keep writing to another cluster long after the owner is back. A plan that `seeks_hosts` tries
    the peers even if failover is off. The `skipped` peers are not tried, because a catalog call has
    several candidate destinations, and another one covers those peers.
    """
    deployed = exchange.deployed
    can_have_owner = upstreams.is_owned(exchange)  # false for external URLs and catalog calls
    where = place(view, target.app_id, target.config, is_write=False)
    owned = can_have_owner and where is not ANYWHERE
    needs_owner = owned and may_write(exchange)
    return RetryPlan(
        failover,
        view,
        target.app_id,
        read=exchange.request.method in SAFE_METHODS and not needs_owner,
        owned=owned,
        skipped=() if deployed is None else deployed.skipped,
        seeks_hosts=can_have_owner and not owned and not target.hosts,
    )
