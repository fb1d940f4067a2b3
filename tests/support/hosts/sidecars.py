"""Runs a sidecar on its own thread and event loop, so that blocking tests can use it."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from smartgw_hosts.sidecar import app_connection, checks, http, upstream
from smartgw_hosts.sidecar import raw as raw_module
from smartgw_hosts.sidecar import server as sidecar_module
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.write_guard import WriteGuard
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.challenges import responder
from tests.support.processes.servers import WAIT_TIMEOUT


class Clock:
    """The sidecar's monotonic clock, which tests advance instead of waiting."""

    def __init__(self) -> None:
        self.offset = 0.0

    def monotonic(self) -> float:
        """Return `time.monotonic()` plus the offset."""
        return time.monotonic() + self.offset


@dataclass(slots=True)
class RunningSidecar:
    """A running sidecar."""

    sidecar: Sidecar
    loop: asyncio.AbstractEventLoop
    port: int
    clock: Clock

    def connect(
        self, timeout: float = WAIT_TIMEOUT, receive_buffer: int | None = None
    ) -> Downstream:
        """Open a client connection to the sidecar."""
        address = ("127.0.0.1", self.port)
        return Downstream(address, timeout=timeout, receive_buffer=receive_buffer)

    def call(self, callback: Callable[[], object]) -> None:
        """Run a callback on the sidecar's event loop."""
        self.loop.call_soon_threadsafe(callback)

    def stop(self, grace: float) -> None:
        """Stop the sidecar gracefully and wait for it to finish."""
        asyncio.run_coroutine_threadsafe(self.sidecar.stop(grace), self.loop).result(WAIT_TIMEOUT)

    def advance_clock(self, seconds: float) -> None:
        """Advance the sidecar's clock and close the connections that have timed out."""

        async def sweep() -> None:
            self.clock.offset += seconds
            self.sidecar.sweep()

        asyncio.run_coroutine_threadsafe(sweep(), self.loop).result(WAIT_TIMEOUT)

    def wait_for_deadline(self, seconds: float) -> None:
        """Wait until reads have extended each connection's deadline to about `seconds` from now."""
        wait_until(
            lambda: seconds - 5 <= self._seconds_left() <= seconds,
            description=f"a deadline in {seconds} s",
        )

    def _seconds_left(self) -> float:
        async def seconds_left() -> float:
            deadlines = [connection.deadline for connection in self.sidecar._slots.all()]
            return min(deadlines, default=0.0) - self.clock.monotonic()

        return asyncio.run_coroutine_threadsafe(seconds_left(), self.loop).result(WAIT_TIMEOUT)


@contextmanager
def sidecar(
    to_port: int,
    *,
    raw: bool = False,
    http2: bool = False,
    connections: int = 100,
    guarded: tuple[Sequence[str], Sequence[str]] | None = None,
    on_app: Callable[[bool], None] | None = None,
    deployments: Mapping[str, str] | None = None,
    provider: Provider | None = None,
) -> Iterator[RunningSidecar]:
    """Run a sidecar in front of a loopback port, and fail if it leaks anything on exit.

    Args:
        guarded: The apps it serves, and the gateways it queries for the cluster list.
        on_app: Called with whether the app accepts connections.
        deployments: Deployments that have their own servers.
    """
    clock = Clock()
    started: list[RunningSidecar] = []
    ready = threading.Event()
    stop_requested = asyncio.Event()
    loop_errors: list[object] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.append(context))
        guard = None if guarded is None else WriteGuard("c1", lambda: guarded[0], guarded[1])
        instance = Sidecar(
            responder(),
            ("127.0.0.1", 0),
            ("127.0.0.1", to_port),
            raw,
            http2=http2,
            connections=connections,
            guard=guard,
            on_app=on_app,
            deployments=deployments,
            provider=provider,
        )
        await instance.start()
        if guard is not None:
            guard.start()
        started.append(RunningSidecar(instance, loop, instance.port, clock))
        ready.set()
        await stop_requested.wait()
        await instance.stop(0.05)
        if guard is not None:
            await guard.stop()

    thread = threading.Thread(target=lambda: asyncio.run(main()))
    with pytest.MonkeyPatch.context() as patch:
        for module in (sidecar_module, upstream, app_connection, checks, http, raw_module):
            patch.setattr(module, "time", clock)
        thread.start()
        assert ready.wait(WAIT_TIMEOUT)
        try:
            yield started[0]
        finally:
            started[0].call(stop_requested.set)
            thread.join(WAIT_TIMEOUT)
    assert not thread.is_alive()
    assert loop_errors == []
    assert started[0].sidecar.connections == 0
