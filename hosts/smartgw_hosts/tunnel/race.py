"""Connects to the first of several addresses that answers, as in Happy Eyeballs (RFC 8305)."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from smartgw_hosts.tasks import cancel_and_wait, wait_at_most

A = TypeVar("A")
C = TypeVar("C")

HEAD_START_SECONDS: Final = 0.25
"""How long an address is tried alone before the next one is tried too (RFC 8305 5)."""
RETRY_SECONDS: Final = 1.0


async def race(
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
            changed.set()
            await asyncio.sleep(RETRY_SECONDS)

    tasks: list[asyncio.Task[None]] = []
    try:
        try:
            while not connections:
                if len(errors) == len(addresses):
                    raise errors[addresses[0]]
                if len(tasks) < len(addresses):
                    tasks.append(asyncio.create_task(keep_trying(addresses[len(tasks)])))
                changed.clear()
                await wait_at_most(changed, HEAD_START_SECONDS)
                for task in filter(asyncio.Task.done, tasks):
                    task.result()  # raises an unexpected error
        finally:
            await cancel_and_wait(*tasks)
        return connections.pop(0)
    finally:
        for connection in connections:
            close(connection)
