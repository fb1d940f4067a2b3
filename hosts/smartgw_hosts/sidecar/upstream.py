"""The sidecar's pool of keep-alive connections to the app, which also tracks the app's state."""

import asyncio
import contextlib
import errno
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from smartgw_hosts import system
from smartgw_hosts.http.heads import (
    RequestHead,
)
from smartgw_hosts.listen_queue import SMALLEST_QUEUE
from smartgw_hosts.pinned_tls import key_hash
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.messages import APP_UNREACHABLE, APP_UNRESPONSIVE
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.sidecar.app_connection import AppConnection
from smartgw_hosts.sidecar.checks import (
    AppFailure,
    KeyMismatch,
    connect_failure,
    health_failure,
    host_header_advice,
)
from smartgw_hosts.sidecar.loopback import LOCALHOST, LoopbackAddresses
from smartgw_hosts.sidecar.options import format_pinned_key
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.tasks import wait_at_most

CONNECT_TIMEOUT: Final = 5.0
"""Timeout for connecting to the app."""
IDLE_TIMEOUT: Final = 1.5
"""How long an idle connection is kept. This is shorter than any common app server's keep-alive
timeout, because a request that races with the server's close is lost, and local connections are
cheap.
"""
MAX_IDLE_CONNECTIONS: Final = 1_024
"""Responses arrive in batches, so most connections of a busy host are idle at once for a moment.
With a limit below its number of concurrent requests, a host would reconnect for many of them.
"""
CONNECT_PROBE_INTERVAL: Final = 5.0
"""Interval between connection probes when no new connections have been made."""
DOWN_PROBE_INTERVAL: Final = 0.1
"""Probe interval while the app is down, short so that recovery is noticed quickly."""
REMOTE_PROBE_FACTOR: Final = 10
"""Multiplier for both probe intervals with TLS upstreams, to avoid loading a provider."""
CHECK_INTERVAL: Final = 2.0
"""Seconds from the start of one health check to the start of the next."""
CHECK_STREAK: Final = 2
"""Consecutive results needed to change the app's state, as for rule URLs."""
RESTART_SECONDS: Final = 30.0
"""For this long after the app closes its port, health checks are frequent and one pass suffices."""
PROBE_INTERVAL: Final = 60.0
"""Minimum seconds between two tests of whether the app rejects a Host header."""
BUFFER_BYTES: Final = 65_536
"""Write buffer size at which reading from the other side pauses."""

_log = logging.getLogger(__name__)

# Local resource exhaustion errors, which say nothing about the app's health.
_LOCAL_ERRNOS = frozenset(
    (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EAGAIN)
)


async def speaks_http2(reader: asyncio.StreamReader, transport: asyncio.WriteTransport) -> bool:
    """Return whether the app answers SETTINGS with SETTINGS (RFC 9113 3.4)."""
    if transport.is_closing():
        return False
    transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            frame = await reader.readexactly(9)
    except OSError, EOFError:
        return False
    return frame[3] == 4


class AppPool:
    """A pool of connections to the app at `host` and `port`.

    Attributes:
        up: whether the app accepts connections, speaks HTTP/2 if `http2` is set, and passes its
            health check if it has one.
        reason: why the app is not `up`, as a key of `UNREADY_REASONS`.
        on_change: called with `ready` when `up` or `reason` changes.
        fails_fast: reject requests while connections to the app time out. Requires `watch`.
        logs_state: log when the app goes down or comes back.
        first_result: set after the first result of `watch`.
        served_host: the Host header of the latest request that got status 2xx or 304, or empty.
        last_sent, last_answered: serial numbers of the latest request sent and answered.
        provider: rewrites requests, or None.
        http2: whether the app speaks HTTP/2.
        tls: the TLS context, or None for plaintext.
    """

    def __init__(
        self, host: str, port: int, *, http2: bool = False, provider: Provider | None = None
    ) -> None:
        self.host = host
        self.port = port
        self.provider = provider
        self.tls = None if provider is None else provider.tls
        self._server_name: str | None = None
        self.http2 = http2
        self._has_health_check = provider is not None and provider.check is not None
        if provider is not None and provider.address.socket and not system.HAS_UNIX_SOCKETS:
            raise ValueError("Unix sockets are not supported on Windows; use the app's port")
        self._address = Address("http", host, port) if provider is None else provider.address
        self._warned_of_redirect = False
        self._suspected_host = ""
        self._next_probe = -math.inf if provider and provider.probes_host_header else math.inf
        self._loopbacks = LoopbackAddresses() if provider is None else provider.loopbacks
        self._resolver = CachingResolver(lookup=partial(self._loopbacks.lookup, port))
        self.up = True
        self.reason = APP_UNREACHABLE
        self.on_change: Callable[[bool], None] = lambda _: None
        self.fails_fast = False
        self.logs_state = True
        self.first_result = asyncio.Event()
        self.served_host = b""
        self.last_sent = self.last_answered = 0
        self._open: set[AppConnection] = set()
        self._idle: list[AppConnection] = []
        self._prune_timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._connected_at = float("-inf")
        self._dialing = 0
        self._fastest_dial: float | None = None
        self._restarting_until = -math.inf
        self._probe_factor = 1 if self.tls is None else REMOTE_PROBE_FACTOR
        self._wake = asyncio.Event()

    @property
    def in_use(self) -> bool:
        """Whether a connection is open."""
        return bool(self._open)

    @property
    def is_closed(self) -> bool:
        """Whether the server is gone for good."""
        return self._closed

    @property
    def ready(self) -> bool:
        """Whether gateways should send requests to this host."""
        return self.up

    def for_request(self, request: RequestHead) -> AppPool:
        """Return the pool of the server for this request."""
        return self

    def take(self) -> AppConnection | None:
        """Return the most recently used idle connection that is still open, or None."""
        self._prune()
        if self._has_health_check and not self.up:
            return None
        while self._idle:
            connection = self._idle.pop()
            if connection.alive:
                return connection
            connection.transport.abort()
        return None

    async def connect(self) -> AppConnection:
        """Open a new connection. Raises OSError, including TimeoutError."""
        if self._has_health_check and not self.up:
            raise ConnectionRefusedError("the app fails its health check")
        if self.fails_fast and not self.up and self.reason == APP_UNRESPONSIVE:
            raise ConnectionRefusedError("connections to the app time out")
        _, connection = await self.dial(lambda: AppConnection(self))
        return connection

    async def dial[P: asyncio.Protocol](
        self, factory: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        """Open a connection with this protocol. Raises OSError, including TimeoutError."""
        started_at = time.monotonic()
        self._dialing += 1
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                opened_connection = await self._open_transport(factory)
        except OSError as error:
            # Ignore the failure if another connection has succeeded since this attempt started.
            if error.errno not in _LOCAL_ERRNOS and self._connected_at < started_at:
                self._set_state(connect_failure(error))
            raise
        finally:
            self._dialing -= 1
        self._connected_at = time.monotonic()
        self._fastest_dial = min(self._fastest_dial or math.inf, self._connected_at - started_at)
        if not self.http2 and not self._has_health_check:
            self._set_state(None)
        return opened_connection

    async def _open_transport[P: asyncio.Protocol](
        self, factory: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        provider = self.provider
        if provider is not None and provider.address.socket:
            loop = asyncio.get_running_loop()
            return await loop.create_unix_connection(factory, provider.address.socket)
        is_localhost = self.host == LOCALHOST
        settled = self._loopbacks.settled(self.port) if is_localhost else None
        may_be_full = system.IS_LINUX and len(self._open) + self._dialing > SMALLEST_QUEUE
        try:
            transport, protocol = await self._resolver.connect(
                factory,
                settled or self.host,
                self.port,
                self.tls,
                self._server_name or self.host,
                usual_seconds=self._fastest_dial if may_be_full else None,
            )
        except ConnectionRefusedError:
            if is_localhost and self._loopbacks.follow(self.port):
                return await self._open_transport(factory)
            raise
        if provider is not None and self.tls is not None and provider.pinned_keys:
            tls = None if transport.is_closing() else transport.get_extra_info("ssl_object")
            key = None if tls is None else key_hash(tls)
            if key not in provider.pinned_keys:
                transport.abort()
                if key is None:
                    raise ConnectionResetError("the app's public key cannot be read")
                raise KeyMismatch(f"has the key {format_pinned_key(key)}, which is not pinned")
        if is_localhost and (peer := transport.get_extra_info("peername")):
            self._loopbacks.connected(self.port, peer[0])
        return transport, protocol

    async def watch(self) -> None:
        """Check repeatedly whether the app accepts connections, while there are no requests."""
        if self._has_health_check:
            await self._watch_health()
        factor = self._probe_factor
        while True:
            if (
                not self.up
                or time.monotonic() - self._connected_at >= factor * CONNECT_PROBE_INTERVAL
            ):
                with contextlib.suppress(OSError):
                    await (self._probe_http2() if self.http2 else self._probe())
                self.first_result.set()
            await self._probe_host_header()
            self._wake.clear()
            if self.up:
                await wait_at_most(self._wake, CONNECT_PROBE_INTERVAL)
            await asyncio.sleep(factor * DOWN_PROBE_INTERVAL)

    async def _watch_health(self) -> None:
        """Run the health check forever. The app gets no requests before its first result."""
        assert self.provider is not None
        if not self.first_result.is_set():
            self.up = False
            self.on_change(self.ready)
        streak = 0
        passed_before = False
        while True:
            await self._wait_for_turn()
            due = time.monotonic() + self._check_interval()
            sent, answered = self.last_sent, self.last_answered
            try:
                failure = await health_failure(self.dial, self.provider, self._warn_of_redirect)
            except OSError as error:
                if error.errno in _LOCAL_ERRNOS:
                    await asyncio.sleep(CHECK_INTERVAL)
                    continue
                failure = connect_failure(error)
            # An app that is still answering earlier requests has not reached the check yet.
            is_queued = self.last_answered != answered and self.last_answered <= sent
            if self.up and is_queued and failure is not None and failure.reason == APP_UNRESPONSIVE:
                streak = 0
                continue
            passed = failure is None
            if passed != passed_before:
                streak = 0
            passed_before = passed
            streak = streak + 1 if self._changes_state(failure) else 0
            if not self.first_result.is_set():
                streak = 0
                if failure is not None:
                    self._log_state(failure)
                    if self._changes_state(failure):
                        self.reason = failure.reason
                        self.on_change(self.ready)
                else:
                    self.up = True
                    self.on_change(self.ready)
                self.first_result.set()
            elif streak >= CHECK_STREAK or (passed and self._is_restarting()):
                streak = 0
                self._set_state(failure)
            await self._probe_host_header()
            self._wake.clear()
            if not self._is_restarting():
                await wait_at_most(self._wake, max(0.0, due - time.monotonic()))
            if self._is_restarting():
                await asyncio.sleep(self._probe_factor * DOWN_PROBE_INTERVAL)

    async def _wait_for_turn(self) -> None:
        """Return when the next check may begin, which for a host's only app is at once."""

    def _check_interval(self) -> float:
        return CHECK_INTERVAL

    def _warn_of_redirect(self, text: str) -> None:
        if not self._warned_of_redirect:
            self._warned_of_redirect = True
            _log.warning("app at %s %s", self._address, text)

    def _is_restarting(self) -> bool:
        """Return whether the app closed its port a moment ago, so that requests may be waiting."""
        return not self.up and time.monotonic() < self._restarting_until

    def suspect_host_header(self, host: str) -> None:
        """Have `watch` test whether the app rejects this Host header, and log the fix if so."""
        now = time.monotonic()
        if now >= self._next_probe:
            self._next_probe = now + PROBE_INTERVAL
            self._suspected_host = host
            self._wake.set()

    async def _probe_host_header(self) -> None:
        if not self._suspected_host or not self.up:
            return
        assert self.provider is not None
        host = self._suspected_host
        self._suspected_host = ""
        with contextlib.suppress(OSError):
            if advice := await host_header_advice(self.dial, self.provider, host):
                self._next_probe = math.inf
                _log.warning("app at %s %s", self._address, advice)

    async def _probe(self) -> None:
        _, connection = await self.dial(lambda: AppConnection(self))
        self.keep(connection)

    async def _probe_http2(self) -> None:
        reader = asyncio.StreamReader()
        transport, _ = await self.dial(lambda: asyncio.StreamReaderProtocol(reader))
        with contextlib.closing(transport):
            speaks = await speaks_http2(reader, transport)
        fix = "remove --http2, or configure the app for HTTP/2 without TLS"
        failure = AppFailure(APP_UNREACHABLE, "does not respond to HTTP/2", fix)
        self._set_state(None if speaks else failure)

    def _changes_state(self, failure: AppFailure | None) -> bool:
        if failure is None:
            return not self.up
        return self.up or failure.reason != self.reason

    def _set_state(self, failure: AppFailure | None) -> None:
        """Record whether requests can reach the app, and log each change."""
        if not self._changes_state(failure):
            return
        if self.up and failure is not None:
            stopped = failure.reason == APP_UNREACHABLE
            self._restarting_until = time.monotonic() + RESTART_SECONDS if stopped else -math.inf
        self.up = failure is None
        if failure is not None:
            self.reason = failure.reason
            self._wake.set()
        self._log_state(failure)
        self.on_change(self.ready)

    def _log_state(self, failure: AppFailure | None) -> None:
        if not self.logs_state:
            return
        if failure is None:
            _log.info("app at %s is back", self._address)
        else:
            may_have_moved = self.host == LOCALHOST and failure.reason == APP_UNREACHABLE
            advice = self._loopbacks.advice(self.port) if may_have_moved else ""
            _log.warning("app at %s %s%s", self._address, failure.text, advice)

    def keep(self, connection: AppConnection) -> None:
        if self._closed or len(self._idle) >= MAX_IDLE_CONNECTIONS:
            connection.transport.abort()
            return
        connection.idle_since = time.monotonic()
        self._idle.append(connection)
        self._prune_later()

    def _prune_later(self) -> None:
        if self._idle and self._prune_timer is None:
            self._prune_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT, self._prune_due)

    def _prune_due(self) -> None:
        self._prune_timer = None
        self._prune()
        self._prune_later()

    def _prune(self) -> None:
        """Close connections that were idle for too long, oldest first."""
        limit = time.monotonic() - IDLE_TIMEOUT
        while self._idle and self._idle[0].idle_since < limit:
            self._idle.pop(0).transport.abort()

    def opened(self, connection: AppConnection) -> None:
        self._open.add(connection)

    def lost(self, connection: AppConnection) -> None:
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)

    def close(self) -> None:
        self._closed = True
        for connection in tuple(self._open):
            connection.transport.abort()
