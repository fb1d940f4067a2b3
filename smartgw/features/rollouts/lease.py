"""The lease that elects the rollout leader (contract 16.19).

The lease is a key in a bucket with a short TTL, so no clocks are compared. Two leaders are harmless
because, as in 9.3, each step is a compare-and-swap on the previous step's revision.
"""

import asyncio
import time
from typing import Final

from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.interface import StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import BusRequests, KeyValue
from smartgw_hosts.bus.client import BusAway

RENEW_SECONDS: Final = 3.0
LOST_SECONDS: Final = BucketKind.LEASES.max_age
_ASK_SECONDS: Final = 1.0


class LeaderLease:
    """The leader lease for the gateway `holder`. `bucket` is the shared state's bucket."""

    def __init__(self, requests: BusRequests, bucket: str, replicas: int, holder: str) -> None:
        self._replicas = replicas
        self._holder = holder.encode()
        self._kv = KeyValue(requests, BucketKind.LEASES.bucket(bucket), BucketKind.LEASES)
        self._there = False
        self._revision = 0
        self._asked_at = float("-inf")
        self._asking = asyncio.Lock()

    @property
    def held(self) -> bool:
        """Whether this gateway is the leader."""
        return self._revision > 0 and time.monotonic() < self._asked_at + LOST_SECONDS

    async def claim(self) -> bool:
        """Acquire or renew the lease when due, and return `held`. Raises StateUnavailable."""
        async with self._asking:
            now = time.monotonic()
            if now >= self._asked_at + (RENEW_SECONDS if self._revision else _ASK_SECONDS):
                try:
                    self._revision = await self._write()
                    self._asked_at = now
                except (BusAway, JetStreamError) as error:
                    self._there = False
                    why = f"rollouts require write access to the bucket {self._kv.name}"
                    raise StateUnavailable(f"{why}: {error}") from None
        return self.held

    async def _write(self) -> int:
        """Write the lease and return its revision, or 0 if another gateway holds it."""
        if not self._there:
            await self._kv.create(self._replicas)
            self._there = True
        headers = jetstream.put_headers(of_key=self._revision if self.held else 0)
        return await self._kv.put(
            "rollouts", self._holder, headers, tolerate=jetstream.WRONG_SEQUENCE
        )
