"""The agent's connections to one container, and the container's health."""

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Callable, Collection
from functools import lru_cache
from typing import Final

from smartgw_hosts.containers.app_file import source_of
from smartgw_hosts.containers.model import Container
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.pinned_tls import unverified_tls
from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNREACHABLE
from smartgw_hosts.sidecar.checks import AppFailure
from smartgw_hosts.sidecar.options import AppAddress
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import DOWN_PROBE_INTERVAL, AppPool
from smartgw_hosts.tasks import wait_at_most
from smartgw_hosts.tunnel.inventory import NO_RESPONSE

MAX_PROBE_INTERVAL: Final = 5.0
PROBE_BACKOFF: Final = 1.05
"""Probes slow down while a container stays down, because there may be thousands of them. A start is
noticed within about 5% of the time that it took.
"""
SLEEPING_PROBE_INTERVAL: Final = 60.0
SLEEPING_PROBE_BACKOFF: Final = 2.0
"""For an app that sleeps. A waiting request makes its probes frequent again."""
_WANTED_SECONDS: Final = 3.0
_STOP_SECONDS: Final = 60.0
_LISTENERS_MAX_AGE: Final = 1.0
"""Reading the kernel's list of sockets for each of a thousand apps would block for seconds."""
DOWN_GRACE_SECONDS: Final = 30.0
"""How long a container may be down, for example while it starts, before that is a problem."""

_log = logging.getLogger(__name__)


# Loading the system's CAs takes tens of milliseconds, so containers share their contexts.
@lru_cache(maxsize=8)
def _tls_context(*, verify: bool, ca: str, check_hostname: bool, http2: bool) -> ssl.SSLContext:
    context = unverified_tls()
    context.set_alpn_protocols(["h2" if http2 else "http/1.1"])
    if verify:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.check_hostname = check_hostname
        if ca:
            # An unreadable CA is not trusted, which each handshake then reports.
            with contextlib.suppress(ssl.SSLError):
                context.load_verify_locations(cadata=ca)
        else:
            context.load_default_certs()
    return context


def _has_alt_name(transport: asyncio.Transport, wanted: Collection[tuple[str, str]]) -> bool:
    """Return whether the peer's certificate is valid for one of the subject alternative names."""
    tls = None if transport.is_closing() else transport.get_extra_info("ssl_object")
    names = () if tls is None else tls.getpeercert().get("subjectAltName", ())
    present = {(kind, name.lower() if kind == "DNS" else name) for kind, name in names}
    wildcards = [(kind, "*." + name.partition(".")[2]) for kind, name in wanted if kind == "DNS"]
    return not present.isdisjoint([*wanted, *wildcards])


class ContainerPool(AppPool):
    """A pool for one container, which is not `up` until it has passed its first check.

    Attributes:
        find_substitute: returns the pool that takes over a removed container's uploads, if any.
        has_idle_time: whether the app asks to sleep, and the agent is not what stops it.
        turns: the queue for beginning a check, which all pools of an agent share.
    """

    def __init__(self, container: Container) -> None:
        host, port = container.address
        provider = Provider(
            AppAddress("http", host, port, socket=container.socket),
            host_header=container.host_header,
            check=container.health_path,
        )
        provider.loopbacks.max_age = _LISTENERS_MAX_AGE
        super().__init__(host, port, http2=container.http2, provider=provider)
        self.up = False
        self.fails_fast = True
        self.find_substitute: Callable[[], AppPool | None] | None = None
        self.has_idle_time = False
        self.turns = asyncio.Lock()
        self._was_idle = False
        self._wanted_until = self._stop_expected_until = 0.0
        self._source = container.source
        self._down_since = time.monotonic()
        self._was_up = False
        self._connect_timeouts: set[asyncio.Timeout] = set()
        self._alt_names: Collection[tuple[str, str]] = ()
        self._tls_error = ""
        if (tls := container.tls) is not None:
            self.tls = _tls_context(
                verify=tls.verify,
                ca=tls.ca,
                check_hostname=not tls.alt_names,
                http2=container.http2,
            )
            self._server_name = tls.server_name or host
            self._alt_names = tls.alt_names

    @property
    def sleeps(self) -> bool:
        """Whether the app is expected to be down, and to start only when a request waits."""
        return self.has_idle_time or self._was_idle

    def for_request(self, request: RequestHead) -> AppPool:
        substitute = None if self.find_substitute is None else self.find_substitute()
        return substitute or self

    async def watch(self) -> None:
        """Run the health check, or else probe the container only while it is down.

        Idle containers need no probes, because the source or a request shows when they stop.
        """
        if self._has_health_check:
            await self._watch_health()
        interval = DOWN_PROBE_INTERVAL
        while True:
            if self.up and time.monotonic() >= self._stop_expected_until:
                self._wake.clear()
                await self._wake.wait()
                interval = DOWN_PROBE_INTERVAL
            await self._wait_for_turn()
            with contextlib.suppress(OSError):
                await (self._probe_http2() if self.http2 else self._probe())
            self.first_result.set()
            if self._is_wanted():
                interval = DOWN_PROBE_INTERVAL
            self._wake.clear()
            await wait_at_most(self._wake, interval)
            if self.sleeps:
                interval = min(SLEEPING_PROBE_BACKOFF * interval, SLEEPING_PROBE_INTERVAL)
            else:
                interval = min(PROBE_BACKOFF * interval, MAX_PROBE_INTERVAL)

    async def _wait_for_turn(self) -> None:
        """Let only one check begin in each iteration of the event loop.

        A thousand checks at once slow each other down until all of them time out, again and again.
        A turn ends when its check begins, so a silent container delays no other.
        """
        if not self._is_wanted():
            async with self.turns:
                await asyncio.sleep(0)

    def expect_start(self) -> None:
        """Notice a start in the next seconds at once, because requests are waiting."""
        was_wanted = self._is_wanted()
        self._wanted_until = time.monotonic() + _WANTED_SECONDS
        if not (self.up or was_wanted):
            self._wake.set()

    def expect_stop(self) -> None:
        """Notice without a request when a webhook's receiver stops the app."""
        self._was_idle = True
        self._stop_expected_until = time.monotonic() + _STOP_SECONDS
        self._wake.set()

    def _is_wanted(self) -> bool:
        return not self.up and time.monotonic() < self._wanted_until

    def _is_restarting(self) -> bool:
        return self._is_wanted() or (not self.sleeps and super()._is_restarting())

    def _check_interval(self) -> float:
        is_stopped = self.reason == APP_UNREACHABLE and not self.up
        is_asleep = self.sleeps and time.monotonic() - self._down_since >= DOWN_GRACE_SECONDS
        return SLEEPING_PROBE_INTERVAL if is_stopped and is_asleep else super()._check_interval()

    def retire(self) -> None:
        """Stop connecting and reusing connections, but let requests in progress finish.

        Pending connection attempts fail at once, because the next container may get this address.
        """
        self._closed = True
        for connection in self._idle:
            connection.transport.abort()
        self._idle.clear()
        for timeout in self._connect_timeouts:
            timeout.reschedule(0)
        self._connect_timeouts.clear()

    def problem(self, now: float) -> str | None:
        """Return the likely mistake if the container has been down for a long time."""
        if self.up or now - self._down_since < DOWN_GRACE_SECONDS:
            return None
        if self.sleeps and self.reason == APP_UNREACHABLE and not self._tls_error:
            return None
        if self._tls_error:
            return (
                f"fails the TLS handshake on port {self.port} ({self._tls_error}); check that the "
                "port speaks TLS, and the CA and names of its certificate"
            )
        if self.reason == APP_UNHEALTHY:
            return "fails its health check; check the app's log and the label smartgw.health-path"
        failure = f"{NO_RESPONSE} to HTTP/2" if self.http2 else NO_RESPONSE
        if self._source.startswith(source_of("")):
            return f"{failure} at its address; start the app, or correct the file"
        return (
            f"{failure} on port {self.port}; check the label smartgw.port, that the app listens on "
            "0.0.0.0, and that the agent can reach the container's network"
        )

    async def _open_transport[P: asyncio.Protocol](
        self, factory: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        if not self._closed:
            async with asyncio.timeout(None) as timeout:
                self._connect_timeouts.add(timeout)
                try:
                    transport, protocol = await self._open_verified(factory)
                finally:
                    self._connect_timeouts.discard(timeout)
            if not self._closed:
                return transport, protocol
            transport.abort()
        raise ConnectionRefusedError("the container is gone")

    async def _open_verified[P: asyncio.Protocol](
        self, factory: Callable[[], P]
    ) -> tuple[asyncio.Transport, P]:
        try:
            transport, protocol = await super()._open_transport(factory)
        except OSError as error:
            self._tls_error = getattr(error, "verify_message", "") or getattr(error, "reason", "")
            raise
        if self._alt_names and not _has_alt_name(transport, self._alt_names):
            transport.abort()
            self._tls_error = "none of the subjectAltNames match"
            raise ConnectionAbortedError(self._tls_error)
        self._tls_error = ""
        return transport, protocol

    def _log_state(self, failure: AppFailure | None) -> None:
        # A container that is starting or stopping is expected to refuse connections.
        if failure is None:
            if self._was_up:
                _log.info("%s at %s is back", self._source, self._address.authority)
        elif self._was_up and not (self._closed or self.sleeps):
            _log.warning("%s at %s %s", self._source, self._address.authority, failure.problem)

    def track_downtime(self) -> None:
        """Record a change of `up` for `problem`."""
        if self.up:
            if self._down_since < float("inf"):  # it has woken, and may never sleep again
                self._was_idle = False
                self._stop_expected_until = 0.0
            self._was_up = True
            self._down_since = float("inf")
        else:
            self._down_since = min(self._down_since, time.monotonic())
