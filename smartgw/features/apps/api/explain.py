"""The API's operation `explain`: how this gateway would route a request (contract 10.4).

`smartgw.proxy.explain` asks the real data path. This module adds the app's owner, its registration,
and why some of its hosts get no requests.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from typing import Any, Final, Literal

from aiohttp import web
from pydantic import Field

from smartgw.base.hostname import hostname_of
from smartgw.control.api.models import Error, Model
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall, Relay
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.apps.api.apps import PolicyResource
from smartgw.features.apps.queries import get_app
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.status import HOSTS_AT_ONCE
from smartgw.proxy.explain import Question


class ExplainOf(Model):
    """A hypothetical request."""

    host: str = Field(
        min_length=1,
        max_length=300,
        pattern="^[^\\x00-\\x1f\\x7f]*$",
        description="The hostname, as a client would send it in Host.",
        examples=["shop.smart-app.example"],
    )
    method: str = Field(
        default="GET",
        pattern="^[!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}$",
        description="The method.",
        examples=["GET"],
    )
    client: str = Field(
        default="",
        max_length=50,
        description="The client's address, by default that of whoever asks.",
        examples=["203.0.113.7"],
    )
    path: str = Field(
        default="/",
        pattern="^/[!-~]{0,2000}$",
        description="Path and query.",
        examples=["/"],
    )
    origin: str = Field(
        default="",
        pattern="^[!-~]{0,400}$",
        description="Of the page that would send it; with OPTIONS it is then a preflight.",
        examples=["https://www.example.com"],
    )
    header: str = Field(
        default="",
        pattern="^([!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}:[ -~]{0,4000})?$",
        description="A header of the request, by which an app may tell callers apart.",
        examples=["Cookie: sid=31d4d96e407aad42"],
    )
    key: str = Field(
        default="",
        pattern="^([0-9a-z]{12})?$",
        description="The id of the caller's API key.",
        examples=[""],
    )


class ExplainedStep(Model):
    """One step of the request's path."""

    step: str = Field(examples=["match"])
    result: str = Field(examples=["app shop, active"])


class ExplainedUpstream(Model):
    """An upstream of a route, with its share of the callers."""

    name: str = Field(examples=["hosts"])
    weight: int = Field(examples=[95])


class ExplainedRoute(Model):
    """The route of the request by the app's rules."""

    name: str = Field(examples=["api"])
    match: int = Field(examples=[1], description="Which of its matches fits.")
    to: list[ExplainedUpstream]
    upstream: str | None = Field(
        examples=["hosts"], description="The one that this caller gets, null if none can."
    )
    plugins: list[str] = Field(
        examples=[["headers", "limit"]], description="In the order in which the request meets them."
    )


class ExplainedSticky(Model):
    """The host that the caller keeps, if this gateway decides it."""

    host_id: str | None = Field(examples=["shop-1"], description="null: any may get the request.")
    why: str = Field(examples=["its cookie smartgw_host names it"])


class ExplainedLimit(Model):
    """The caller's rate limit, as counted by the responding process."""

    client: str = Field(examples=["203.0.113.7"])
    limit: int = Field(examples=[600])
    used: int = Field(examples=[12])
    remaining: int = Field(examples=[588])
    reset_seconds: float = Field(examples=[3.5])


class ExplainedBudget(Model):
    """What is left of a budget."""

    name: str = Field(examples=["caller-units"])
    limit: int = Field(examples=[250000])
    remaining: int = Field(examples=[248120])
    reset: int = Field(examples=[1], description="Seconds until more remains.")


class ExplainedCost(Model):
    """What the request would be charged."""

    units: int | None = Field(examples=[1], description="null: the tokens that it uses.")
    budgets: list[ExplainedBudget] | None = Field(description="null: nobody can say that now.")


class ExplainedCors(Model):
    """Whether the page may read the response."""

    origin: str = Field(examples=["https://www.example.com"])
    allowed: bool = Field(examples=[True])


class ExplainedHost(Model):
    """A host that may get the request."""

    host_id: str = Field(examples=["shop-1"])
    address: str = Field(examples=["http://10.0.0.5:9000"])
    weight: int = Field(examples=[100])
    outstanding: int = Field(examples=[0])
    suspect: bool = Field(
        examples=[False], description="It refused a connection lately, and is chosen last."
    )
    failing: bool = Field(
        examples=[False], description="Its last answers were all failures; it gets few requests."
    )
    fault: str = Field(
        examples=[""], description="Why the last connection to an address in rules failed."
    )


class ExplainedAttempt(Model):
    """One attempt. The next one follows only if this one fails."""

    place: Literal["local", "owner", "peer"] = Field(examples=["local"])
    cluster: str = Field(examples=["eu-1"])
    set_aside: bool = Field(examples=[False])
    hosts: list[ExplainedHost]
    hosts_total: int | None = Field(examples=[1])
    deployment: str | None = Field(
        default=None, examples=[None], description="The deployment, if the app is a catalog."
    )


class UnroutedHost(Model):
    """A host that announces the app but gets no requests."""

    host_id: str = Field(examples=["shop-2"])
    state: str = Field(examples=["unhealthy"])
    reason: str = Field(examples=["lease_expired"])


class Explained(Model):
    """What this gateway would do with a request, and why."""

    gateway: str = Field(examples=["gw-1"])
    cluster: str = Field(examples=["eu-1"])
    outcome: Literal["served", "forwarded", "preflight", "api", "refused"] = Field(
        examples=["served"],
        description="By a host here, by another cluster, by us as a preflight, by our own API, or "
        "not at all.",
    )
    status: int | None = Field(examples=[None], description="Of an answer of our own.")
    reason: str | None = Field(examples=[None], description="Of a refusal.")
    detail: str = Field(examples=[""])
    hostname: str | None = Field(examples=["shop.smart-app.example"])
    app_id: str | None = Field(examples=["shop"])
    registered: bool | None = Field(
        examples=[True], description="Whether the app is registered; null where nothing is kept."
    )
    owner: str | None = Field(examples=["eu-1"])
    policy: PolicyResource | None
    route: ExplainedRoute | None = Field(description="null: the app has no routes.")
    sticky: ExplainedSticky | None
    limit: ExplainedLimit | None
    cost: ExplainedCost | None = Field(description="null: the app has no budgets.")
    cors: ExplainedCors | None
    attempts: list[ExplainedAttempt]
    unrouted: list[UnroutedHost]
    steps: list[ExplainedStep]


MAX_UNROUTED: Final = 20


class Explain(Endpoints, tag="gateway"):
    """Explains routing. `claimed` returns the claims for an unknown hostname."""

    def __init__(
        self, gateway: Context, relay: Relay, claimed: Callable[[str], list[dict[str, str]]]
    ) -> None:
        self._gateway = gateway
        self._claimed = claimed
        operation, self._relayed = relay.extend(self.bounds)[0]
        self.bounds = ((operation, self._with_client),)

    async def _with_client(self, call: Call) -> Reply | web.StreamResponse:
        # Only this gateway knows the caller's address, even if another gateway answers.
        query = call.query.model_copy(update={"client": _client(call.query.client, call)})
        return await self._relayed(replace(call, query=query))

    @endpoint(
        "GET",
        "/api/v3/explain",
        ResponseSpec(200, "What would be done.", Explained),
        ResponseSpec(503, "No process carries traffic now.", Error),
        relayed=True,
    )
    async def explain(self, call: ReadCall, query: ExplainOf) -> Reply:
        """What would be done with a request, and why.

        By the same decisions as a request meets, with nothing sent, counted or charged.
        """
        question = Question(
            host=query.host,
            method=query.method,
            client=query.client,
            target=query.path,
            origin=query.origin,
            header=query.header,
            key=query.key,
        )
        found = await self._gateway.data_plane.explain(question)
        if found is None:
            message = "no worker answers; ask again"
            raise ApiError(503, "not_ready", message, fields={"Retry-After": "1"})
        if found["reason"] == "unknown_host" and (name := hostname_of(query.host.encode())):
            found = {**found, "steps": [*found["steps"], *self._claimed(name.decode())]}
        app_id = found["app_id"]
        local = any(attempt["place"] == "local" for attempt in found["attempts"])
        unrouted = [] if app_id is None or local else await self._unrouted(app_id)
        durable = self._gateway.durable
        registered = owner = None
        if app_id is not None:
            owner = self._gateway.view.owner(app_id)
            if durable is not None and durable.age is not None:
                registered = get_app(durable.desired, app_id) is not None
        return Reply(
            {
                "gateway": self._gateway.settings.gateway,
                "cluster": self._gateway.settings.cluster,
                **found,
                "registered": registered,
                "owner": owner,
                "unrouted": unrouted,
            }
        )

    async def _unrouted(self, app_id: str) -> list[dict[str, Any]]:
        """Return the hosts that announce the app but get no requests, with the reasons."""
        found: list[dict[str, Any]] = []
        for number, host in enumerate(self._gateway.feature(HostsFeature).known.all()):
            refused = dict(host.refused_apps)
            healthy = host.state == "healthy" and app_id not in refused
            if not healthy and (app_id in host.apps or app_id in refused):
                reason = refused.get(app_id) or host.reason
                found.append({"host_id": host.host_id, "state": str(host.state), "reason": reason})
                if len(found) == MAX_UNROUTED:
                    break
            if number % HOSTS_AT_ONCE == HOSTS_AT_ONCE - 1:
                await asyncio.sleep(0)
        return found


def _client(text: str, call: Call) -> str:
    """Return the client's address in the question, by default that of the caller."""
    if not text:
        # On our own hostnames the data path says who that is, and nobody else can.
        told = call.request.headers.get("X-Forwarded-For", "").rpartition(",")[2].strip()
        text = told or call.request.remote or "127.0.0.1"
    try:
        return str(ip_address(text))
    except ValueError:
        message = "client: must be an IP address: 203.0.113.7"
        raise ApiError(400, "bad_parameter", message, parameter="client") from None
