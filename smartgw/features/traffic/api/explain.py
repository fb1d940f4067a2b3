"""The `explain` endpoint, which shows how this gateway would route a request.

`smartgw.proxy.explain` queries the real data path. This module adds the app's owner, its
registration status, and the reasons why some of its hosts receive no requests.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Any, Final, Literal

from aiohttp import web
from pydantic import Field, ValidationError

from smartgw.base.errors import Reason
from smartgw.base.hostnames import hostname_of
from smartgw.base.pasted import MAX_PASTED, read_pasted_url, unwrapped
from smartgw.control.api.models import Model
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Endpoints,
    OperationHandler,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import QUERY_ALL_SECONDS, ReadCall
from smartgw.control.api.responses import ApiError, bad_parameter
from smartgw.control.context import Context
from smartgw.features.apps.api.apps import RoutingSettings
from smartgw.features.apps.deleted import get_marker
from smartgw.features.apps.queries import ORPHANS, app_at, app_names, get_app
from smartgw.features.domains.api.endpoints import Domains
from smartgw.features.hosts.api.hosts import HostRow
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.traffic.verdict import Peer, Verdict, is_local, peer_of, verdict_of
from smartgw.proxy.explain import ExplainRequest
from smartgw.proxy.hooks import ExplanationRecorder
from smartgw_hosts.protocol.ids import ID_PATTERN
from smartgw_hosts.shell import shell


class ExplainQuery(Model):
    """A hypothetical request."""

    url: str = Field(
        default="",
        max_length=MAX_PASTED + 300,
        exclude=True,  # it is resolved before a query is relayed
        description="A URL, a hostname or an app's ID, instead of `scheme`, `host` and `path`.",
        examples=[""],
    )
    host: str = Field(
        default="",
        max_length=300,
        pattern="^[^\\x00-\\x1f\\x7f]*$",
        description="The hostname, as a client would send it in the Host header.",
        examples=["shop.smart-app.example"],
    )
    scheme: str = Field(
        default="",
        pattern="^(https?)?$",
        description="`http` or `https`. Defaults to `https` if the gateway has `listen.https` or "
        "`proxy.trusted_proxies`, or if `listener` is set, and otherwise to `http`.",
        examples=["https"],
    )
    method: str = Field(
        default="GET", pattern="^[!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}$", description="The HTTP method."
    )
    client: str = Field(
        default="",
        max_length=50,
        description="The client's IP address. Defaults to the API caller's address.",
        examples=["203.0.113.7"],
    )
    path: str = Field(
        default="/", pattern="^/[!-~]{0,2000}$", description="The request path and query string."
    )
    origin: str = Field(
        default="",
        pattern="^[!-~]{0,400}$",
        description="The Origin header. With OPTIONS, the request is treated as a CORS preflight.",
        examples=["https://www.example.com"],
    )
    header: str = Field(
        default="",
        pattern="^([!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}:[ -~]{0,4000})?$",
        description="An additional request header, such as one used for sticky sessions.",
        examples=["Cookie: sid=31d4d96e407aad42"],
    )
    key: str = Field(
        default="", pattern="^([0-9a-z]{12})?$", description="The ID of the caller's API key."
    )
    listener: str = Field(
        default="",
        pattern=f"^({ID_PATTERN})?$",
        description="The named listener that receives the request. Defaults to the shared "
        "listeners.",
    )


class ExplainedStep(Model):
    """One step in processing the request."""

    step: str = Field(examples=["match"])
    result: str = Field(examples=["app shop, active"])


class ExplainedUpstream(Model):
    """An upstream of a route, with its share of the callers."""

    name: str = Field(examples=["hosts"])
    weight: int = Field(examples=[95])


class ExplainedRoute(Model):
    """The route that the app's rules select for the request."""

    name: str = Field(examples=["api"])
    match: int = Field(examples=[1], description="The number of the match condition that applies.")
    to: list[ExplainedUpstream]
    upstream: str | None = Field(
        examples=["hosts"],
        description="The upstream selected for this caller, or null if none is available.",
    )
    plugins: list[str] = Field(
        examples=[["headers", "rate_limit"]],
        description="The plugins in execution order.",
    )


class ExplainedSticky(Model):
    """The caller's sticky host, if this gateway selects it."""

    host_id: str | None = Field(
        examples=["shop-1"], description="The sticky host, or null if any host may be selected."
    )
    reason: str = Field(examples=["selected by the cookie smartgw_host"])


class ExplainedLimit(Model):
    """The caller's rate limit, as counted by the responding process."""

    client: str = Field(examples=["203.0.113.7"])
    limit: int = Field(examples=[600])
    used: int = Field(examples=[12])
    remaining: int = Field(examples=[588])
    reset_seconds: float = Field(examples=[3.5])


class ExplainedBudget(Model):
    """The remaining amount of a budget."""

    name: str = Field(examples=["caller-units"])
    limit: int = Field(examples=[250000])
    remaining: int = Field(examples=[248120])
    reset: int = Field(examples=[1], description="Seconds until more units become available.")


class ExplainedCost(Model):
    """What the request would be charged."""

    units: int | None = Field(
        examples=[1], description="The cost in units, or null if it depends on token usage."
    )
    budgets: list[ExplainedBudget] | None = Field(
        description="The applicable budgets, or null if they are currently unavailable."
    )


class ExplainedCors(Model):
    """Whether CORS allows the origin to read the response."""

    origin: str = Field(examples=["https://www.example.com"])
    allowed: bool


class ExplainedHost(Model):
    """A candidate host for the request."""

    host_id: str = Field(examples=["shop-1"])
    address: str = Field(
        examples=["http://10.0.0.5:9000"], description="Tenants see only the URLs in their rules."
    )
    weight: int = Field(examples=[100])
    outstanding: int = Field(examples=[0])
    suspect: bool = Field(
        examples=[False], description="The host recently refused a connection, so it is tried last."
    )
    failing: bool = Field(
        examples=[False],
        description="The host's recent responses were all failures, so it receives less traffic.",
    )
    error: str = Field(
        examples=[""],
        description="For an address configured in the rules, the last connection error.",
    )


class ExplainedAttempt(Model):
    """One delivery attempt. The next attempt is made only if this one fails."""

    role: Literal["local", "sibling", "owner", "peer"] = Field(examples=["local"])
    cluster: str = Field(examples=["eu-1"])
    circuit_open: bool = Field(examples=[False])
    hosts: list[ExplainedHost]
    hosts_total: int | None = Field(examples=[1])
    deployment: str | None = Field(
        default=None, description="The deployment, if the app is a catalog."
    )


class UnroutedHost(Model):
    """A host that announces the app but gets no requests."""

    host_id: str = Field(examples=["shop-2"])
    state: str = Field(examples=["unhealthy"])
    condition: str = Field(examples=["unhealthy"], description="As in the list of hosts.")
    reason: str = Field(examples=["lease_expired"])


class RouteExplanation(Model):
    """What this gateway would do with a request, and why."""

    verdict: Verdict
    gateway: str | None = Field(examples=["gw-1"], description="Null for tenants.")
    cluster: str = Field(examples=["eu-1"])
    outcome: Literal[
        "served", "forwarded", "preflight", "api", "answered", "wakes", "refused", "depends"
    ] = Field(
        examples=["served"],
        description=(
            "How the request is handled: served by a local host, forwarded to another gateway, "
            "answered as a CORS preflight, handled by the gateway API, answered by a `status` "
            "upstream or a `respond` or `redirect` plugin, held while it wakes its app, or "
            "refused. With `depends`, the checks in `depends_on` may still refuse it."
        ),
    )
    depends_on: list[str] = Field(
        examples=[[]],
        description="The checks that only a real request can decide, such as a password or "
        "forward authentication. The other fields assume that these checks pass.",
    )
    waits_for_host: bool = Field(
        default=False,
        description="Whether a request that nothing else serves waits for a host of this cluster "
        "that has just left or is busy. The other fields assume that it does not return.",
    )
    wakes_app: bool = Field(
        default=False, description="Whether such a request wakes its app, which is sleeping."
    )
    status: int | None = Field(
        examples=[None], description="The HTTP status, if the gateway itself responds."
    )
    reason: str | None = Field(
        examples=[None], description="The error reason, if the request is rejected."
    )
    detail: str = Field(examples=[""])
    hostname: str | None = Field(examples=["shop.smart-app.example"])
    app_id: str | None = Field(examples=["shop"])
    registered: bool | None = Field(
        examples=[True],
        description="Whether the app is registered, or null if that is unknown.",
    )
    owner: str | None = Field(examples=["eu-1"])
    policy: RoutingSettings | None
    route: ExplainedRoute | None = Field(
        description="The selected route, or null if the app has no routes."
    )
    sticky: ExplainedSticky | None
    limit: ExplainedLimit | None
    cost: ExplainedCost | None = Field(
        description="The cost of the request, or null if the app has no budgets."
    )
    cors: ExplainedCors | None
    attempts: list[ExplainedAttempt] = Field(
        description="The hosts and clusters, in the order they would be tried."
    )
    unrouted: list[UnroutedHost] = Field(
        description="Hosts that announce the app but receive no requests."
    )
    steps: list[ExplainedStep]


MAX_UNROUTED: Final = 20
_MAX_ASKED_GATEWAYS: Final = 2


class ExplainApi(Endpoints, tag="gateway"):
    """The `explain` endpoint."""

    def __init__(self, gateway: Context, hosts: HostsFeature, domains: Domains) -> None:
        self._hosts = hosts
        self._domains = domains
        self._gateway = gateway

    def routes(self) -> tuple[BoundOperation, ...]:
        operation, relayed = self._gateway.api.relay.bind(*super().routes()[0])
        self._relayed = operation
        # Only `_authorized` is open to tenants, and it never relays their calls.
        operation = replace(operation, scope=OperationScope.TENANTS)
        return ((operation, partial(self._authorized, relayed)),)

    async def _authorized(
        self, relayed: OperationHandler, call: ApiRequest
    ) -> Reply | web.StreamResponse:
        call.require_permission()
        call = replace(call, query=self._resolved(call))
        # Only this gateway knows the caller's address, even if another gateway answers.
        client = call.query.client if call.can_access(None) else ""
        query = call.query.model_copy(update={"client": _client(client, call)})
        if call.can_access(None):
            reply = await relayed(replace(call, query=query))
            assert isinstance(reply, Reply)
            result = dict(reply.body)
        else:
            result = await self._explain_for_tenant(call)
        verdict = await self._verdict(result, query)
        if not call.can_access(None) and result["reason"] == Reason.UNKNOWN_HOST:
            # Another tenant's app may serve it, so the message does not say what visitors get.
            verdict = verdict.model_copy(update={"message": "None of your apps has this hostname."})
        return Reply({"verdict": verdict.model_dump(), **result})

    def _resolved(self, call: ApiRequest) -> Any:
        """Return the query with `host` in the place of `url`. Raises ApiError."""
        query = call.query
        if bool(query.url) == bool(query.host):
            raise bad_parameter("host", "host: pass either host or url")
        if not query.url:
            return query
        try:
            url = read_pasted_url(query.url)
        except ValueError as error:
            raise bad_parameter("url", str(error)) from None
        values = {"scheme": url.scheme, "host": url.host or "-", "path": url.path}
        values |= self._request_for_app(unwrapped(url.host), call)
        given = query.model_dump(exclude_defaults=True)
        try:
            return type(query).model_validate(values | given)
        except ValidationError:
            raise bad_parameter("url", "url: is too long, or has control characters") from None

    def _request_for_app(self, app_id: str, call: ApiRequest) -> dict[str, str]:
        """Return the host and listener at which an app is served, if the text is an app's ID."""
        state = self._gateway.state
        app = get_app(state, app_id)
        if app is None or not call.can_access(app.effective_tenant) or self._app_named(app_id):
            return {}
        label, hostnames = app_names(state, app)
        domains = self._gateway.settings.base_domains if label else ()
        names = [*(f"{label}.{domain}" for domain in domains), *hostnames]
        if not names:
            return {}
        pattern = min(names, key=lambda name: "*" in name)
        host = "any.invalid" if pattern == "*" else pattern.replace("*", "any")
        return {"host": host, "listener": app.listener or ""}

    async def _verdict(self, result: Mapping[str, Any], query: ExplainQuery) -> Verdict:
        peers: dict[str, Peer] = {}
        for attempt in result["attempts"]:
            if is_local(attempt):
                break
            cluster = attempt["cluster"]
            if cluster not in peers:
                peers[cluster] = await self._peer(cluster, query)
            if peers[cluster] in (Peer.HAS_HOST, Peer.UNKNOWN):
                break
        app_id = result["app_id"]
        status = None if app_id is None else self._gateway.extensions.statuses.app(app_id)
        return verdict_of(result, peers, status)

    async def _peer(self, cluster: str, query: ExplainQuery) -> Peer:
        """Ask a cluster whether it has a host for a request."""
        if cluster == self._gateway.settings.cluster:
            return peer_of(await self._explain(query))
        if cluster in self._gateway.heartbeat.outages:
            return Peer.UNREACHABLE
        relay = self._gateway.api.relay
        values = query.model_dump(exclude={"gateway"})
        for name in relay.running_gateways(cluster)[:_MAX_ASKED_GATEWAYS]:
            with suppress(ApiError, TimeoutError):
                async with asyncio.timeout(QUERY_ALL_SECONDS):
                    return peer_of((await relay.forward(name, self._relayed, {}, values)).body)
        return Peer.UNKNOWN

    @endpoint(
        "GET",
        "/api/v3/explain",
        ResponseSpec(200, "How the request would be handled.", RouteExplanation),
        ResponseSpec(503, "No worker is currently serving traffic."),
    )
    async def explain(self, call: ReadCall, query: ExplainQuery) -> Reply:
        """Explain how a request would be handled.

        Makes the same routing decisions as for a real request, but does not send, count or charge
        anything. Tenants can query only their own hostnames, and cannot set `gateway` or `client`.
        """
        return Reply(await self._explain(query))

    async def _explain_for_tenant(self, call: ApiRequest) -> dict[str, Any]:
        for name in ("gateway", "client"):
            if getattr(call.query, name):
                message = f"the parameter {name} requires a platform token"
                raise ApiError(403, "not_allowed", message, parameter=name)

        def is_own(app_id: str | None) -> bool:
            return app_id is not None and call.can_access(self._gateway.apps.tenant(app_id))

        def is_own_host(host_id: str) -> bool:
            host = self._hosts.known.find(host_id)
            return host is not None and any(map(is_own, host.apps))

        query = call.query.model_copy(update={"client": _client("", call)})
        hostname = (hostname_of(query.host.encode()) or b"").decode()
        result = await self._explain(query, for_tenant=True)
        # A request may be refused before it is matched, for example because the app is suspended.
        if not is_own(result["app_id"] or self._app_named(hostname)):
            recorder = ExplanationRecorder()
            recorder.refuse("match", Reason.UNKNOWN_HOST, "none of your apps has this hostname")
            recorder.result["steps"] += self._domains.explain(hostname, is_own) if hostname else []
            recorder.result["steps"] += self._deleted(hostname, call.can_access)
            unknown = {"hostname": hostname or None, "registered": None, "owner": None}
            result = {**recorder.result, **unknown, "cluster": result["cluster"], "unrouted": []}
        return {**_without_hosts(result, is_own_host), "gateway": None}

    def _deleted(self, hostname: str, can_access: Callable[[str], bool]) -> list[dict[str, str]]:
        """Return a step if this is the ID or a hostname of a tenant's deleted app."""
        state = self._gateway.state
        tenant = state.index(ORPHANS).get(hostname)
        if tenant is not None and can_access(tenant) and not state.claimants(hostname):
            message = (
                f"the app of {hostname} was deleted; to serve it, add it to an app's hostnames"
            )
            return [{"step": "deleted", "result": message}]
        app_id, _, parent = hostname.partition(".")
        if parent not in ("", *self._gateway.settings.base_domains) or get_app(state, app_id):
            return []
        marker = get_marker(state, app_id)
        if marker is None or not can_access(marker.tenant):
            return []
        message = (
            f"app {app_id} was deleted; to undo that, use `smartgw rollback GENERATION` (see "
            f"`{shell(t'smartgw history {app_id}')}`)"
        )
        return [{"step": "deleted", "result": message}]

    def _app_named(self, hostname: str) -> str | None:
        """Return the registered app that has a hostname, whether or not it is served."""
        return app_at(self._gateway.state, hostname, self._gateway.settings.base_domains)

    def _default_scheme(self, listener: str) -> str:
        """Return `https` if the gateway or a proxy in front of it may terminate TLS."""
        settings = self._gateway.settings
        has_tls = settings.listen.https or settings.proxy.trusted_proxies or listener
        return "https" if has_tls else "http"

    async def _explain(self, query: ExplainQuery, *, for_tenant: bool = False) -> dict[str, Any]:
        request = ExplainRequest(
            host=query.host,
            method=query.method,
            client=query.client,
            target=query.path,
            origin=query.origin,
            header=query.header,
            key=query.key,
            listener=query.listener,
            for_tenant=for_tenant,
            scheme=query.scheme or self._default_scheme(query.listener),
        )
        explanation = await self._gateway.data_plane.explain(request)
        if explanation is None:
            raise ApiError(
                503, "not_ready", "no worker responded; try again", headers={"Retry-After": "1"}
            )
        is_unknown = explanation["reason"] == "unknown_host" and not query.listener
        if is_unknown and not for_tenant and (name := hostname_of(query.host.encode())):
            claimed = self._domains.explain(name.decode(), lambda _: True)
            deleted = self._deleted(name.decode(), lambda _: True)
            explanation = {**explanation, "steps": [*explanation["steps"], *claimed, *deleted]}
        app_id, policy = explanation["app_id"], explanation["policy"]
        local = any(attempt["role"] == "local" for attempt in explanation["attempts"])
        unrouted = [] if app_id is None or local else self._unrouted(app_id)
        durable = self._gateway.store
        registered = owner = None
        if app_id is not None:
            owner = self._gateway.apps.owner(app_id)
            if durable is not None and durable.age is not None:
                registered = get_app(durable.state, app_id) is not None
        return {
            "gateway": self._gateway.settings.gateway,
            "cluster": self._gateway.settings.cluster,
            **explanation,
            "policy": policy and {name: policy[name] for name in RoutingSettings.model_fields},
            "registered": registered,
            "owner": owner,
            "unrouted": unrouted,
        }

    def _unrouted(self, app_id: str) -> list[dict[str, Any]]:
        """Return the hosts that announce the app but get no requests, with the reasons."""
        unrouted: list[dict[str, Any]] = []
        for host in self._hosts.known.of_apps((app_id,)):
            rejected_apps = dict(host.refused_apps)
            healthy = host.state == "healthy" and app_id not in rejected_apps
            if not healthy and (app_id in host.apps or app_id in rejected_apps):
                reason = rejected_apps.get(app_id) or host.reason
                row = HostRow.of(host, self._gateway.heartbeat.name, self._hosts.dialed)
                unrouted.append(
                    {
                        "host_id": row.host_id,
                        "state": row.state,
                        "condition": row.condition(is_avoided=False),
                        "reason": reason,
                    }
                )
                if len(unrouted) == MAX_UNROUTED:
                    break
        return unrouted


def _without_hosts(result: dict[str, Any], is_own: Callable[[str], bool]) -> dict[str, Any]:
    """Remove the hosts of other tenants' apps, such as those of a shared model."""
    attempts = []
    for attempt in result["attempts"]:
        # At this point, only the URLs in the app's rules still have an address.
        hosts = [host for host in attempt["hosts"] if host["address"] or is_own(host["host_id"])]
        is_complete = len(hosts) == len(attempt["hosts"])
        total = attempt["hosts_total"] if is_complete else len(hosts)
        attempts.append({**attempt, "hosts": hosts, "hosts_total": total})
    result = {**result, "attempts": attempts}
    result["unrouted"] = [host for host in result["unrouted"] if is_own(host["host_id"])]
    listed = {None, *(host["host_id"] for attempt in attempts for host in attempt["hosts"])}
    if result["sticky"] is not None and result["sticky"]["host_id"] not in listed:
        result["sticky"] = None
        result["steps"] = [step for step in result["steps"] if step["step"] != "keep"]
    return result


def _client(text: str, call: ApiRequest) -> str:
    """Return the client address from the query, defaulting to the API caller's address."""
    if not text:
        # On the gateway's own hostnames, the data path sets this header, so it can't be forged.
        forwarded_for = call.request.headers.get("X-Forwarded-For", "").rpartition(",")[2].strip()
        text = forwarded_for or call.request.remote or "127.0.0.1"
    try:
        return str(ip_address(text))
    except ValueError:
        raise bad_parameter(
            "client", "client: must be an IP address, such as 203.0.113.7"
        ) from None
