"""Relays API operations to the gateway named in `?gateway=`."""

import functools
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from pydantic import BaseModel, Field, ValidationError, create_model

from smartgw.control.api.models import Model
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    BoundOperation,
    Operation,
    OperationScope,
    Reply,
    ResponseSpec,
)
from smartgw.control.api.responses import ApiError
from smartgw.control.api.services import ApiServices
from smartgw.control.health.queries import TOO_LARGE, GatewayQuery, QueryAnswer
from smartgw.control.health.report_table import Presence

RELAY_SECONDS: Final = 5.0
"""The timeout for another gateway's response."""
QUERY_ALL_SECONDS: Final = 1.5
"""How long a query to all gateways waits for the slowest one."""
MAX_PAGE: Final = 500
"""The maximum size of a page from another gateway. This many hosts usually fit in one
NATS message.
"""


@dataclass(frozen=True, slots=True)
class ReadCall:
    """The parameters of a relayed operation, which may come from another gateway."""

    path: Mapping[str, str]
    query: Any


type Read = Callable[[ReadCall], Awaitable[Reply]]


def gateway_query(
    name: str, parameter: str = "", *, query: type[BaseModel] | None = None
) -> Operation:
    """Return an operation that only other gateways can call, with at most one path parameter."""
    return Operation(
        name=name,
        method="GET",
        path=f"/{{{parameter}}}" if parameter else "",
        summary="",
        text="",
        tag="",
        access=Access.SERVICE,
        outcomes=(),
        query=query,
    )


class Relay:
    """Sends operations to other gateways, and runs the operations that they send."""

    def __init__(self, gateway: ApiServices) -> None:
        self._gateway = gateway
        self._reads: dict[str, tuple[Operation, Read]] = {}

    @property
    def own_name(self) -> str:
        """This gateway's name, as `cluster/gateway`."""
        settings = self._gateway.settings
        return f"{settings.cluster}/{settings.gateway}"

    def register(self, operation: Operation, read: Read) -> None:
        """Let other gateways run `read` under the name of an operation.

        Queries can be replayed, so a handler that changes anything must authenticate them itself.
        """
        # Queries do not carry the caller's token, so tenants must never be able to relay them.
        assert operation.effective_scope is OperationScope.PLATFORM
        self._reads[operation.name] = operation, read

    def bind(self, operation: Operation, read: Callable[[Any], Awaitable[Any]]) -> BoundOperation:
        """Add the `gateway` parameter to an operation, whose `Read` must reply with a dict."""
        assert operation.method == "GET"
        self.register(operation, read)
        query = _with_gateway_field(operation.query or Model)
        errors = (
            ResponseSpec(404, "Not found, or `gateway` is unknown."),
            ResponseSpec(503, "The requested gateway did not respond."),
        )
        listed = {outcome.status for outcome in operation.outcomes}
        outcomes = (*operation.outcomes, *(item for item in errors if item.status not in listed))

        async def run(call: ApiRequest) -> Any:
            name = call.query.gateway
            if not name or name == self.own_name:
                return await read(ReadCall(call.path, call.query))
            values = call.query.model_dump(exclude={"gateway"})
            return await self.forward(name, operation, call.path, values)

        return replace(operation, query=query, outcomes=outcomes), run

    def running_gateways(self, cluster: str) -> list[str]:
        """Return the other gateways of a cluster that are expected to answer queries."""
        running = filter(_can_answer, self._gateway.heartbeat.presence())
        return [item.report.name for item in running if item.report.cluster == cluster]

    async def query_all(
        self,
        operation: Operation,
        path: Mapping[str, str],
        values: Mapping[str, Any] | None = None,
        *,
        among: Collection[str] | None = None,
    ) -> dict[str, Mapping[str, Any] | None]:
        """Run an operation on all other running gateways.

        Args:
            values: The query parameters.
            among: If given, wait only for these gateways.

        Returns:
            The body from each gateway that answered in time, or None for an error response.
        """
        heartbeat = self._gateway.heartbeat
        expected = [item.report.name for item in heartbeat.presence() if _can_answer(item)]
        if among is not None:
            expected = [name for name in expected if name in among]
        if not expected:
            return {}
        query = GatewayQuery(operation=operation.name, path=path, query=values or {})
        answers = await heartbeat.queries.send(query, expected, QUERY_ALL_SECONDS)
        return {name: item.body if item.status == 200 else None for name, item in answers.items()}

    async def answer(self, query: GatewayQuery) -> QueryAnswer:
        """Handle a query from another gateway."""
        try:
            reply = await self._run(query)
        except ApiError as error:
            body = {"reason": error.reason, "message": error.message}
            return QueryAnswer(status=error.status, body=body)
        return QueryAnswer(status=reply.status, body=reply.body)

    async def _run(self, query: GatewayQuery) -> Reply:
        message = f"gateway {self.own_name} does not support this query; upgrade it"
        unsupported = ApiError(503, "gateway_unavailable", message)
        if query.operation not in self._reads:
            raise unsupported
        operation, read = self._reads[query.operation]
        if set(query.path) != set(operation.parameters):
            raise unsupported
        try:
            values = (operation.query or Model).model_validate(query.query)
        except ValidationError:
            raise unsupported from None
        return await read(ReadCall(query.path, values))

    def find(self, name: str) -> Presence:
        """Return the other gateway named in a `gateway` parameter, or raise ApiError."""
        heartbeat = self._gateway.heartbeat
        target = next((item for item in heartbeat.presence() if item.report.name == name), None)
        if target is None:
            message = f"unknown gateway {name}; run smartgw status to list all gateways"
            raise ApiError(404, "unknown_gateway", message, parameter="gateway")
        return target

    async def forward(
        self, name: str, operation: Operation, path: Mapping[str, str], values: dict[str, Any]
    ) -> Reply:
        """Run an operation on one other gateway, lowering `limit` until the response fits.

        Raises:
            ApiError: The gateway is unknown, did not respond, or returned an error.
        """
        heartbeat = self._gateway.heartbeat
        target = self.find(name)
        if not target.report.answers_queries:
            raise ApiError(
                503, "gateway_unavailable", f"gateway {name} is remote; call its API directly"
            )
        if "limit" in values:
            values["limit"] = min(values["limit"], MAX_PAGE)
        while True:
            query = GatewayQuery(operation=operation.name, path=path, query=values, to=name)
            expected = [name] if _can_answer(target) else []
            answer = (await heartbeat.queries.send(query, expected, RELAY_SECONDS)).get(name)
            if answer is None:
                message = f"gateway {name} did not respond over NATS; see smartgw status"
                raise ApiError(503, "gateway_unavailable", message)
            if answer.status == 200:
                return Reply(dict(answer.body))
            if answer.status != TOO_LARGE:
                reason = str(answer.body.get("reason"))
                raise ApiError(answer.status, reason, str(answer.body.get("message")))
            if values.get("limit", 1) == 1:
                raise ApiError(
                    503,
                    "gateway_unavailable",
                    f"the response from gateway {name} is too large for NATS; "
                    "call its API directly",
                )
            values["limit"] = max(1, values["limit"] // 4)


def _can_answer(presence: Presence) -> bool:
    return presence.report.answers_queries and not presence.silent and not presence.report.leaving


@functools.cache
def _with_gateway_field(query: type[BaseModel]) -> type[BaseModel]:
    gateway = Field(
        default="",
        max_length=200,
        description="The gateway to query, as `cluster/id`. Defaults to this gateway.",
        examples=[""],
    )
    return create_model(f"{query.__name__}At", __base__=query, gateway=(str, gateway))
