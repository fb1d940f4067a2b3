"""Connects to the first of several addresses that answers, as in Happy Eyeballs (RFC 8305)."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from smartgw_hosts.tasks import cancel_and_wait, wait_at_most

HEAD_START_SECONDS: Final = 0.25
"""How long an address is tried alone before the next one is tried too (RFC 8305 5)."""
RETRY_SECONDS: Final = 1.0
STALL_SECONDS: Final = 2.0
"""How long a TLS handshake runs alone before the next address may start one too."""
SAME_ENDPOINT_SECONDS: Final = 4.0
"""How long one name has an endpoint to itself. A firewall may stall one name and pass another."""


class HandshakeTurns:
    """Lets the connections of a race shake hands one at a time.

    A gateway has several addresses, and a handshake at each would add to the load of a slow one.
    The turn passes on when a handshake fails or stalls. A stalled handshake can still win.
    """

    def __init__(self) -> None:
        self._endpoints: dict[tuple[str, int], asyncio.Event] = {}
        self._queue = asyncio.Lock()
        self._failed = asyncio.Event()
        self._taken_until = 0.0

    @asynccontextmanager
    async def connecting(self, host: str, port: int) -> AsyncIterator[None]:
        """Wait until another connection is needed, and keep others away from this endpoint."""
        earlier = self._endpoints.get((host, port))
        done = self._endpoints[host, port] = asyncio.Event()
        try:
            if earlier is not None:
                await wait_at_most(earlier, SAME_ENDPOINT_SECONDS)
            await self._wait()
            yield
        finally:
            done.set()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for the turn to shake hands."""
        await self._wait()
        until = self._taken_until = time.monotonic() + STALL_SECONDS
        try:
            yield
        except OSError:
            if self._taken_until == until:
                self._taken_until = 0.0
                self._failed.set()
            raise
        self._taken_until = time.monotonic() + STALL_SECONDS  # the race is about to end

    async def _wait(self) -> None:
        async with self._queue:  # keeps the order of preference
            while (remaining := self._taken_until - time.monotonic()) > 0:
                self._failed.clear()
                await wait_at_most(self._failed, remaining)


async def race[A, C](
    addresses: Sequence[A],
    connect: Callable[[A], Awaitable[C]],
    close: Callable[[C], None],
    errors: dict[A, OSError],
) -> C:
    """Return the first connection that succeeds, and close any others. Use a timeout.

    A failed address is retried for as long as another has not answered. Otherwise, a silent
    address would keep a host from noticing that a gateway has restarted.

    Args:
        addresses: Distinct addresses in order of preference.
        errors: Receives the error of each failed address, for use even after a timeout.

    Raises:
        OSError: Every address has failed. This is the error of the first.
    """
    connections: list[C] = []
    changed = asyncio.Event()

    async def keep_trying(address: A) -> None:
        while not connections:
            try:
                connections.append(await connect(address))
            except OSError as error:
                errors[address] = error
            finally:
                changed.set()
            await asyncio.sleep(RETRY_SECONDS)

    tasks: list[asyncio.Task[None]] = []
    try:
        try:
            while not connections:
                if len(errors) == len(addresses):
                    raise errors[addresses[0]]
                if len(tasks) < len(addresses):
                    tasks.append(asyncio.create_task(keep_trying(addresses[len(tasks)])))  # noqa: TID251 - the result is read below
                changed.clear()
                # Polling while a gateway is silent would cost more than the handshake.
                all_started = len(tasks) == len(addresses)
                await wait_at_most(changed, None if all_started else HEAD_START_SECONDS)
                for task in filter(asyncio.Task.done, tasks):
                    task.result()  # raises an unexpected error
        finally:
            await cancel_and_wait(*tasks)
        return connections.pop(0)
    finally:
        for connection in connections:
            close(connection)
