"""Holds the API requests that wait for a domain to go live."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from smartgw.base.fair_share import can_acquire_share
from smartgw.base.os import descriptors
from smartgw.control.api.responses import rate_limited

MAX_WAITERS: Final = 256
MAX_PER_TENANT: Final = 16
"""Half of the default `concurrent_requests` quota, so that a tenant can still check its domains."""
POLL_SECONDS: Final = 0.25


class Waiters:
    """Limits the waiting requests. One holder gets at most half of the available slots."""

    def __init__(self) -> None:
        self._counts = Counter[str]()

    async def wait(
        self, holder: str, is_done: Callable[[], bool], seconds: float, *, is_platform: bool = False
    ) -> None:
        """Return once `is_done` or after `seconds`. Raises ApiError if too many requests wait."""
        if not seconds or is_done():
            return
        # Most of the API's connections must remain available for other requests.
        limit = min(MAX_WAITERS, descriptors.auxiliary_file_limit() // 4)
        held = self._counts[holder]
        has_room = is_platform or held < MAX_PER_TENANT
        if not has_room or not can_acquire_share(limit, self._counts.total(), held):
            raise rate_limited(
                "too many requests are waiting for domains; omit `wait`, or use a webhook", 5
            )
        deadline = time.monotonic() + seconds
        self._counts[holder] += 1
        try:
            while time.monotonic() < deadline:
                await asyncio.sleep(POLL_SECONDS)
                if is_done():
                    return
        finally:
            self._counts -= Counter((holder,))
