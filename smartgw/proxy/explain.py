"""Explains how a request would be routed, and why, without sending it.

The explanation uses the real filter table, rate limits and circuit breakers, but nothing is
charged, counted or logged. A filter runs only if it has no side effects. Secrets are never
verified, so that `explain` cannot be used to guess them. The result is JSON because it may be sent
to another process.
"""

import math
from dataclasses import dataclass, fields
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from typing import Any, Final, cast

from smartgw.base.errors import ERROR_SPECS, PARSE_ERROR_REASONS, Reason
from smartgw.proxy import upstreams
from smartgw.proxy.hooks import ExplanationRecorder
from smartgw.proxy.limits.filter import RATE_LIMIT_EXEMPT_REASONS
from smartgw.proxy.plugins.body import body_limit_detail
from smartgw.proxy.plugins.consumers import RequireCallerPlugin
from smartgw.proxy.plugins.destination import DestinationGuard
from smartgw.proxy.plugins.plugin import Plugin
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.sticky import explain_affinity
from smartgw.proxy.targets import new_plan
from smartgw.proxy.waiting import wakes_app
from smartgw.proxy.write_fence import is_owned_write
from smartgw.routing import cors
from smartgw.routing.app_config import write_sticky
from smartgw.routing.clusters.failover import AttemptOutcome, AttemptTarget, NextAction
from smartgw.routing.clusters.placement import ANYWHERE, BEHIND_DETAIL, Place
from smartgw.routing.rules.describe import match_text, target_text
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.routed import DeployedCall, Routed
from smartgw.routing.snapshot import HostEntry, VirtualHost, reaches_tenant
from smartgw.transport import headers
from smartgw.transport.exchange import SAFE_METHODS, Downstream, Exchange
from smartgw.transport.exchange_handler import FilterAction
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import CHUNKED, HeadLimits, MessageRefused, parse_request
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.shell import shell

MAX_ROUTES: Final = 20

MAX_HOSTS: Final = 50
"""Maximum number of hosts in an explanation."""
_JSON_SCALARS: Final = (int, float, str, type(None))
_ONLY_DEDICATED: Final = "every healthy host of the app is dedicated to a model deployment or path"
_TUNNELS_FULL: Final = "all tunnels are at their concurrent request limit"


@dataclass(frozen=True, slots=True)
class ExplainRequest:
    """A hypothetical request to explain.

    `origin` is empty for non-browser requests, and an OPTIONS request with an origin is a
    preflight. `header` is an optional extra header line. `key` is the optional ID of the caller's
    API key. `listener` is the named listener that it arrives on, or empty for the shared ones.
    `for_tenant` omits the platform's plugins, and the addresses and load of hosts. `scheme` is the
    one that the client uses, even if a trusted proxy terminates TLS.
    """

    host: str
    method: str
    client: str
    target: str
    origin: str
    header: str = ""
    key: str = ""
    listener: str = ""
    for_tenant: bool = False
    scheme: str = "https"


def explain_body_limit(
    recorder: ExplanationRecorder, exchange: Exchange, max_bytes: int | None
) -> bool:
    """Record the effect of a body limit. Return False if it refuses the request."""
    request = exchange.request
    if max_bytes is None:
        return True
    if request.length > max_bytes:
        recorder.refuse("body", Reason.BODY_TOO_LARGE, body_limit_detail(max_bytes))
        return False
    is_unspecified = request.length <= 0 and request.method not in SAFE_METHODS
    if is_unspecified or request.length == CHUNKED:
        recorder.depend("body", f"the size of the body ({body_limit_detail(max_bytes)})")
    return True


class Explanation:
    """Builds the explanation for one `ExplainRequest`.

    Args:
        now: the monotonic time of the hypothetical request.
    """

    def __init__(self, proxy: Proxy, query: ExplainRequest, now: float) -> None:
        self._proxy = proxy
        self._filters = proxy.filters
        self._query = query
        self._now = now
        self._recorder = ExplanationRecorder()
        self._result = self._recorder.result
        self._has_unverified_token = False
        self._usage: tuple[int, int, float] | None = None

    async def build(self, client: Downstream, bounds: HeadLimits, timeout: float) -> dict[str, Any]:
        """Return the explanation as JSON values.

        Args:
            client: the connection that the request would arrive on.
            bounds: the limits of a request head.
            timeout: the timeout of the response head.
        """
        try:
            request = parse_request(self._request_head(), self._proxy.request_names, bounds)
        except MessageRefused as error:
            self._recorder.refuse("read", PARSE_ERROR_REASONS[error.status], error.reason)
            return self._result
        # Drop the forward token, because verifying it would update the counters.
        request.captured = {k: v for k, v in request.captured.items() if k != headers.FORWARD}
        client.client_address.listener = self._query.listener.encode()
        exchange = Exchange(client, request, self._now, timeout)
        if await self._passes_filters(exchange):
            self._route(exchange)
        for lookup in self._recorder.deferred:
            await lookup()
        if self._result["depends_on"] and self._result["outcome"] != "refused":
            self._result.update(outcome="depends", status=None)
        return self._result

    async def _passes_filters(self, exchange: Exchange) -> bool:
        """Record each entry of the filter table. Return whether the request would be routed."""
        built_in = {
            "admit": self._admit,
            "authenticate": self._authenticate,
            "choose": self._choose,
            "direct": self._direct,
            "identify": self._identify,
            "limit": self._limit,
            "match": self._match,
            "plug": self._plug,
            "preflight": self._preflight,
            "secure": self._secure,
        }
        for entry in self._filters.entries:
            if entry.name == "limit":
                self._usage = await self._proxy.limits.peek_cluster(exchange.vhost, exchange.client)
            if entry.explain is None and entry.name not in built_in:
                self._recorder.depend(entry.name, f"the {entry.name} filter")
            if entry.explain is not None and not entry.explain(self._recorder, exchange):
                return False
            if entry.name in built_in and not built_in[entry.name](exchange):
                return False
        return True

    def _request_head(self) -> bytes:
        """Build the request head with only the headers that affect routing."""
        query = self._query
        lines = [f"{query.method} {query.target} HTTP/1.1", f"Host: {query.host}"]
        if query.origin:
            lines.append(f"Origin: {query.origin}")
            if query.method == "OPTIONS":
                lines.append("Access-Control-Request-Method: GET")
        if query.header:
            lines.append(query.header)
        return "\r\n".join(lines).encode()

    # ---- the built-in filters: each method returns whether the request continues ----

    def _identify(self, exchange: Exchange) -> bool:
        reason = self._filters.identify(exchange)
        if reason is not None:
            self._refuse_unmatched(exchange, reason)
        return reason is None

    def _direct(self, exchange: Exchange) -> bool:
        result = self._filters.check_tls_request(exchange)
        if isinstance(result, Reason):
            self._refuse_unmatched(exchange, result)
        elif result is not None:
            self._recorder.step("match", "the gateway answers this ACME challenge")
            self._result.update(status=200, outcome="api")
        return result is None

    def _match(self, exchange: Exchange) -> bool:
        result = self._filters.match(exchange)
        for rollout_id, _, new in () if exchange.variant is None else exchange.variant.keys:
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
        if exchange.vhost is self._proxy.targets.own_vhost:
            self._recorder.step("match", "handled by the gateway's API")
            is_redirected = self._filters.https is not None and not self._secure(exchange)
            if not is_redirected and self._within_limit(exchange):
                self._result["outcome"] = "api"
            return False
        self._describe_app(exchange.vhost)
        return True

    def _preflight(self, exchange: Exchange) -> bool:
        reason = self._filters.preflight(exchange)
        if isinstance(reason, FilterAction):
            self._recorder.depend("origin", "whether the browser sends SameSite cookies")
            exchange.routed = None
            return True
        if reason is not None and self._within_limit(exchange):
            self._recorder.refuse("origin", reason, exchange.detail)
        return reason is None

    def _secure(self, exchange: Exchange) -> bool:
        reason = self._filters.redirect_to_https(exchange)
        # The rate limit takes precedence, as in `Proxy._stop`.
        if reason is not None and self._within_limit(exchange):
            detail = f"plain HTTP requests are redirected to {exchange.detail}"
            self._recorder.refuse("secure", reason, detail)
        return reason is None

    def _limit(self, exchange: Exchange) -> bool:
        if exchange.preflight is None:
            return self._within_limit(exchange)
        self._recorder.step(
            "preflight", "answered by the gateway, even if no host is up; not rate limited"
        )
        self._result.update(status=204, outcome="preflight")
        self._within_limit(exchange, enforced=False)
        return False

    def _admit(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        reason = self._filters.admission_refusal(
            exchange.vhost, exchange.tenant, self._proxy.counters.requests_in_flight
        )
        if reason is None:
            self._recorder.step("admit", "the gateway is not overloaded")
        else:
            self._recorder.refuse("admit", reason)
        return reason is None

    def _choose(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        client = exchange.downstream.client_address
        if client.scheme == b"https" and self._filters.https is not None:
            # An ordinary client sends the hostname as its server name, which the gateway sees only
            # if it terminates TLS itself.
            client.server_name = exchange.hostname
        reason = self._filters.match_route(exchange)
        if reason is not None:
            self._recorder.refuse("route", reason, exchange.detail)
        if reason in (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED):
            self._list_routes(exchange.vhost)
        if reason is None and exchange.routed is not None:
            self._describe_route(exchange.routed)
        return reason is None

    def _authenticate(self, exchange: Exchange) -> bool:
        assert exchange.vhost is not None
        predict = partial(self._filters.callers.predict, key_id=self._query.key)
        if exchange.routed is not None and exchange.routed.is_indirect:
            result = self._filters.destinations.identify(exchange, predict)
        else:
            result = predict(exchange)
        if isinstance(result, FilterAction):
            self._recorder.depend("callers", "whether the key or token is accepted")
            self._has_unverified_token = exchange.consumer is None
        elif result is not None:
            detail = result.detail
            asked_by = None if exchange.routed is None else exchange.routed.identified_for
            if asked_by is not None and asked_by[0] != exchange.vhost.app_id:
                detail = _at_destination(asked_by[0], result.reason, detail)
            self._recorder.refuse("callers", result.reason, detail)
            return False
        elif exchange.vhost.config.access is not None:
            self._recorder.step("callers", f"{exchange.caller} is allowed to call the app")
        if reaches_tenant(exchange.vhost):
            self._filters.callers.strip_credentials(exchange)
        return True

    def _plug(self, exchange: Exchange) -> bool:
        routed = exchange.routed
        if routed is None:
            return True
        if not self._passes_plugins(exchange, routed):
            return False
        if routed.is_indirect and not self._passes_destination(exchange, routed):
            return False
        return explain_body_limit(self._recorder, exchange, routed.max_body_bytes)

    def _passes_destination(self, exchange: Exchange, routed: Routed) -> bool:
        """Record the guards of the app or the page that the request leads to."""
        guards = self._filters.destinations
        if self._has_unverified_token:
            self._recorder.depend("guard", "whether the destination accepts the token")
            return True
        if exchange.request.method == b"POST" and guards.has_guard_for_other_methods(exchange):
            self._recorder.depend(
                "guard", "whether a _method field in the body names a guarded method"
            )
        refusal = guards.add_guards(exchange, routed)
        if refusal is not None:
            detail = refusal.detail or ERROR_SPECS[refusal.reason].text
            self._recorder.refuse("guard", refusal.reason, f"at the destination: {detail}")
        return refusal is None and self._passes_plugins(exchange, routed)

    def _passes_plugins(self, exchange: Exchange, routed: Routed) -> bool:
        while (result := self._filters.plugins.request(exchange, routed, dry_run=True)) is not None:
            plugin = cast("Plugin", routed.plugins[routed.next_plugin])
            is_hidden = self._is_hidden(plugin)
            name = "a platform rule" if is_hidden else f"the {plugin.name} plugin"
            if isinstance(plugin, DestinationGuard):
                name += f" of the destination in app {plugin.app_id}"
            if result is FilterAction.WAIT:
                condition = name if is_hidden else f"{plugin.depends_on} ({plugin.name})"
                self._recorder.depend("guard", condition)
            elif self._has_unverified_token and isinstance(plugin, RequireCallerPlugin):
                self._recorder.depend("guard", f"whether {name} allows the token's subject")
            elif isinstance(result, Reason):
                if ERROR_SPECS[result].status == HTTPStatus.UNAUTHORIZED:
                    detail = f"{name} requires valid credentials"
                else:
                    detail = f"{name} refuses this request from {exchange.client}"
                self._recorder.refuse(
                    "guard", result, f"{detail}: {exchange.detail}" if exchange.detail else detail
                )
                return False
            else:
                assert routed.answer is not None
                self._recorder.step("response", f"{name} responds with {routed.answer.status}")
                self._result.update(status=routed.answer.status, outcome="answered")
                return False
            routed.next_plugin += 1
        return True

    def _is_hidden(self, plugin: PluginEntry) -> bool:
        return self._query.for_tenant and cast("Plugin", plugin).is_platform

    def _refuse_unmatched(self, exchange: Exchange, reason: Reason) -> None:
        """Record an early refusal. The rate limit takes precedence, as in `Proxy._stop`."""
        if self._within_limit(exchange, enforced=reason not in RATE_LIMIT_EXEMPT_REASONS):
            private_vhost = self._proxy.targets.snapshot.lookup_internal(exchange.hostname)
            detail = ""
            if reason is Reason.UNKNOWN_HOST and self._query.listener:
                detail = f"no app has this hostname on listener {self._query.listener}"
            elif reason is Reason.UNKNOWN_HOST and private_vhost is not None:
                detail = "the app is internal and is only served on listen.private"
            self._recorder.refuse("match", reason, detail)

    def _within_limit(self, exchange: Exchange, *, enforced: bool = True) -> bool:
        """Record the caller's rate limit. Return False if it refuses the request."""
        limits = self._proxy.limits
        limit, used, seconds = self._usage or limits.peek(exchange.vhost, exchange.client)
        if not limit:
            self._recorder.step("limit", "no rate limit")
            return True
        seconds = round(seconds, 3)
        self._result["limit"] = {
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
        self._result["steps"][-1]["result"] = f"{usage}: {detail}"
        return False

    def _describe_app(self, vhost: VirtualHost) -> None:
        config = vhost.config
        self._result["app_id"] = vhost.app_id
        values = {field.name: getattr(config, field.name) for field in fields(config)}
        # The API chooses which of these it reports.
        self._result["policy"] = {
            **{name: each for name, each in values.items() if isinstance(each, _JSON_SCALARS)},
            "state": config.state.value,
            "origins": sorted(origin.decode() for origin in config.origins),
            "timeouts": {"response_headers": config.response_timeout, "idle": config.idle_timeout},
            "sticky": write_sticky(config.sticky),
        }
        if self._query.origin:
            allowed = cors.allows(config, self._query.origin.encode())
            self._result["cors"] = {"origin": self._query.origin, "allowed": allowed}
        self._recorder.step("match", f"app {vhost.app_id}, {config.state.value}")

    def _list_routes(self, vhost: VirtualHost) -> None:
        """Report the routes that the app has, in the order in which they are tried."""
        rows = () if vhost.config.rules is None else vhost.config.rules.rows
        for row in rows[:MAX_ROUTES]:
            self._recorder.step("has route", f"{row.route.name}: {match_text(row)[:200]}")
        if len(rows) > MAX_ROUTES:
            more = len(rows) - MAX_ROUTES
            self._recorder.step(
                "has route",
                f"and {more:,} more matches: {shell(t'smartgw apps rules show {vhost.app_id}')}",
            )

    # ---- the router ----

    def _route(self, exchange: Exchange) -> None:
        assert exchange.vhost is not None
        exchange.view = self._proxy.targets.view
        target: VirtualHost | Reason = exchange.vhost
        if exchange.routed is not None:
            target = self._upstream(exchange, exchange.routed, exchange.vhost)
            if exchange.routed.answer is not None and not isinstance(target, Reason):
                self._result.update(status=exchange.routed.answer.status, outcome="answered")
                return
        if isinstance(target, Reason):
            self._recorder.refuse("upstream", target)
            return
        target = self._proxy.targets.for_call(exchange, target)
        where = self._place(exchange, target)
        if where.refusal is not None:
            is_moving = where.refusal is Reason.APP_MOVING
            self._recorder.refuse("move" if is_moving else "plan", where.refusal, where.detail)
            return
        if (moving_to := target.config.moving_to) is not None:
            paused = f"writes are paused while {target.app_id} moves to {moving_to}"
            self._recorder.step("move", f"{paused}, but this request is not affected")
        self._plan(exchange, target, where)

    def _place(self, exchange: Exchange, target: VirtualHost) -> Place:
        """Return the proxy's own answer, unless its write fence would hold the request first."""
        targets = self._proxy.targets
        exchange.target = target
        where = targets.place_of(exchange, target)
        doubt = targets.fence.doubt(exchange) if is_owned_write(exchange) else None
        if doubt is None or doubt is where.refusal:
            return where
        return Place(None, doubt, f"writes wait, because {BEHIND_DETAIL}")

    def _describe_route(self, routed: Routed) -> None:
        """Report the route and its plugins in execution order."""
        configured = [plugin for plugin in routed.plugins if plugin.text]
        plugins = [plugin.name for plugin in configured if not self._is_hidden(plugin)]
        route_match = routed.found
        if route_match is not None:
            route = route_match.route
            number = route.matches.index(route_match.match) + 1
            upstream_weights = [{"name": name, "weight": weight} for name, weight in route.to]
            self._result["route"] = {
                "name": route.name,
                "match": number,
                "to": upstream_weights,
                "upstream": None,
                "plugins": plugins,
            }
            which = f", by its condition {number}" if len(route.matches) > 1 else ""
            self._recorder.step("route", f"{route.name}{which}")
            for name, value in route_match.variables.items():
                self._recorder.step("variable", f"{{{name}}} is {value.decode(errors='replace')!r}")
            if route.splits_requests and len(route.to) > 1:
                self._recorder.step("split", f"{target_text(route)}; one random choice follows")
        if plugins:
            self._recorder.step("plugins", ", ".join(plugins))

    def _upstream(
        self, exchange: Exchange, routed: Routed, vhost: VirtualHost
    ) -> VirtualHost | Reason:
        """Report the upstream that gets the request. Return it, or why none does."""
        reason = upstreams.prepare(exchange, routed)
        if reason is not None:
            return reason
        if routed.answer is not None:
            self._result["route"]["upstream"] = routed.upstream
            self._recorder.step("upstream", f"{routed.upstream}, which the gateway answers itself")
            return vhost
        table = self._proxy.targets.table_of(exchange)
        guards = self._filters.destinations
        # What is unknown about the destination's guards has been recorded as a condition.
        is_unknown = self._has_unverified_token or any(
            isinstance(plugin, DestinationGuard) for plugin in routed.plugins
        )
        refusal = (lambda *_: None) if is_unknown else guards.refusal
        target = upstreams.next_upstream(exchange, routed, table, refusal)
        while routed.fallbacks and not isinstance(target, Reason) and self._skips(exchange, target):
            target = upstreams.next_upstream(exchange, routed, table, refusal)
        if self._result["route"] is not None:
            self._result["route"]["upstream"] = routed.upstream
            others = [name for name in dict.fromkeys(routed.fallbacks) if name != routed.upstream]
            fallback_note = (
                f"; falls back to {', then '.join(others)} if it has no healthy host"
                if others
                else ""
            )
            self._recorder.step("upstream", routed.upstream + fallback_note)
        return target

    def _skips(self, exchange: Exchange, target: VirtualHost) -> bool:
        """Return whether a request would look for an upstream's hosts here, and find none."""
        where = self._place(exchange, target)
        return not (where.peer or where.refusal or self._attempts_here(target))

    def _plan(self, exchange: Exchange, vhost: VirtualHost, where: Place) -> None:
        """List the hosts and clusters that would be tried in turn if each one failed."""
        view, owner = self._proxy.targets.view, where.peer
        attempts: list[dict[str, Any]] = self._result["attempts"]
        here = self._attempts_here(vhost)
        if exchange.deployed is not None:
            attempts += self._model_attempts(exchange.deployed)
        elif not view.peers or vhost.external:
            attempts += here
        else:
            plan = new_plan(exchange, vhost, view, self._proxy.chooser.failover.isolated_copy())
            if owner is None:
                plan.after_local(exchange.response_deadline, attempted=bool(here))
            else:
                plan.to_owner(owner, exchange.response_deadline, self._now, local=bool(here))
            while (attempt := plan.attempt) is not None:
                is_local = attempt.target is AttemptTarget.LOCAL
                attempts += here if is_local else [self._attempt(attempt.target, attempt.cluster)]
                plan.end(AttemptOutcome.REFUSED, self._now, responded=False)
                may_go_on = plan.next_action(AttemptOutcome.REFUSED) is NextAction.NEXT
                if not may_go_on or plan.next(self._now) is None:
                    break
        owned = f"{owner or 'this cluster'} serves the app"
        ownership = "any cluster may serve it" if where is ANYWHERE else owned
        self._recorder.step("plan", ownership if view.peers else "single cluster")
        if not here and owner is None and self._expects_host(exchange, vhost):
            self._result["waits_for_host"] = True
            if wakes_app(exchange):
                self._result["wakes_app"] = True
                self._recorder.step("wake", f"{vhost.app_id} has no host, and is asked to start")
                if not attempts:
                    self._result["outcome"] = "wakes"
                    return
        if not attempts:
            detail = _ONLY_DEDICATED if vhost.dedicated else ""
            self._recorder.refuse("attempt", Reason.NO_UPSTREAM, detail)
            return
        forwarded = attempts[0]["role"] != "local"
        self._result["outcome"] = "forwarded" if forwarded else "served"
        if vhost.config.sticky is not None:
            self._describe_sticky_host(
                exchange, vhost, attempts[0]["cluster"] if forwarded else None
            )

    def _expects_host(self, exchange: Exchange, vhost: VirtualHost) -> bool:
        """Return whether a request that nothing else serves would wait, as in `RestartWaiter`."""
        deployed = exchange.deployed
        if vhost.external or (deployed is not None and not deployed.local):
            return False
        if wakes_app(exchange):
            return True
        deployment_id = "" if deployed is None else deployed.deployment_id
        restarts = self._proxy.targets.waiter.restarts
        is_restarting = restarts.would_expect_host(vhost, deployment_id, self._now)
        return is_restarting or restarts.has_busy_host(
            vhost, deployment_id, self._now, exchange.timeout
        )

    def _model_attempts(self, first: DeployedCall) -> list[dict[str, Any]]:
        """List the hosts and clusters of each deployment in the order of fallback."""
        targets = self._proxy.targets
        attempts: list[dict[str, Any]] = []
        for deployed in (first, *first.others):
            vhost = targets.snapshot.app(deployed.app_id)
            candidates = []
            if deployed.local and vhost is not None:
                if deployed.provider is None:
                    target = vhost.for_deployment(deployed.deployment_id)
                else:
                    target = vhost.for_upstream(deployed.provider)
                candidates += self._attempts_here(target, deployed.deployment_id, deployed.skipped)
            if deployed.remote:
                peers = targets.chooser.failover.isolated_copy().order(
                    targets.view, deployed.app_id
                )
                candidates += [
                    self._attempt(AttemptTarget.PEER, cluster)
                    for cluster in peers
                    if cluster not in deployed.skipped
                ]
            attempts += [
                {**attempt, "deployment": deployed.deployment_id} for attempt in candidates
            ]
        return attempts

    def _describe_sticky_host(
        self, exchange: Exchange, vhost: VirtualHost, remote_cluster: str | None
    ) -> None:
        """Report the caller's sticky host. `remote_cluster` is set if a peer chooses it."""
        host = None
        if remote_cluster is not None:
            reason = f"chosen by cluster {remote_cluster}"
        else:
            callers = self._proxy.targets.sticky.sessions
            host = callers.host(vhost, exchange.request, exchange.client)
            reason = explain_affinity(vhost, exchange.request, exchange.client, host)
        host_id = None if host is None else host.host_id
        self._result["sticky"] = {"host_id": host_id, "reason": reason}
        self._recorder.step("keep", f"{host_id or 'any host'}: {reason}")

    def _attempts_here(
        self, vhost: VirtualHost, deployment: str = "", skipped: frozenset[str] = frozenset()
    ) -> list[dict[str, Any]]:
        """Return the attempt at the local hosts, or at a sibling that takes their place, if any."""
        targets, cluster = self._proxy.targets, self._proxy.cluster
        if (
            targets.peers is not None
            and all(targets.pools.pool_for(host).is_cut_off() for host in vhost.hosts)
            and targets.peers.sibling_pool(vhost, deployment) is not None
        ):
            return [self._attempt(AttemptTarget.PEER, cluster) | {"role": "sibling"}]
        candidates = [host for host in vhost.hosts if host.host_id not in skipped]
        pools = ((host, targets.pools.pool_for(host)) for host in candidates[:MAX_HOSTS])
        hosts = [
            {
                "host_id": host.host_id,
                "address": host.address if host.url is None else str(host.url),
                "weight": host.weight,
                "outstanding": pool.outstanding,
                "suspect": pool.suspect,
                "failing": pool.is_ejected() or _is_avoided(pool, vhost),
                "error": self._address_refusal(host)
                or pool.last_error
                or (_TUNNELS_FULL if pool.is_busy() else ""),
            }
            for host, pool in pools
        ]
        if self._query.for_tenant:
            for host, described in zip(candidates, hosts, strict=False):
                if host.url is None:
                    described.update(address="", outstanding=0, error="")
        attempt = self._attempt(AttemptTarget.LOCAL, cluster)
        return [attempt | {"hosts": hosts, "hosts_total": len(candidates)}] if hosts else []

    def _address_refusal(self, host: HostEntry) -> str:
        """Return why the IP address in an upstream URL is not allowed, or an empty string.

        The address is checked directly, because this worker's pool may not have tried the URL yet.
        """
        if host.url is None:
            return ""
        try:
            ip = str(ip_address(host.url.host))
        except ValueError:
            return ""
        try:
            self._proxy.targets.pools.dialer.allowed(host.url, [ip], host.networks)
        except AddressRefused as error:
            return f"{Proof.ADDRESS_REFUSED.value}: {error.reason}"
        return ""

    def _attempt(self, role: AttemptTarget, cluster: str) -> dict[str, Any]:
        return {
            "role": role.name.lower(),
            "cluster": cluster,
            "circuit_open": cluster in self._proxy.chooser.failover.open_circuits(),
            "hosts": [],
            "hosts_total": None,
        }


def _at_destination(app_id: str, reason: Reason, detail: str) -> str:
    """Attribute a refusal to the app to which a route leads, because the called app is public."""
    if reason is Reason.UNAUTHORIZED and not detail:
        return f"the route leads to app {app_id}, which requires a valid API key or token"
    why = detail or ERROR_SPECS[reason].text
    return f"the route leads to app {app_id}, which refuses the caller: {why}"


def _is_avoided(pool: HostPool, vhost: VirtualHost) -> bool:
    score = pool.scores.get(vhost.app_id) if vhost.config.avoid_bad_hosts else None
    return score is not None and score.is_reported(pool.pools.loop.time())
