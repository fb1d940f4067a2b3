"""The agent's connections to one container, and the container's health."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from typing import Final, TypeVar

from smartgw_hosts.containers.model import Container
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.messages import APP_UNHEALTHY
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import DOWN_PROBE_INTERVAL, AppFailure, AppPool

MAX_PROBE_INTERVAL: Final = 5.0
PROBE_BACKOFF: Final = 1.05
"""Probes slow down while a container stays down, because there may be thousands of them. A start is
noticed within about 5% of the time that it took.
"""
DOWN_GRACE_SECONDS: Final = 30.0
"""How long a container may be down, for example while it starts, before that is a problem."""

_log = logging.getLogger(__name__)
_P = TypeVar("_P", bound=asyncio.Protocol)


class ContainerPool(AppPool):
    """A pool for one container, which is not `up` until it has passed its first check."""

    def __init__(self, container: Container) -> None:
        host, port = container.address
        provider = Provider(
            Address("http", host, port),
            host_header=container.host_header,
            check=container.health_path,
        )
        super().__init__(host, port, http2=container.http2, provider=provider)
        self.up = False
        self.fails_fast = True
        self._source = container.source
        self._down_since = time.monotonic()
        self._was_up = False
        self._connect_timeouts: set[asyncio.Timeout] = set()

    async def watch(self) -> None:
        """Run the health check, or else probe the container only while it is down.

        Idle containers need no probes, because the source reports when they stop.
        """
        if self._has_health_check:
            await self._watch_health()
        interval = DOWN_PROBE_INTERVAL
        while True:
            if self.up:
                self._wake.clear()
                await self._wake.wait()
                interval = DOWN_PROBE_INTERVAL
            with contextlib.suppress(OSError):
                await (self._probe_http2() if self._http2 else self._probe())
            self.first_result.set()
            await asyncio.sleep(interval)
            interval = min(PROBE_BACKOFF * interval, MAX_PROBE_INTERVAL)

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
        if self.reason == APP_UNHEALTHY:
            return "fails its health check; check the app's log and the label smartgw.health-path"
        failure = "does not respond to HTTP/2" if self._http2 else "does not respond"
        return (
            f"{failure} on port {self.port}; check the label smartgw.port, that the app listens on "
            "0.0.0.0, and that the agent can reach the container's network"
        )

    async def _open_transport(self, factory: Callable[[], _P]) -> tuple[asyncio.Transport, _P]:
        if not self._closed:
            async with asyncio.timeout(None) as timeout:
                self._connect_timeouts.add(timeout)
                try:
                    transport, protocol = await super()._open_transport(factory)
                finally:
                    self._connect_timeouts.discard(timeout)
            if not self._closed:
                return transport, protocol
            transport.abort()
        raise ConnectionRefusedError("the container is gone")

    def _log_state(self, failure: AppFailure | None) -> None:
        # A container that is starting or stopping is expected to refuse connections.
        if failure is None:
            if self._was_up:
                _log.info("%s at %s is back", self._source, self._address.authority)
        elif self._was_up and not self._closed:
            text = failure.text.partition(": ")[0]  # the rest is advice for a sidecar's options
            _log.warning("%s at %s %s", self._source, self._address.authority, text)

    def track_downtime(self) -> None:
        """Record a change of `up` for `problem`."""
        if self.up:
            self._was_up = True
            self._down_since = float("inf")
        else:
            self._down_since = min(self._down_since, time.monotonic())
