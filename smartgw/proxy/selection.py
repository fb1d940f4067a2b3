"""Selectors, which choose a request's local hosts, and the router's interface to its targets.

A target is the app, some of its hosts, or the `external` URLs that should serve a request. Each
host or URL has a connection pool, which is:

- busy if a request would have to wait for a stream;
- suspect if a connection has recently failed;
- ejected if it must get no requests, such as an unhealthy URL or a host without a working tunnel;
- cut off if this process cannot reach the host, although a sibling might.

`Exchange.forward_token` is set if another gateway sent the request to us.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.proxy import sticky
from smartgw.proxy.load_balancer import pick, pick_for_session
from smartgw.routing.clusters.failover import RetryPlan
from smartgw.routing.clusters.placement import ANYWHERE, place
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.telemetry.labels import TokenKind
from smartgw.transport.exchange import SAFE_METHODS, ConnectionPool, Exchange
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.pools import Pools
from smartgw_hosts.http.heads import RequestHead

_random: Final = random.random


class TargetSource(ABC):
    """What the router needs to know about a request's target, which can change between attempts."""

    @abstractmethod
    def selector(self, exchange: Exchange) -> Selector:
        """Return the selector that chooses the request's hosts."""

    @abstractmethod
    def refresh(self, exchange: Exchange) -> VirtualHost | None:
        """Update the hosts of the request's target.

        Returns:
            The target, or None if its app is gone or now belongs to another tenant.
        """

    @abstractmethod
    def admit(self, exchange: Exchange) -> bool:
        """Return whether an attempt may start now. If not, the request waits or has failed."""

    @abstractmethod
    def route_again(self, exchange: Exchange) -> None:
        """Authorize and route a write that has waited for its app's owner."""

    @abstractmethod
    def request_head(self, exchange: Exchange) -> RequestHead:
        """Return the request head for the current attempt's host or peer."""

    @abstractmethod
    def failover_plan(self, exchange: Exchange, view: ClusterView) -> RetryPlan | None:
        """Return a new plan, or None if no other cluster can serve the request."""

    @abstractmethod
    def route_to_next(self, exchange: Exchange) -> None:
        """Send a request to the next upstream of its route."""

    @abstractmethod
    def has_new_owner(self, exchange: Exchange) -> bool:
        """Return whether the directory has given a write's app to a peer since it was routed."""

    @abstractmethod
    def follow_owner(self, exchange: Exchange) -> None:
        """Forward an unprocessed write whose app turns out to be owned by another cluster."""


class Selector:
    """Balances requests over a target's hosts. Subclasses add affinity and fallback.

    The router calls `shortlist`, `reroute`, `unreachable`, `interrupted`, `dropped` and `exhausted`
    as hooks. They do nothing here, and the selector of model calls overrides them.

    Attributes:
        falls_back: `dropped` and `exhausted` may send a request to another server.
    """

    def __init__(self, source: TargetSource, pools: Pools) -> None:
        self._source = source
        self._pool_for = pools.pool_for
        self.falls_back = False

    def shortlist(self, exchange: Exchange) -> list[HostEntry] | None:
        """Return the only hosts that the next attempt may use, or None for no restriction."""
        return None

    def first(self, exchange: Exchange, target: VirtualHost) -> ConnectionPool | None:
        """Choose the host for a request that no local host has failed."""
        if target.external:
            # Unlike hosts, unhealthy URLs stay in the routing table, so filter them out here.
            return self.choose(exchange, self.untried(exchange, tried=set()))
        pool = self._pick(exchange, target.hosts, target.shares)
        if pool is not None and len(target.hosts) > 1 and pool.is_busy():
            # The request would have to wait there, so look for a host with room. The scan is rare
            # or short, because `limits.requests` can fill only a few dozen hosts.
            return self.choose(exchange, self.untried(exchange, tried=set()))
        return pool

    def choose(self, exchange: Exchange, hosts: list[HostEntry]) -> ConnectionPool | None:
        """Choose one of the remaining hosts."""
        return self._pick(exchange, hosts, ())

    def _pick(
        self, exchange: Exchange, hosts: Sequence[HostEntry], shares: Sequence[int]
    ) -> HostPool | None:
        if len(hosts) == 1:
            return self._pool_for(hosts[0])
        return pick(
            hosts,
            self._pool_for,
            _random,
            exchange.app_id,
            shares,
            client=exchange.client,
            is_read=exchange.request.method in SAFE_METHODS,
            now=exchange.started,
            avoid_bad_hosts=_avoids_bad_hosts(exchange),
        )

    def untried(self, exchange: Exchange, tried: set[ConnectionPool]) -> list[HostEntry]:
        """Return the usable hosts of the request's target that are not in `tried`.

        Hosts at which the request would have to wait are left out if a working host has room.
        """
        target = self._source.refresh(exchange)
        hosts = () if target is None else self._eligible(exchange, target)
        candidates: list[tuple[HostEntry, HostPool]] = []
        for host in hosts:
            pool = self._pool_for(host)
            if pool not in tried and not pool.is_ejected():
                candidates.append((host, pool))
        # Only a working host counts. A broken one always has room, and would otherwise get every
        # request while the working hosts are busy.
        working_host_has_room = any(
            not (pool.is_busy() or pool.suspect or _is_failing(pool, exchange))
            for _, pool in candidates
        )
        if working_host_has_room:
            return [host for host, pool in candidates if not pool.is_busy()]
        return [host for host, _ in candidates]

    def is_cut_off(self, exchange: Exchange, target: VirtualHost) -> bool:
        """Return whether this process reaches none of the hosts that could serve a request."""
        return all(self._pool_for(host).is_cut_off() for host in self._eligible(exchange, target))

    def _eligible(self, exchange: Exchange, target: VirtualHost) -> tuple[HostEntry, ...]:
        """Return the hosts that may serve the request. A subclass may allow fewer."""
        return target.hosts

    def reroute(self, exchange: Exchange, target: VirtualHost) -> bool:
        """Route a request by other means than the app's owner. Return True if it was routed."""
        return False

    def unreachable(self, exchange: Exchange, pool: ConnectionPool | None) -> None:
        """Record that the server behind a host or a peer accepts no connections."""

    def interrupted(self, exchange: Exchange) -> bool:
        """Handle a failure in the middle of a buffered error response. Return True if rerouted."""
        return False

    def dropped(self, exchange: Exchange, reason: Reason, *, peer_replied: bool) -> bool:
        """Handle a server that got the request but did not respond. Return True if rerouted."""
        return False

    def exhausted(self, exchange: Exchange, reason: Reason, detail: str) -> bool:
        """Return True after rerouting or answering a request that has no host or cluster left."""
        return False


class StickySelector(Selector):
    """Keeps each caller on the same host."""

    def __init__(self, source: TargetSource, pools: Pools) -> None:
        super().__init__(source, pools)
        self.sessions = sticky.StickySessions()

    def first(self, exchange: Exchange, target: VirtualHost) -> ConnectionPool | None:
        """Choose the host of the caller's session, or balance the request if there is none."""
        host = self.sessions.host(target, exchange.request, exchange.client)
        # Unlike hosts, unhealthy URLs stay in the routing table, so a session may still name one.
        if host is None or (target.external and self._pool_for(host).is_ejected()):
            return super().first(exchange, target)
        pool = self._pool_for(host)
        if target.scores_hosts and self._should_leave(exchange, target, pool):
            others = self.untried(exchange, tried={pool})
            working = [each for each in others if not _is_failing(self._pool_for(each), exchange)]
            return self.choose(exchange, working or others) or pool
        return pool

    def _should_leave(self, exchange: Exchange, target: VirtualHost, pool: HostPool) -> bool:
        """Return whether a session's host keeps failing, while a random other host does not."""
        index = int(_random() * len(target.hosts))
        other = self._pool_for(target.hosts[index])
        if other is pool:
            other = self._pool_for(target.hosts[index - 1])
        is_read = exchange.request.method in SAFE_METHODS
        chosen = pick_for_session(
            pool, other, target.app_id, exchange.client, exchange.started, is_read=is_read
        )
        return chosen is not pool

    def choose(self, exchange: Exchange, hosts: list[HostEntry]) -> ConnectionPool | None:
        """Choose which of the remaining hosts takes over the caller's session."""
        target = exchange.target
        assert target is not None
        host = self.sessions.replacement_host(target, exchange.request, exchange.client, hosts)
        return super().choose(exchange, hosts) if host is None else self._pool_for(host)

    def add_headers(self, exchange: Exchange, cluster: str, lines: list[bytes]) -> None:
        """Add the sticky session headers to the response of a host in this `cluster`.

        A cluster that serves a request on the owner's behalf leaves the caller's cookie unchanged,
        because the owner's host may still be healthy.
        """
        target = exchange.target
        forward_token = exchange.forward_token
        plan = exchange.plan
        assert target is not None
        # Find out whether this cluster serves the request in its own right or as a stand-in.
        if forward_token is None:
            # A request has a plan only once other clusters have been considered for it.
            is_owner = plan is None or plan.intended == cluster
        elif forward_token.kind is TokenKind.AFFINITY:
            is_owner = True  # a peer sends a failover token to a stand-in
        else:
            assert exchange.view is not None
            where = place(exchange.view, target.app_id, target.config, is_write=False)
            # A sibling's token does not say why the request is in this cluster.
            is_sibling = forward_token.kind is TokenKind.SIBLING
            is_owner = where.peer is None if is_sibling else where is ANYWHERE
        if exchange.pool is None:
            return  # a buffered error response from a host that the call no longer uses
        request = exchange.request
        host = cast("HostPool", exchange.pool)
        responder = host.host_id, host.key
        # A session ID that the host has just issued must lead back to it, even in a stand-in.
        sticky.tag_session(target, request, responder, lines)
        if not is_owner:
            return
        address = exchange.downstream.client_address
        scheme = address.caller_scheme(request) if forward_token is None else forward_token.scheme
        # With routes, the caller's other requests may go to other upstreams.
        has_routes = (
            exchange.routed is not None
            or target.config.rules is not None
            or (forward_token is not None and forward_token.hosts is not None)  # the sender's route
        )
        lines += self.sessions.response_headers(
            target, request, responder, exchange.status, lines, scheme, routed=has_routes
        )


def _avoids_bad_hosts(exchange: Exchange) -> bool:
    target = exchange.target
    return target is not None and target.scores_hosts


def _is_failing(pool: ConnectionPool, exchange: Exchange) -> bool:
    return _avoids_bad_hosts(exchange) and pool.is_failing(exchange.app_id, exchange.client)
