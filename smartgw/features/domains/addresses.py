"""Finds the addresses that an apex domain's A and AAAA records must have."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

MAX_ADDRESSES: Final = 32
CACHE_SECONDS: Final = 30.0
LOOKUP_TIMEOUT: Final = 2.0


class GatewayAddresses:
    """Caches the addresses of the CNAME targets.

    They come from DNS, because a gateway behind NAT or a load balancer does not know them.

    Attributes:
        known: The result of the last successful lookup, sorted.
    """

    def __init__(self, resolve: Callable[[], Awaitable[Iterable[str]]]) -> None:
        self.known: tuple[str, ...] = ()
        self._resolve = resolve
        self._expires_at = 0.0
        self._lock = asyncio.Lock()

    async def refresh(self) -> bool:
        """Look up the addresses unless they are recent. Return whether they have changed."""
        before = self.known
        async with self._lock:
            if time.monotonic() >= self._expires_at:
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(LOOKUP_TIMEOUT):
                        found = await self._resolve()
                    self.known = tuple(sorted(found)[:MAX_ADDRESSES]) or self.known
                self._expires_at = time.monotonic() + CACHE_SECONDS
        return self.known != before
