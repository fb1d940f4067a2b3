"""A queue in which tenants take turns and the platform never waits (contract 16.16)."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary


class TenantQueue:
    """Admits the work of one tenant at a time, round-robin.

    Placed in front of a shared lock, it keeps tenants' backlogs out of that lock's queue, so that
    the platform waits for at most one piece of a tenant's work.
    """

    def __init__(self) -> None:
        self._shared = asyncio.Lock()
        self._own: WeakValueDictionary[frozenset[str], asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def turn(self, tenants: frozenset[str] | None) -> AsyncIterator[None]:
        """Wait for the turn of a token's tenants. None stands for the platform."""
        if tenants is None:
            yield
            return
        async with self._own.setdefault(tenants, asyncio.Lock()), self._shared:
            yield
