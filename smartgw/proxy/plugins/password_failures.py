"""Counts the wrong passwords of each address, in Redis and in this process."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from smartgw.base.clock import SECOND
from smartgw.base.table_quota import TableQuota
from smartgw.proxy.limits.counter import monotonic_us
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import TenantTables
from smartgw.proxy.limits.window import CHECK_FAILED

# The remote CLI reads rules, and has no Redis client.
lazy from smartgw.proxy.limits.shared_counters import Check, SharedCounters

MAX_FAILURES: Final = 10
"""The wrong passwords that an address may send to one tenant's apps within `_SPAN`."""
_SPAN: Final = Span.of(600)
_UNLIMITED: Final = 1_000_000
"""The limit for recording a failure, which has already happened and must always be counted."""
_MAX_WINDOWS: Final = 200_000
"""Maximum windows per tenant. A process cannot hash enough passwords to fill them."""
_MAX_CACHED: Final = 4_096
"""Maximum entries per tenant in each cache."""


class TenantClient(NamedTuple):
    """A client, as one tenant sees it. `network` is a `client_ip_key`."""

    tenant: str
    network: str


class TenantCache[K, V]:
    """A bounded cache. A tenant at its quota evicts only its own entries."""

    def __init__(self) -> None:
        self._quota = TableQuota(_MAX_CACHED)
        self._entries: dict[str, dict[K, V]] = {}

    def get(self, tenant: str, key: K) -> V | None:
        """Return a tenant's value for a key, or None."""
        entries = self._entries.get(tenant)
        return None if entries is None else entries.get(key)

    def put(self, tenant: str, key: K, value: V) -> None:
        """Store a tenant's value for a key."""
        entries = self._entries.setdefault(tenant, {})
        if key not in entries:
            if not self._quota.available(tenant):
                self._quota.remove(tenant, len(entries))
                entries.clear()
            self._quota.add(tenant)
        entries[key] = value


class FailureCounts:
    """A sliding window of failures for each address. Without Redis, only this process's count."""

    def __init__(self, store: Callable[[], SharedCounters | None]) -> None:
        self._store = store
        self._tables = TenantTables(_MAX_WINDOWS)
        self._blocked_until: TenantCache[str, int] = TenantCache()

    def known_wait(self, address: TenantClient) -> int:
        """Return the seconds until an address may try again, as far as this process knows."""
        until = self._blocked_until.get(*address)
        return 0 if until is None else max(0, -((monotonic_us() - until) // SECOND))

    async def wait(self, address: TenantClient) -> int:
        """Return the seconds until an address may try again, by the cluster's count."""
        if seconds := self.known_wait(address):
            return seconds
        status, results = await self._submit(address, ("", MAX_FAILURES, 0))
        now = monotonic_us()
        wait = self._local_wait(address, now)
        if status != CHECK_FAILED:
            used, reset = results
            if used >= MAX_FAILURES:
                wait = max(wait, reset)
        if wait:
            self._blocked_until.put(*address, now + wait)
        return self.known_wait(address)

    async def count(self, address: TenantClient, fingerprint: str) -> None:
        """Count a wrong password, unless another process has counted the same `fingerprint`."""
        status, _ = await self._submit(address, (f" {fingerprint}", 1, 1), ("", _UNLIMITED, 1))
        is_repeated = status > 0
        if not is_repeated:
            now = monotonic_us()
            self._tables.evict_idle(now)
            window = self._tables.table(address.tenant, _SPAN).find(address.network, now)
            window.charge(now, 1, _UNLIMITED, _SPAN)
        await self.wait(address)  # so that `known_wait` includes this failure

    def _local_wait(self, address: TenantClient, now: int) -> int:
        window = self._tables.table(address.tenant, _SPAN).exclusive(address.network)
        if window is None:
            return 0
        window.settle(now, _SPAN)
        return window.wait(now, 1, MAX_FAILURES, _SPAN)

    async def _submit(
        self, address: TenantClient, *charges: tuple[str, int, int]
    ) -> tuple[int, Sequence[int]]:
        """Apply all charges in Redis or none. Each is a key suffix, a limit and the units."""
        store = self._store()
        if store is None:
            return CHECK_FAILED, ()
        key = f"{store.prefix}password {address.tenant} {address.network}"
        checks: list[Check] = [
            (key + suffix, limit, _SPAN.length, units, 0) for suffix, limit, units in charges
        ]
        reply: asyncio.Future[tuple[int, Sequence[int]]] = asyncio.Future()

        def on_reply(_: object, status: int, results: Sequence[int]) -> None:
            if not reply.cancelled():
                reply.set_result((status, results))

        if not store.submit(checks, on_reply, None, address.tenant):
            return CHECK_FAILED, ()
        return await reply
