"""Passes visitors' DNS queries to the API within the process, instead of over its Unix socket.

For an answer this small, the connection and the HTTP server would cost more than the operation.
The request reaches the same application, so it gets the same checks, charges and errors.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError, HttpRequestParser, RawRequestMessage
from aiohttp.streams import EMPTY_PAYLOAD

from smartgw.control.api.server import MAX_LINE_BYTES
from smartgw.proxy.limits.budgets import METERED_PATHS
from smartgw.proxy.local_reply import date_line
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw_hosts.http.heads import HeadLimits, parse_response_lines
from smartgw_hosts.tasks import cancel_and_wait

_MAX_IN_FLIGHT: Final = 64
"""Further queries use the socket, whose pool queues them fairly."""

Application = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _NoConnection:
    """What aiohttp reads from a request's connection."""

    ssl_context = peername = sockname = transport = None


class DirectQueries:
    """Answers the GET requests for the metered paths.

    `application` handles a request, as the `request_handler` of an aiohttp server does.
    """

    def __init__(self, handler: ExchangeHandler, application: Application) -> None:
        self._handler = handler
        self._application = application
        self._loop = asyncio.get_running_loop()
        self._parser = self._new_parser()
        self._names = headers.api_response_names()
        self._bounds = HeadLimits()
        self._tasks: set[asyncio.Task[None]] = set()

    def take(self, exchange: Exchange) -> bool:
        """Start answering a request for the gateway's API, or return False if it is no query."""
        request = exchange.request
        is_plain_get = request.method == b"GET" and not (request.length or request.expect)
        is_query = is_plain_get and request.target.partition(b"?")[0] in METERED_PATHS
        if not is_query or exchange.upgrade is not None or len(self._tasks) >= _MAX_IN_FLIGHT:
            return False
        lines = exchange.identity_lines(request)
        head = headers.upstream_head(request, lines, exchange.request_id, upgrade=None)
        try:
            ((message, _),), _, _ = self._parser.feed_data(head)
        except (HttpProcessingError, ValueError):
            self._parser = self._new_parser()
            return False  # the API's server has the error for a malformed request
        self._tasks.add(self._loop.create_task(self._answer(exchange, message)))
        return True

    async def stop(self) -> None:
        """Cancel the queries in progress."""
        await cancel_and_wait(*self._tasks)

    def _new_parser(self) -> HttpRequestParser:
        limit = MAX_LINE_BYTES
        protocol = cast("Any", _NoConnection)
        return HttpRequestParser(
            protocol, self._loop, limit, max_line_size=limit, max_field_size=limit
        )

    async def _answer(self, exchange: Exchange, message: RawRequestMessage) -> None:
        task = cast("asyncio.Task[None]", asyncio.current_task(self._loop))
        unused = cast("Any", _NoConnection)
        try:
            request = web.Request(message, EMPTY_PAYLOAD, unused, unused, task, self._loop)
            response = await self._application(request)
            if not exchange.stopped:
                self._deliver(exchange, cast("web.Response", response))
        except Exception as error:
            self._handler.crashed(exchange, error)
        finally:
            self._tasks.discard(task)

    def _deliver(self, exchange: Exchange, response: web.Response) -> None:
        body = cast("bytes", response.body)
        lines = [f"{name}: {value}".encode() for name, value in response.headers.items()]
        lines += (b"Content-Length: %d" % len(body), date_line(int(time.time())))
        first = f"HTTP/1.1 {response.status} {response.reason}".encode()
        head = parse_response_lines(first, lines, 0, self._names, self._bounds, b"GET")
        self._handler.reply(exchange, head, body, True)
