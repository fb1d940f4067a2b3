"""Answers DNS queries over HTTP in the process, without the API's socket, server and middlewares.

For an answer this small, those would cost several times as much as the operation. Only a GET over
HTTPS with a valid token is answered here. It reaches the same handler, so it gets the same answers,
charges and errors. Every other request goes to the API, which knows how to refuse it.
"""

import asyncio
import time
from collections import deque
from collections.abc import Coroutine, Mapping
from typing import Any, Final, NamedTuple, cast

from aiohttp import web

from smartgw.base.permissions import TENANT_HEADER
from smartgw.control.api.application import Api
from smartgw.control.api.cross_origin import RESPONSE_HEADERS
from smartgw.control.api.dispatch import encode_body
from smartgw.control.api.masking import hide_hashes
from smartgw.control.api.operations import BoundOperation, Reply
from smartgw.control.api.parsing import parse_query
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import (
    CALLER,
    REQUEST_ID,
    RequestState,
    add_standard_headers,
    catch_errors,
    rate_limit_lines,
    set_caller,
)
from smartgw.proxy.auth.jwt import Caller
from smartgw.proxy.local_reply import date_line
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw_hosts.http.heads import HeadLimits, RequestHead, parse_response_lines
from smartgw_hosts.tasks import cancel_and_wait

_MAX_IN_FLIGHT: Final = 64
"""Further queries use the socket, whose pool queues them fairly."""
_OVER_HTTPS: Final = b"X-Forwarded-Proto: https"
_TENANT_HEADER: Final = TENANT_HEADER.lower().encode()


class _Call(NamedTuple):
    """A `MeteredCall` with the parsed query parameters."""

    request: RequestState
    caller: Caller
    query: object


class DirectQueries:
    """Answers the GET requests for the API's metered operations."""

    def __init__(self, handler: ExchangeHandler, api: Api) -> None:
        self._handler = handler
        self._metering = api.metering
        self._guard = api.guard(internal=False)
        self._routes = {
            operation.path.encode(): (operation, operation_handler)
            for operation, operation_handler in api.operations(internal=False, control=False)
            if operation.metered and operation.method == "GET"
        }
        self._loop = asyncio.get_running_loop()
        self._names = headers.api_response_names()
        self._bounds = HeadLimits()
        self._arrived: deque[tuple[Exchange, BoundOperation, Caller, str]] = deque()
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, exchange: Exchange) -> bool:
        """Start answering a request for the API, or return False to leave it to the API server."""
        request = exchange.request
        path, _, query = request.target.partition(b"?")
        route = self._routes.get(path)
        if route is None or len(self._tasks) + len(self._arrived) >= _MAX_IN_FLIGHT:
            return False
        is_plain_get = request.method == b"GET" and not (request.length or request.expect)
        if not is_plain_get or exchange.upgrade is not None or not query.isascii():
            return False
        caller = self._caller(request) if _OVER_HTTPS in exchange.forwarding else None
        if caller is None:
            return False
        if not self._arrived:
            # Few queries wait for anything, so those that arrive together share a task.
            self._start(self._answer_arrived())
            self._loop.call_soon(self._separate_arrived)
        self._arrived.append((exchange, route, caller, query.decode()))
        return True

    async def stop(self) -> None:
        """Cancel the queries in progress."""
        self._arrived.clear()
        await cancel_and_wait(*self._tasks)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_arrived(self) -> None:
        while self._arrived:
            await self._answer(*self._arrived.popleft())

    def _separate_arrived(self) -> None:
        """Give each query its own task if the shared one is waiting for Redis or a resolver."""
        while self._arrived:
            self._start(self._answer(*self._arrived.popleft()))

    def _caller(self, request: RequestHead) -> Caller | None:
        authorization = headers.first_value(request.lines, b"authorization")
        # The parser joins the values of all headers that can carry a credential.
        if authorization is None or authorization != request.captured.get(headers.CREDENTIAL):
            return None
        if headers.first_value(request.lines, _TENANT_HEADER) is not None:
            return None
        return self._guard.ordinary_caller(authorization.decode("latin-1"))

    async def _answer(
        self, exchange: Exchange, route: BoundOperation, caller: Caller, query: str
    ) -> None:
        request_id = exchange.request_id.decode()
        state: RequestState = {CLIENT: exchange.client, REQUEST_ID: request_id}
        set_caller(state, caller)
        try:
            pending = self._call(route, state, query)
            reply = await catch_errors(pending, request_id, "GET", route[0].path)
            if isinstance(reply, Reply):
                body = hide_hashes(encode_body(reply.body), caller)
                fields = {"Content-Type": "application/json", **reply.headers}
                self._deliver(exchange, state, b"200 OK", fields, body)
            else:
                status = f"{reply.status} {reply.reason}".encode()
                body = cast("bytes", cast("web.Response", reply).body)
                self._deliver(exchange, state, status, reply.headers, body)
        except Exception as error:
            self._handler.crashed(exchange, error)

    async def _call(
        self, route: BoundOperation, state: RequestState, query: str
    ) -> Reply | web.StreamResponse:
        operation, handler = route
        caller = state[CALLER]
        try:
            with self._guard.admission.count_read(caller):
                call: Any = _Call(state, caller, parse_query(operation, query))
                return await handler(call)
        except Exception:
            await self._metering.charge_failure(state)
            raise

    def _deliver(
        self,
        exchange: Exchange,
        state: RequestState,
        status: bytes,
        own_fields: Mapping[str, str],
        body: bytes,
    ) -> None:
        if exchange.stopped:
            return
        fields = {**own_fields, **RESPONSE_HEADERS}
        add_standard_headers(fields, state, internal=False)
        lines = "\n".join(map(": ".join, fields.items())).encode().split(b"\n")
        lines += (b"Content-Length: %d" % len(body), date_line(int(time.time())))
        first = b"HTTP/1.1 " + status
        head = parse_response_lines(first, lines, 0, self._names, self._bounds, b"GET")
        # These differ in every response, so parsing them would only flush the parser's cache.
        head.lines += rate_limit_lines(state)
        self._handler.reply(exchange, head, body, True)
