"""Explains how a request would be routed, and why, without sending it (contract 10.4).

It asks the real parser, filters, limits and circuit breakers, but charges, counts and logs nothing.
The result is JSON, because another process may ask for it.
"""

import math
from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.errors import ANSWERS, REFUSED_MESSAGE, Reason, counted
from smartgw.features.apps.describe import match_text
from smartgw.features.metering.data.call import MeteredCall
from smartgw.proxy import upstreams
from smartgw.proxy.limits.filter import UNLIMITED
from smartgw.proxy.load_balancer import fails
from smartgw.proxy.sticky import reason_of
from smartgw.routing import cors
from smartgw.routing.clusters.failover import NextAction, Outcome, Place, RetryPlan, owner_elsewhere
from smartgw.routing.policy import write_sticky
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.transport import headers
from smartgw.transport.exchange import SAFE_METHODS, Downstream, Exchange, FilterAction
from smartgw_hosts.http.heads import Bounds, MessageRefused, parse_request
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.protocol.challenge import Proof

if TYPE_CHECKING:
    from smartgw.proxy.proxy import Proxy
    from smartgw.routing.rules.routed import DeployedCall, Routed

MAX_ROUTES: Final = 20

MAX_HOSTS: Final = 50
"""Maximum number of hosts in an explanation."""
_FULL: Final = "its tunnels carry as many requests as they may"


@dataclass(frozen=True, slots=True)
class Question:
    """A hypothetical request.

    `origin` is empty if no page sends it. An OPTIONS request with an origin is a preflight.
    `header` is one more header line, or empty. `key` is the id of the caller's API key, or empty.
    """

    host: str
    method: str
    client: str
    target: str
    origin: str
    header: str = ""
    key: str = ""


class Explanation:
    """Builds the answer to one `Question`.

    `priced`: the request, if it has a cost, whose budgets somebody else has to look at.
    """

    def __init__(
        self,
        proxy: "Proxy",
        client: Downstream,
        bounds: Bounds,
        patience: float,
        question: Question,
        now: float,
    ) -> None:
        """Args:
        client: the connection that the request would arrive on.
        patience: seconds until the response head would be due.
        """
        self._proxy = proxy
        self._client = client
        self._patience = patience
        self._bounds = bounds
        self._question = question
        self._now = now
        self._steps: list[dict[str, str]] = []
        self.priced: tuple[Exchange, MeteredCall] | None = None
        self._found: dict[str, Any] = {
            "outcome": "refused",
            "status": None,
            "reason": None,
            "detail": "",
            "hostname": None,
            "app_id": None,
            "policy": None,
            "route": None,
            "sticky": None,
            "limit": None,
            "cost": None,
            "cors": None,
            "attempts": [],
        }

    def make(self) -> dict[str, Any]:
        """Return the explanation as JSON values. `say_left` adds to them."""
        self._walk()
        self._found["steps"] = self._steps
        return self._found

    def say_left(self, budgets: list[dict[str, Any]] | None) -> None:
        """Add what is left of the budgets of a `priced` request, None if nobody knows that."""
        found = self._found
        if found["outcome"] == "forwarded":
            self._say("budget", "the cluster that serves it charges it")
            return
        found["cost"]["budgets"], units = budgets, found["cost"]["units"] or 1
        reason = Reason.COUNTERS_UNAVAILABLE if budgets is None else None
        for budget in budgets or ():
            name, left, limit = budget["name"], budget["remaining"], budget["limit"]
            self._say("budget", f"{name}: {left:,} of {limit:,} are left")
            if left < units:
                reason = Reason.OVER_BUDGET if limit < units else reason or Reason.RATE_LIMITED
        if reason is not None and found["outcome"] == "served":
            found["attempts"] = []
            self._refuse("budget", reason)

    def _walk(self) -> None:
        proxy = self._proxy
        try:
            request = parse_request(self._head(), proxy.request_names, self._bounds)
        except MessageRefused as refused:
            self._refuse("read", REFUSED_MESSAGE[refused.status], refused.reason)
            return
        # To judge a forward is to count it.
        request.noted = {k: v for k, v in request.noted.items() if k != headers.FORWARD}
        exchange = Exchange(self._client, request, self._now, self._patience)
        filters = proxy.filters
        reason = filters.identify(exchange)
        if exchange.hostname:
            self._found["hostname"] = exchange.hostname.decode()
            self._say("identify", f"the hostname is {self._found['hostname']}")
        if reason is None:
            matched = filters.match(exchange)
            # What opens a tunnel asks for no app.
            reason = Reason.RESERVED_PATH if isinstance(matched, FilterAction) else matched
        for rollout_id, _, new in () if exchange.side is None else exchange.side.keys:
            rules = "new" if new else "old"
            self._say("match", f"this caller has the {rules} rules of the rollout {rollout_id}")
        self._limit(exchange)
        vhost = exchange.vhost
        if reason is not None:
            if not self._is_full(exchange, reason):
                inner = proxy.router.snapshot.lookup_inside(exchange.hostname)
                internal = reason is Reason.UNKNOWN_HOST and inner is not None
                told = "its app is internal, and served at listen.trusted only" if internal else ""
                self._refuse("match", reason, told)
            return
        assert vhost is not None
        if vhost is proxy.router.own_vhost:
            self._say("match", "it is the gateway's own")
            if not self._is_full(exchange, None):
                self._found["outcome"] = "api"
            return
        self._match(vhost)
        if filters.https is not None and filters.secure(exchange) is not None:
            self._say("secure", f"by plain HTTP the answer is a redirect to {exchange.detail}")
        filters.preflight(exchange)
        if exchange.preflight is not None:
            self._say("preflight", "answered here, host up or not; free")
            self._found |= {"status": 204, "outcome": "preflight"}
            self._say("limit", self._used())
            return
        if self._is_full(exchange, None):
            return
        reason = filters.bars(vhost, exchange.tenant, proxy.counters.in_flight)
        if reason is not None:
            self._refuse("admit", reason)
            return
        self._say("admit", "the gateway is not overloaded")
        reason = filters.choose(exchange)
        if reason is not None:
            self._refuse("route", reason, exchange.detail)
            if reason in (Reason.NO_ROUTE, Reason.NO_METHOD):
                self._list_routes(vhost)
            return
        refusal = filters.callers.foresee(exchange, self._question.key)
        if refusal is not None:
            self._refuse("callers", refusal.reason, refusal.detail)
            return
        if vhost.policy.terms is not None:
            self._say("callers", f"{exchange.caller} may call it")
        if not self._price(exchange) or not self._model(exchange, vhost):
            return
        asked: VirtualHost | Reason = vhost
        if exchange.routed is not None:
            self._route(exchange.routed)
            asked = self._upstream(exchange, exchange.routed, vhost)
        if isinstance(asked, Reason):
            self._refuse("upstream", asked)
        else:
            self._plan(exchange, asked)

    def _head(self) -> bytes:
        """Return the request head, with only the fields that affect the decision."""
        asked = self._question
        lines = [f"{asked.method} {asked.target} HTTP/1.1", f"Host: {asked.host}"]
        if asked.origin:
            lines.append(f"Origin: {asked.origin}")
            if asked.method == "OPTIONS":
                lines.append("Access-Control-Request-Method: GET")
        if asked.header:
            lines.append(asked.header)
        return "\r\n".join(lines).encode()

    # ---- steps ----

    def _match(self, vhost: VirtualHost) -> None:
        policy = vhost.policy
        self._found["app_id"] = vhost.app_id
        self._found["policy"] = {
            "state": policy.state.value,
            "origins": sorted(origin.decode() for origin in policy.origins),
            "own_cors": policy.own_cors,
            "limit": policy.limit,
            "deadlines": {"head": policy.head, "gap": policy.gap},
            "sticky": write_sticky(policy.sticky),
            "plain_http": policy.plain_http,
        }
        if self._question.origin:
            allowed = cors.allows(policy, self._question.origin.encode())
            self._found["cors"] = {"origin": self._question.origin, "allowed": allowed}
        self._say("match", f"app {vhost.app_id}, {policy.state.value}")

    def _price(self, exchange: Exchange) -> bool:
        """Report what the request costs. Return False if the app has no such operation."""
        call = self._proxy.filters.calls.foresee(exchange)
        if isinstance(call, Reason):
            self._refuse("price", call, exchange.detail)
            return False
        if call is not None:
            units = None if call.format is not None else call.units
            self._found["cost"] = {"units": units, "budgets": None}
            told = "what it uses, by tokens" if units is None else counted(units, "unit")
            self._say("price", f"it costs {told}")
            self.priced = exchange, call
        return True

    def _model(self, exchange: Exchange, vhost: VirtualHost) -> bool:
        """Report who would serve the first model of a catalogue, or its default. Return False if
        nobody does.
        """
        catalogue = None if vhost.policy.terms is None else vhost.policy.terms.catalogue
        if catalogue is None:
            return True
        model = catalogue.default or next(iter(catalogue.models), "")
        reason = self._proxy.filters.catalogues.choose(exchange, catalogue, model)
        if reason is not None:
            self._refuse("model", reason)
            return False
        assert exchange.routed is not None
        deployed = exchange.routed.deployed
        assert deployed is not None
        order = dict.fromkeys(one.deployment_id for one in (deployed, *deployed.others))
        self._say("model", f"{model}, for example: {', then '.join(order)}")
        return True

    def _list_routes(self, vhost: VirtualHost) -> None:
        """Report the routes that the app has, in the order in which they are tried."""
        rows = () if vhost.policy.rules is None else vhost.policy.rules.rows
        for row in rows[:MAX_ROUTES]:
            self._say("has route", f"{row.route.name}: {match_text(row)[:200]}")
        if len(rows) > MAX_ROUTES:
            more = len(rows) - MAX_ROUTES
            self._say("has route", f"and {more:,} more matches: smartgw rules {vhost.app_id}")

    def _route(self, routed: "Routed") -> None:
        """Report the route, and the plugins in the order in which the request meets them."""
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
            self._say("route", f"{route.name}, by match {number} of {len(route.matches)}")
        if plugins:
            self._say("plugins", ", ".join(plugins))

    def _upstream(
        self, exchange: Exchange, routed: "Routed", vhost: VirtualHost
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
            then = f"; without a healthy host {', then '.join(others)}" if others else ""
            self._say("upstream", routed.upstream + then)
        return asked

    def _has_hosts(self, asked: VirtualHost) -> bool:
        """Return whether an upstream has hosts here, or another cluster knows them."""
        if asked.hosts or asked.outside:
            return bool(asked.hosts)
        view = self._proxy.router.view
        return bool(view.peers) and owner_elsewhere(view, asked.app_id) is not None

    def _limit(self, exchange: Exchange) -> None:
        limit, used, seconds = self._proxy.limits.look(exchange.vhost, exchange.client)
        self._found["limit"] = {
            "client": exchange.client,
            "limit": limit,
            "used": used,
            "remaining": max(0, limit - used),
            "reset_seconds": round(seconds, 3),
        }

    def _used(self) -> str:
        return f"{self._found['limit']['used']} of {self._found['limit']['limit']} are used"

    def _is_full(self, exchange: Exchange, reason: Reason | None) -> bool:
        """Return whether the rate limit refuses the request, and then report that.

        The limit takes precedence over `reason`, except for malformed requests.
        """
        limit = self._found["limit"]
        if reason in UNLIMITED or limit["remaining"] > 0:
            self._say("limit", self._used())
            return False
        limits, wait = self._proxy.limits, math.ceil(limit["reset_seconds"])
        detail = limits.detail(exchange.vhost, exchange.client, wait)
        self._refuse("limit", Reason.RATE_LIMITED, detail)
        self._steps[-1]["result"] = f"{self._used()}: {detail}"
        return True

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
        if exchange.routed is not None and exchange.routed.deployed is not None:
            attempts += self._model_attempts(exchange.routed.deployed)
        elif alone:
            if vhost.hosts:
                attempts.append(local)
        else:
            total = self._patience
            failover = proxy.router.failover.apart()
            course = RetryPlan(failover, view, vhost.app_id, read=read, owned=owned)
            if owner is None:
                course.after_local(now + total, made=bool(vhost.hosts))
                if vhost.hosts:
                    attempts.append(local)
            else:
                begun = course.to_owner(owner, now + total, now, local=bool(vhost.hosts))
                if begun is not None:
                    attempts.append(self._at(begun.place, begun.cluster, local))
            first = Outcome.REFUSED if attempts else Outcome.NOTHING
            while course.attempt is not None and course.then(first) is NextAction.NEXT:
                course.end(first, now, spoke=False)
                following = course.next(now)
                if following is None:
                    break
                attempts.append(self._at(following.place, following.cluster, local))
                first = Outcome.REFUSED
        whose = f"{owner or 'this cluster'} serves the app" if owned else "any cluster may serve it"
        self._say("plan", whose if view.peers else "there is one cluster")
        if not attempts:
            self._refuse("attempt", Reason.NO_UPSTREAM)
            return
        forwarded = attempts[0]["place"] != "local"
        self._found["outcome"] = "forwarded" if forwarded else "served"
        if vhost.policy.sticky is not None:
            self._keep(exchange, vhost, attempts[0]["cluster"] if forwarded else None)

    def _model_attempts(self, first: "DeployedCall") -> list[dict[str, Any]]:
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
        """Report the caller's sticky host.

        `elsewhere`: the cluster that chose it, if not this one.
        """
        host = None
        if elsewhere is not None:
            why = f"{elsewhere} decides it"
        else:
            callers = self._proxy.router.callers
            host = callers.host(vhost, exchange.request, exchange.client)
            why = reason_of(vhost, exchange.request, exchange.client, host)
        host_id = None if host is None else host.host_id
        self._found["sticky"] = {"host_id": host_id, "why": why}
        self._say("keep", f"{host_id or 'any host'}: {why}")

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
                "fault": self._address_refusal(host)
                or link.fault
                or (_FULL if link.tunnelled and link.is_out() else ""),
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
            self._proxy.router.pools.dialler.allowed(host.url, [ip], host.networks)
        except AddressRefused as refused:
            return f"{Proof.ADDRESS_REFUSED.value}: {refused.reason}"
        return ""

    def _at(self, place: Place, cluster: str, local: dict[str, Any]) -> dict[str, Any]:
        if place is Place.LOCAL:
            return {"place": "local", "cluster": cluster, "set_aside": False, **local}
        aside = cluster in self._proxy.router.failover.aside()
        return {
            "place": place.name.lower(),
            "cluster": cluster,
            "set_aside": aside,
            "hosts": [],
            "hosts_total": None,
        }

    # ---- ends ----

    def _refuse(self, step: str, reason: Reason, detail: str = "") -> None:
        answer = ANSWERS[reason]
        self._say(step, detail or answer.text)
        self._found |= {
            "outcome": "refused",
            "status": answer.status,
            "reason": reason.value,
            "detail": detail or answer.text,
        }

    def _say(self, step: str, result: str) -> None:
        self._steps.append({"step": step, "result": result})
