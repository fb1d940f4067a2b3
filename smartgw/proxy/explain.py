"""Explains how a request would be routed, and why, without sending it (contract 10.4).

The explanation uses the real filter table, rate limits and circuit breakers, but nothing is
charged, counted or logged. A filter runs only if it has no side effects. The result is JSON because
it may be sent to another process.
"""

import math
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any, Final

from smartgw.base.errors import REFUSED_MESSAGE, Reason
from smartgw.proxy import upstreams
from smartgw.proxy.hooks import Recorder
from smartgw.proxy.limits.filter import UNLIMITED
from smartgw.proxy.load_balancer import fails
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.sticky import reason_of
from smartgw.routing import cors
from smartgw.routing.clusters.failover import NextAction, Outcome, Place, RetryPlan, owner_elsewhere
from smartgw.routing.policy import write_sticky
from smartgw.routing.rules.describe import match_text
from smartgw.routing.rules.routed import DeployedCall, Routed
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import SAFE_METHODS, Downstream, Exchange, FilterAction
from smartgw_hosts.http.heads import Bounds, MessageRefused, parse_request
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.protocol.challenge import Proof

MAX_ROUTES: Final = 20

MAX_HOSTS: Final = 50
"""Maximum number of hosts in an explanation."""
_FULL: Final = "all tunnels are at their concurrent request limit"


@dataclass(frozen=True, slots=True)
class Question:
    """A hypothetical request to explain.

    `origin` is empty for non-browser requests, and an OPTIONS request with an origin is a
    preflight. `header` is an optional extra header line. `key` is the optional ID of the caller's
    API key.
    """

    host: str
    method: str
    client: str
    target: str
    origin: str
    header: str = ""
    key: str = ""


class Explanation:
    """Builds the explanation for one `ExplainRequest`.

    Args:
        now: the monotonic time of the hypothetical request.
    """

    def __init__(self, proxy: Proxy, question: Question, now: float) -> None:
        self._proxy = proxy
        self._filters = proxy.filters
        self._question = question
        self._now = now
        self._recorder = Recorder()
        self._found = self._recorder.result

    async def make(self, client: Downstream, bounds: Bounds, seconds: float) -> dict[str, Any]:
        """Return the explanation as JSON values.

        Args:
            client: the connection that the request would arrive on.
            bounds: the limits of a request head.
            seconds: the timeout of the response head.
        """
        try:
            request = parse_request(self._head(), self._proxy.request_names, bounds)
        except MessageRefused as refused:
            self._recorder.refuse("read", REFUSED_MESSAGE[refused.status], refused.reason)
            return self._found
        # Verifying a forward token would count it.
        request.noted = {k: v for k, v in request.noted.items() if k != headers.FORWARD}
        exchange = Exchange(client, request, self._now, seconds)
        if self._passes_filters(exchange):
            self._route(exchange)
        for lookup in self._recorder.deferred:
            await lookup()
        return self._found

    def _passes_filters(self, exchange: Exchange) -> bool:
        """Record each entry of the filter table. Return whether the request would be routed."""
        built_in = {
            "admit": self._admit,
            "authenticate": self._authenticate,
            "choose": self._choose,
            "identify": self._identify,
            "limit": self._limit,
            "match": self._match,
            "preflight": self._preflight,
            "secure": self._secure,
        }
        for entry in self._filters.entries:
            if entry.explain is not None and not entry.explain(self._recorder, exchange):
                return False
            if entry.name in built_in and not built_in[entry.name](exchange):
                return False
        return True

    def _head(self) -> bytes:
        """Build the request head with only the headers that affect routing."""
        asked = self._question
        lines = [f"{asked.method} {asked.target} HTTP/1.1", f"Host: {asked.host}"]
        if asked.origin:
            lines.append(f"Origin: {asked.origin}")
            if asked.method == "OPTIONS":
                lines.append("Access-Control-Request-Method: GET")
        if asked.header:
            lines.append(asked.header)
        return "\r\n".join(lines).encode()

    # ---- the built-in filters: each method returns whether the request continues ----

    def _identify(self, exchange: Exchange) -> bool:
        reason = self._filters.identify(exchange)
        if reason is not None:
            self._refuse_unmatched(exchange, reason)
        return reason is None

    def _match(self, exchange: Exchange) -> bool:
        result = self._filters.match(exchange)
        for rollout_id, _, new in () if exchange.side is None else exchange.side.keys:
            rules = "new" if new else "old"
            self._recorder.step(
                "match", f"this caller gets the {rules} rules in rollout {rollout_id}"
            )
        if result is not None:
            # A request that opens a tunnel is not for an app.
            reason = Reason.RESERVED_PATH if isinstance(result, FilterAction) else result
            self._refuse_unmatched(exchange, reason)
            return False
        assert exchange.vhost is not None
        if exchange.vhost is self._proxy.router.own_vhost:
            self._recorder.step("match", "handled by the gateway's API")
            if self._within_limit(exchange):
                self._found["outcome"] = "api"
            return False
        self._describe_app(exchange.vhost)
        return True

    def _preflight(self, exchange: Exchange) -> bool:
        self._filters.preflight(exchange)
        return True

    def _secure(self, exchange: Exchange) -> bool:
        # The redirect is reported for the URL, although a preflight itself is not redirected.
        preflight, exchange.preflight = exchange.preflight, None
        if self._filters.secure(exchange) is not None:
            self._recorder.step(
                "secure", f"plain HTTP requests are redirected to {exchange.detail}"
            )
        exchange.preflight = preflight
        return True

    def _limit(self, exchange: Exchange) -> bool:
        if exchange.preflight is None:
            return self._within_limit(exchange)
        self._recorder.step(
            "preflight", "answered by the gateway, even if no host is up; not rate limited"
        )
        self._found.update(status=204, outcome="preflight")
        self._within_limit(exchange, enforced=False)
        return False

    def _admit(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        reason = self._filters.bars(
            exchange.vhost, exchange.tenant, self._proxy.counters.requests_in_flight
        )
        if reason is None:
            self._recorder.step("admit", "the gateway is not overloaded")
        else:
            self._recorder.refuse("admit", reason)
        return reason is None

    def _choose(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        reason = self._filters.choose(exchange)
        if reason is not None:
            self._recorder.refuse("route", reason, exchange.detail)
        if reason in (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED):
            self._list_routes(exchange.vhost)
        return reason is None

    def _authenticate(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        refusal = self._filters.callers.foresee(exchange, self._question.key)
        if refusal is not None:
            self._recorder.refuse("callers", refusal.reason, refusal.detail)
        elif exchange.vhost.policy.terms is not None:
            self._recorder.step("callers", f"{exchange.caller} is allowed to call the app")
        return refusal is None

    def _refuse_unmatched(self, exchange: Exchange, reason: Reason) -> None:
        """Record an early refusal. The rate limit takes precedence, as in `Proxy._stop`."""
        if self._within_limit(exchange, enforced=reason not in UNLIMITED):
            inner = self._proxy.router.snapshot.lookup_inside(exchange.hostname)
            internal = reason is Reason.UNKNOWN_HOST and inner is not None
            detail = "the app is internal and is only served on listen.private" if internal else ""
            self._recorder.refuse("match", reason, detail)

    def _within_limit(self, exchange: Exchange, *, enforced: bool = True) -> bool:
        """Record the caller's rate limit. Return False if it refuses the request."""
        limits = self._proxy.limits
        limit, used, seconds = limits.look(exchange.vhost, exchange.client)
        seconds = round(seconds, 3)
        self._found["limit"] = {
            "client": exchange.client,
            "limit": limit,
            "used": used,
            "remaining": max(0, limit - used),
            "reset_seconds": seconds,
        }
        usage = f"{used} of {limit} requests used"
        if used < limit or not enforced:
            self._recorder.step("limit", usage)
            return True
        detail = limits.detail(exchange.vhost, exchange.client, math.ceil(seconds))
        self._recorder.refuse("limit", Reason.RATE_LIMITED, detail)
        self._found["steps"][-1]["result"] = f"{usage}: {detail}"
        return False

    def _describe_app(self, vhost: VirtualHost) -> None:
        policy = vhost.policy
        self._found["app_id"] = vhost.app_id
        self._found["policy"] = {
            "state": policy.state.value,
            "origins": sorted(origin.decode() for origin in policy.origins),
            "cors_passthrough": policy.cors_passthrough,
            "limit": policy.limit,
            "timeouts": {"response_headers": policy.head, "idle": policy.gap},
            "sticky": write_sticky(policy.sticky),
            "plain_http": policy.plain_http,
        }
        if self._question.origin:
            allowed = cors.allows(policy, self._question.origin.encode())
            self._found["cors"] = {"origin": self._question.origin, "allowed": allowed}
        self._recorder.step("match", f"app {vhost.app_id}, {policy.state.value}")

    def _list_routes(self, vhost: VirtualHost) -> None:
        """Report the routes that the app has, in the order in which they are tried."""
        rows = () if vhost.policy.rules is None else vhost.policy.rules.rows
        for row in rows[:MAX_ROUTES]:
            self._recorder.step("has route", f"{row.route.name}: {match_text(row)[:200]}")
        if len(rows) > MAX_ROUTES:
            more = len(rows) - MAX_ROUTES
            self._recorder.step(
                "has route", f"and {more:,} more matches: smartgw rules show {vhost.app_id}"
            )

    # ---- the router ----

    def _route(self, exchange: Exchange) -> None:
        assert exchange.vhost is not None
        asked: VirtualHost | Reason = exchange.vhost
        if exchange.routed is not None:
            self._describe_route(exchange.routed)
            asked = self._upstream(exchange, exchange.routed, exchange.vhost)
        if isinstance(asked, Reason):
            self._recorder.refuse("upstream", asked)
        else:
            self._plan(exchange, asked)

    def _describe_route(self, routed: Routed) -> None:
        """Report the route and its plugins in execution order."""
        found, plugins = routed.found, [plugin.name for plugin in routed.plugins]
        if found is not None:
            route = found.route
            number = route.matches.index(found.match) + 1
            to = [{"name": name, "weight": weight} for name, weight in route.to]
            self._found["route"] = {
                "name": route.name,
                "match": number,
                "to": to,
                "upstream": None,
                "plugins": plugins,
            }
            self._recorder.step("route", f"{route.name}, by match {number} of {len(route.matches)}")
        if plugins:
            self._recorder.step("plugins", ", ".join(plugins))

    def _upstream(
        self, exchange: Exchange, routed: Routed, vhost: VirtualHost
    ) -> VirtualHost | Reason:
        """Report the upstream that gets the request. Return it, or why none does."""
        reason = upstreams.prepare(exchange, routed)
        if reason is not None:
            return reason
        router = self._proxy.router
        asked = upstreams.following(routed, vhost, router.table_of(exchange))
        while routed.left and isinstance(asked, VirtualHost) and not self._has_hosts(asked):
            asked = upstreams.following(routed, vhost, router.table_of(exchange))
        if self._found["route"] is not None:
            self._found["route"]["upstream"] = routed.upstream
            others = [name for name in dict.fromkeys(routed.left) if name != routed.upstream]
            then = (
                f"; falls back to {', then '.join(others)} if it has no healthy host"
                if others
                else ""
            )
            self._recorder.step("upstream", routed.upstream + then)
        return asked

    def _has_hosts(self, asked: VirtualHost) -> bool:
        """Return whether an upstream has local hosts or is owned by another cluster."""
        if asked.hosts or asked.outside:
            return bool(asked.hosts)
        view = self._proxy.router.view
        return bool(view.peers) and owner_elsewhere(view, asked.app_id) is not None

    def _plan(self, exchange: Exchange, vhost: VirtualHost) -> None:
        """List the hosts and clusters that would be tried in turn if each one failed."""
        proxy, now = self._proxy, self._now
        view = proxy.router.view
        read = exchange.request.method in SAFE_METHODS
        attempts: list[dict[str, Any]] = self._found["attempts"]
        local = self._local(vhost)
        alone = not view.peers or vhost.outside
        owned = upstreams.is_owned(exchange)
        owner = owner_elsewhere(view, vhost.app_id) if owned and not alone else None
        if exchange.deployed is not None:
            attempts += self._model_attempts(exchange.deployed)
        elif alone:
            if vhost.hosts:
                attempts.append(local)
        else:
            failover = proxy.router.failover.apart()
            plan = RetryPlan(failover, view, vhost.app_id, read=read, owned=owned)
            if owner is None:
                plan.after_local(exchange.until, made=bool(vhost.hosts))
                if vhost.hosts:
                    attempts.append(local)
            else:
                begun = plan.to_owner(owner, exchange.until, now, local=bool(vhost.hosts))
                if begun is not None:
                    attempts.append(self._at(begun.place, begun.cluster, local))
            first = Outcome.REFUSED if attempts else Outcome.NOTHING
            while plan.attempt is not None and plan.then(first) is NextAction.NEXT:
                plan.end(first, now, spoke=False)
                following = plan.next(now)
                if following is None:
                    break
                attempts.append(self._at(following.place, following.cluster, local))
                first = Outcome.REFUSED
        whose = f"{owner or 'this cluster'} serves the app" if owned else "any cluster may serve it"
        self._recorder.step("plan", whose if view.peers else "single cluster")
        if not attempts:
            self._recorder.refuse("attempt", Reason.NO_UPSTREAM)
            return
        forwarded = attempts[0]["role"] != "local"
        self._found["outcome"] = "forwarded" if forwarded else "served"
        if vhost.policy.sticky is not None:
            self._keep(exchange, vhost, attempts[0]["cluster"] if forwarded else None)

    def _model_attempts(self, first: DeployedCall) -> list[dict[str, Any]]:
        """List the hosts and clusters of each deployment in the order of fallback."""
        router = self._proxy.router
        attempts: list[dict[str, Any]] = []
        for deployed in (first, *first.others):
            vhost = router.snapshot.app(deployed.app_id)
            found = []
            if deployed.local and vhost is not None:
                local = self._local(vhost, deployed.skipped)
                found += [local] if local["hosts"] else []
            if deployed.remote:
                peers = router.failover.apart().order(router.view, deployed.app_id)
                found += [
                    self._at(Place.PEER, one, {}) for one in peers if one not in deployed.skipped
                ]
            attempts += [{**attempt, "deployment": deployed.deployment_id} for attempt in found]
        return attempts

    def _keep(self, exchange: Exchange, vhost: VirtualHost, elsewhere: str | None) -> None:
        """Report the caller's sticky host. `remote_cluster` is set if a peer chooses it."""
        host = None
        if elsewhere is not None:
            why = f"chosen by cluster {elsewhere}"
        else:
            callers = self._proxy.router.callers
            host = callers.host(vhost, exchange.request, exchange.client)
            why = reason_of(vhost, exchange.request, exchange.client, host)
        host_id = None if host is None else host.host_id
        self._found["sticky"] = {"host_id": host_id, "reason": why}
        self._recorder.step("keep", f"{host_id or 'any host'}: {why}")

    def _local(self, vhost: VirtualHost, skipped: frozenset[str] = frozenset()) -> dict[str, Any]:
        tried = [host for host in vhost.hosts if host.host_id not in skipped]
        links = ((host, self._proxy.router.pools.link(host)) for host in tried[:MAX_HOSTS])
        hosts = [
            {
                "host_id": host.host_id,
                "address": host.address if host.url is None else str(host.url),
                "weight": host.weight,
                "outstanding": link.outstanding,
                "suspect": link.suspect,
                "failing": link.is_out() or fails(link, vhost.app_id),
                "error": self._address_refusal(host)
                or link.fault
                or (_FULL if link.tunneled and link.is_out() else ""),
            }
            for host, link in links
        ]
        attempt = self._at(Place.LOCAL, self._proxy.cluster, {"hosts": hosts})
        return {**attempt, "hosts_total": len(tried)}

    def _address_refusal(self, host: HostEntry) -> str:
        """Return why the IP address in an upstream URL is not allowed, or an empty string.

        A pool only knows the errors of its own worker, which may not have tried the URL yet.
        """
        if host.url is None:
            return ""
        try:
            ip = str(ip_address(host.url.host))
        except ValueError:
            return ""
        try:
            self._proxy.router.pools.dialer.allowed(host.url, [ip], host.networks)
        except AddressRefused as refused:
            return f"{Proof.ADDRESS_REFUSED.value}: {refused.reason}"
        return ""

    def _at(self, place: Place, cluster: str, local: dict[str, Any]) -> dict[str, Any]:
        if place is Place.LOCAL:
            return {"role": "local", "cluster": cluster, "circuit_open": False, **local}
        aside = cluster in self._proxy.router.failover.aside()
        return {
            "role": place.name.lower(),
            "cluster": cluster,
            "circuit_open": aside,
            "hosts": [],
            "hosts_total": None,
        }
