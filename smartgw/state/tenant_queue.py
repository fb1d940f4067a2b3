"""A fair queue for tenants, in which the platform never waits."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from smartgw.base.os.executor import BackgroundExecutor


class TenantQueue:
    """Admits work from one tenant at a time, round-robin.

    When placed in front of a shared lock, it keeps tenants' backlogs out of that lock's queue, so
    that the platform waits for at most one tenant operation.
    """

    def __init__(self) -> None:
        self._shared = asyncio.Lock()
        self._per_tenant: WeakValueDictionary[frozenset[str], asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def admit(self, tenants: frozenset[str] | None) -> AsyncIterator[None]:
        """Wait until these tenants are admitted. None stands for the platform, which
        never waits.
        """
        if tenants is None:
            yield
            return
        async with self._per_tenant.setdefault(tenants, asyncio.Lock()), self._shared:
            yield


class TenantExecutor:
    """Runs CPU-heavy work for API calls in threads: one for the platform, one for all tenants."""

    def __init__(self) -> None:
        self._platform = BackgroundExecutor()
        self._tenants = BackgroundExecutor()
        self._queue = TenantQueue()

    async def run[**P, T](
        self,
        tenants: frozenset[str] | None,
        work: Callable[P, T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Run `work` on the tenants' thread, or on the platform's thread if `tenants` is None."""
        executor = self._platform if tenants is None else self._tenants
        async with self._queue.admit(tenants):
            return await executor.run(work, *args, **kwargs)
