"""Serves the API with aiohttp, on the internal listener and on a Unix socket for the data path.

Malformed requests get the standard JSON error. They are neither logged nor echoed, because anyone
who can reach the listener could fill the disk.

aiohttp has no public hooks for progress timeouts or connection limits, so this module uses private
ones. tests/integration/project/test_private_apis.py checks them.
"""

import asyncio
import contextlib
import importlib
import secrets
import socket
from asyncio import BaseTransport, Transport
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any, Final, cast

from aiohttp import web
from aiohttp.web_urldispatcher import MatchInfoError

from smartgw.base.fair_share import connection_key
from smartgw.base.os import descriptors
from smartgw.base.os.scratch import ENDPOINT_FILE, ScratchFolder, runtime_directory
from smartgw.control.api.application import Api
from smartgw.control.api.authentication import Operator
from smartgw.control.api.operations import Access
from smartgw.control.api.responses import CALLER, ApiError
from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.transport.timeouts import DeadlineChecker
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.tasks import Tasks


class ConnectionTable[T]:
    """Limits the number of connections. A new connection may evict an idle connection."""

    def __init__(self, max_connections: int) -> None:
        self._max_connections = max_connections
        self._max_per_client = max(1, max_connections - max(1, max_connections // 4))
        self._per_client: Counter[str] = Counter()
        self._busy: dict[T, str] = {}
        self._idle: dict[T, str] = {}
        """Maps idle connections to their client key, in the order in which they became idle."""

    def __len__(self) -> int:
        return len(self._idle) + len(self._busy)

    def add(self, connection: T, address: str) -> tuple[bool, T | None]:
        """Add a connection. Return whether it is accepted, and the connection to evict, if any."""
        holder, evicted = connection_key(address), None
        if self._per_client[holder] >= self._max_per_client:
            evicted = next(
                (other for other, other_holder in self._idle.items() if other_holder == holder),
                None,
            )
        elif len(self) >= self._max_connections:
            evicted = next(iter(self._idle), None)
        else:
            self._add(connection, holder)
            return True, None
        if evicted is None:
            return False, None
        self.remove(evicted)
        self._add(connection, holder)
        return True, evicted

    def mark_busy(self, connection: T) -> None:
        """Mark a connection as busy with a request."""
        if connection in self._idle:
            self._busy[connection] = self._idle.pop(connection)

    def mark_idle(self, connection: T) -> None:
        """Mark a connection as idle."""
        if connection in self._busy:
            self._idle[connection] = self._busy.pop(connection)

    def remove(self, connection: T) -> None:
        """Remove a closed connection. Unknown connections are ignored."""
        holder = self._idle.pop(connection, self._busy.pop(connection, None))
        if holder is not None:
            self._per_client[holder] -= 1
            if not self._per_client[holder]:
                del self._per_client[holder]

    def _add(self, connection: T, holder: str) -> None:
        self._idle[connection] = holder
        self._per_client[holder] += 1


# No operation has this many path segments, and aiohttp would do a lookup for each of thousands.
_MAX_PATH_SEGMENTS = 32
# Larger than the data path's limits, so that those limits are the effective ones.
_MAX_LINE_BYTES = 65_536
_BACKLOG: Final = 4_096
"""Holds the connections of several workers. A full Unix socket fails a connection at once."""
_CHECK_SECONDS: Final = 1.0
"""The interval between progress checks."""
_DRAIN_SECONDS: Final = 2.0
"""How long keep-alive connections may still send a request after a handover."""


class Runner(web.AppRunner):
    """Serves an application on sockets until `cleanup()` is called.

    `max_connections` is None if the caller limits connections itself.
    """

    def __init__(
        self,
        application: web.Application,
        timeouts: TimeoutsConfig,
        max_connections: int | None = None,
    ) -> None:
        self._timeouts = timeouts
        self._max_connections = max_connections
        super().__init__(
            application,
            access_log=None,
            shutdown_timeout=1.0,
            max_line_size=_MAX_LINE_BYTES,
            max_field_size=_MAX_LINE_BYTES,
            # No operation accepts an encoded body, and invalid compressed data must not raise an
            # error.
            auto_decompress=False,
        )

        application.router.__class__ = _Router

    async def _make_server(self) -> web.Server:
        server = await super()._make_server()
        server.__class__ = _Server
        cast(_Server, server).start_monitoring(self._timeouts, self._max_connections)
        return server

    def configure(self, timeouts: TimeoutsConfig) -> None:
        """Change the timeouts."""
        self._timeouts = timeouts
        if self.server is not None:
            cast(_Server, self.server).configure(timeouts)

    async def drain(self) -> None:
        """Close open connections gracefully, without dropping a request."""
        # Run the shutdown hooks twice: once to end the open dashboard streams, and again for any
        # that were opened during the drain.
        await self.shutdown()
        await cast(_Server, self.server).drain()
        await self.shutdown()

    async def cleanup(self) -> None:
        if self.server is not None:
            cast(_Server, self.server).watch.stop()
        await super().cleanup()


async def serve_on(
    application: web.Application,
    sock: socket.socket,
    timeouts: TimeoutsConfig,
    max_connections: int,
) -> Runner:
    """Serve an application on a bound socket. `cleanup()` stops it and leaves the socket open."""
    runner = Runner(application, timeouts, max_connections)
    await runner.setup()
    await web.SockSite(runner, sock.dup(), backlog=_BACKLOG).start()
    return runner


def _caches_of(*modules: str) -> list[Any]:
    return [
        function
        for module in modules
        for function in [*vars(importlib.import_module(module)).values()]
        if hasattr(type(function), "cache_clear")
    ]


_URL_CACHES: Final = _caches_of("urllib.parse", "yarl._parse", "yarl._url")
_LIBRARY_CACHES: Final = _URL_CACHES + _caches_of("aiohttp.helpers")
_MAX_CACHED_CONTENT_TYPE: Final = 200


def _clear_library_caches(request: web.BaseRequest | None = None) -> None:
    """Make libraries forget the URLs and content types of past requests.

    They limit the number of entries but not their size, and a parsed query can take megabytes.
    Short content types stay, because parsing one costs as much as handling a small request.
    """
    is_short = request is not None and (
        len(request.headers.get("Content-Type", "")) <= _MAX_CACHED_CONTENT_TYPE
    )
    for function in _URL_CACHES if is_short else _LIBRARY_CACHES:
        function.cache_clear()


class _Router(web.UrlDispatcher):
    async def resolve(self, request: web.Request) -> web.UrlMappingMatchInfo:
        if request.rel_url.raw_path.count("/") > _MAX_PATH_SEGMENTS:
            return MatchInfoError(web.HTTPNotFound())
        return await super().resolve(request)


class _Server(web.Server):
    """An aiohttp server with timeouts (`watch`) and a connection limit (`table`)."""

    timeouts: TimeoutsConfig
    watch: DeadlineChecker
    table: ConnectionTable[_Connection] | None
    draining = False

    def start_monitoring(self, timeouts: TimeoutsConfig, max_connections: int | None) -> None:
        """Start enforcing timeouts and the connection limit."""
        self.watch = DeadlineChecker(self._loop, _CHECK_SECONDS)
        self.table = None if max_connections is None else ConnectionTable(max_connections)
        self.configure(timeouts)
        self.watch.start()

    def configure(self, timeouts: TimeoutsConfig) -> None:
        """Change the timeouts."""
        self.timeouts = timeouts
        shortest = min(
            timeouts.request_headers,
            timeouts.request_body_idle,
            timeouts.keepalive,
            timeouts.response_body_idle,
        )
        self.watch.configure(min(_CHECK_SECONDS, shortest))

    def __call__(self) -> web.RequestHandler:
        return _Connection(self, loop=self._loop, **self._kwargs)

    async def drain(self) -> None:
        """Close each connection after its next response, then close any that remain idle.

        Closing them immediately would drop requests that are in transit.
        """
        self.draining = True
        until = self._loop.time() + _DRAIN_SECONDS
        while self.connections and self._loop.time() < until:  # noqa: ASYNC110 - aiohttp offers no event for this
            await asyncio.sleep(0.05)
        for connection in self.connections:
            cast(_Connection, connection).close_if_idle()


class _Connection(web.RequestHandler):
    """An API connection. `deadline` is the time of its next progress check."""

    __slots__ = (
        "_active_request",
        "_head_started",
        "_last_read_at",
        "_last_write_at",
        "_server",
        "_socket_transport",
        "_unsent",
        "deadline",
    )

    _socket_transport: Transport

    def __init__(self, server: _Server, **options: Any) -> None:
        super().__init__(server, **options)
        self._server = server
        self._active_request: web.BaseRequest | None = None
        self._head_started = False  # Part of a request head has arrived.
        self._last_read_at = self._last_write_at = self.deadline = 0.0
        self._unsent = 0

    def connection_made(self, transport: BaseTransport) -> None:
        super().connection_made(transport)
        server, self._socket_transport = self._server, cast(Transport, transport)
        self._last_read_at = self._loop.time()
        self.deadline = self._last_read_at + server.timeouts.request_headers
        server.watch.add(self)
        if server.table is not None:
            accepted, evicted = server.table.add(self, str((self.peername or "-")[0]))
            if evicted is not None:
                evicted.abort()
            if not accepted:
                self.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.watch.discard(self)
        if self._server.table is not None:
            self._server.table.remove(self)
        super().connection_lost(exc)
        _clear_library_caches()

    def abort(self) -> None:
        """Abort the connection. Unsent data is lost."""
        self._server.watch.discard(self)
        self.force_close()
        self._socket_transport.abort()

    def close_if_idle(self) -> None:
        if self._active_request is None and not self._head_started:
            self.force_close()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if self._server.draining:
            resp.force_close()
        return await super().finish_response(request, resp, start_time)

    def expire(self, now: float) -> None:
        """Abort the connection if its request or its response makes no progress."""
        request, timeouts = self._active_request, self._server.timeouts
        unsent = self._socket_transport.get_write_buffer_size()
        if unsent != self._unsent:
            self._unsent = unsent
            self._last_write_at = now
        client_reading = unsent > 0 and now < self._last_write_at + timeouts.response_body_idle
        if request is None:
            timed_out, complete = not client_reading, False
        else:
            complete = request.content.is_eof()
            stalled = not complete and now >= self._last_read_at + timeouts.request_body_idle
            timed_out = stalled or (unsent > 0 and not client_reading)
        if timed_out:
            self.abort()
        else:
            is_anonymous = request is not None and CALLER not in request
            self._schedule_check(complete=complete and not is_anonymous)
            if is_anonymous and unsent and self._server.table is not None:
                # An unread public response must not keep an authenticated caller from connecting.
                self._server.table.mark_idle(self)

    def _schedule_check(self, *, complete: bool) -> None:
        self.deadline = self._loop.time() + _CHECK_SECONDS
        if complete and self._server.table is not None:
            # Until the request is complete, the connection can be evicted as if it were idle.
            self._server.table.mark_busy(self)

    async def _handle_request(
        self,
        request: web.BaseRequest,
        start_time: float | None,
        request_handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
    ) -> tuple[web.StreamResponse, bool]:
        self._active_request = request
        self._last_write_at = self._loop.time()
        self._schedule_check(complete=request.content.is_eof())
        try:
            return await super()._handle_request(request, start_time, request_handler)
        finally:
            _clear_library_caches(request)
            self._active_request = None
            self._head_started = False
            self.deadline = self._loop.time() + self._server.timeouts.keepalive
            if self._server.table is not None:
                self._server.table.mark_idle(self)

    def data_received(self, data: bytes) -> None:
        self._last_read_at = self._loop.time()
        if self._active_request is None and not self._head_started:
            self._head_started = True
            self.deadline = self._last_read_at + self._server.timeouts.request_headers
        super().data_received(data)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if status >= 500:
            # Log internal errors, as the middleware does.
            return super().handle_error(request, status, exc, message)
        error = ApiError(status, "bad_request", "malformed HTTP request")
        request_id = secrets.token_hex(16)
        response = error.response(request_id)
        response.headers.update(
            {"X-Request-Id": request_id, "Cache-Control": "no-store", "Server": "smartgw"}
        )
        response.force_close()
        return response


_TOKEN_RETRY_SECONDS = 2.0
_OLD_SOCKET_GRACE_SECONDS = 5.0


def _usable(timeouts: TimeoutsConfig) -> TimeoutsConfig:
    """Return timeouts of at least a second, so that the local operator can repair shorter ones."""
    return TimeoutsConfig(**{name: max(1.0, seconds) for name, seconds in timeouts})


class ApiListeners:
    """The API's two listeners.

    Args:
        host: The address of the internal listener.
        state: The directory for the operator token, or None to use a temporary directory.
        timeouts: The timeouts for stalled connections.
    """

    def __init__(
        self, api: Api, operator: Operator, host: str, state: Path | None, timeouts: TimeoutsConfig
    ) -> None:
        self._timeouts = timeouts
        self._api = api
        self._operator = operator
        self._host = host
        self._state = state
        self._internal: Runner | None = None
        self._public: Runner | None = None
        self._served: list[tuple[str, Access]] = []
        self._path = ""
        self._numbers = count()
        self._tasks = Tasks()
        self._draining: asyncio.Task[None] | None = None
        self._folder: ScratchFolder | None = None
        self._token_retry: asyncio.TimerHandle | None = None

    async def open_internal(self, sock: socket.socket) -> None:
        """Start the internal listener on a bound socket, which remains open after `close`."""
        self.write_token(sock)
        api, max_connections = self._api.internal(self._host), descriptors.auxiliary_file_limit()
        self._internal = await serve_on(api, sock, _usable(self._timeouts), max_connections)

    def write_token(self, sock: socket.socket) -> None:
        """Write the operator's token file for the internal listener on this socket.

        This is repeated until the file is in the state directory, whose disk may be full, because
        that is where a supervisor learns that this process is serving.
        """
        self._cancel_token_retry()
        scratch_dir = self._scratch_dir()
        folders = [scratch_dir] if self._state is None else [self._state, scratch_dir]
        address = format_authority(*sock.getsockname()[:2])
        self._operator.write(folders, address)
        with contextlib.suppress(OSError):  # on failure, CLI commands need --endpoint
            write_atomic(
                scratch_dir / ENDPOINT_FILE, f"{address} {self._api.installation_id}\n", sync=False
            )
        if self._operator.path is None or self._operator.path.parent != folders[0]:
            loop = asyncio.get_running_loop()
            self._token_retry = loop.call_later(_TOKEN_RETRY_SECONDS, self.write_token, sock)

    def _cancel_token_retry(self) -> None:
        if self._token_retry is not None:
            self._token_retry.cancel()

    def configure(self, timeouts: TimeoutsConfig) -> None:
        """Change the timeouts."""
        self._timeouts = timeouts
        if self._internal is not None:
            self._internal.configure(_usable(timeouts))
        if self._public is not None:
            self._public.configure(timeouts)

    async def close_internal(self) -> None:
        """Stop accepting on the internal listener. Requests in progress still complete."""
        self._cancel_token_retry()
        self._operator.remove()
        if self._internal is not None:
            for site in list(self._internal.sites):
                await site.stop()
            self._draining = self._tasks.once(self._internal.drain(), name="API drain")

    async def drained(self) -> None:
        """Wait up to two seconds for the remaining requests after `close_internal`."""
        if self._draining is not None:
            await asyncio.wait([self._draining])

    async def open_public(self, *, control: bool) -> str:
        """Start the Unix socket for the data path if necessary, and return its path."""
        operations = self._api.operations(internal=False, control=control)
        served = [(operation.name, operation.current_access) for operation, _ in operations]
        if self._served != served:
            if self._public is not None:
                self._tasks.once(self._cleanup_later(self._public), name="API socket cleanup")
            self._public = Runner(self._api.public(control=control), self._timeouts)
            await self._public.setup()
            # Use a new path, so that the old socket keeps serving until the data path has switched.
            self._path = str(self._scratch_dir() / f"api-{next(self._numbers)}.sock")
            await web.UnixSite(self._public, self._path, backlog=_BACKLOG).start()
            self._served = served
        return self._path

    async def close(self) -> None:
        """Stop both listeners."""
        self._cancel_token_retry()
        self._operator.remove()
        await self._tasks.stop()
        for runner in (self._internal, self._public):
            if runner is not None:
                await runner.cleanup()
        if self._folder is not None:
            self._folder.remove()

    async def _cleanup_later(self, runner: Runner) -> None:
        """Stop the pre-reload application once the data path has had time to switch."""
        try:
            await asyncio.sleep(_OLD_SOCKET_GRACE_SECONDS)
        finally:
            await runner.cleanup()

    def _scratch_dir(self) -> Path:
        if self._folder is None:
            self._folder = ScratchFolder(runtime_directory())  # /tmp may be on a full disk
        return self._folder.path
