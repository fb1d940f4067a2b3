"""Limits the API requests of tenants, and keeps them out of the operator's way (contract 16.16).

These quotas are counted per gateway. Tokens of the platform are exempt.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import cached_property
from typing import Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from smartgw.base.clock import SECOND
from smartgw.base.fair_share import may_have_more
from smartgw.base.os import descriptors
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.control.api.responses import ApiError
from smartgw.features.tenants.entitlements import tenant_in
from smartgw.features.tenants.quotas import Quota, exceeded_message
from smartgw.features.tenants.records import Tenant
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table
from smartgw.proxy.limits.window import NEVER
from smartgw.state.interface import DurableState
from smartgw.state.tenant_queue import TenantQueue

P = ParamSpec("P")
T = TypeVar("T")

_MINUTE: Final = Span.of(60)
_MAX_WINDOWS: Final = 20_000
_UNITS: Final = {Quota.WRITES_PER_MINUTE: 1, Quota.WRITE_BYTES_PER_MINUTE: 1_024}
"""The granularity of each rate. A window takes memory in proportion to the units it counts."""


class TenantAdmission:
    """Enforces the quotas on API requests. A token with several tenants is charged to each.

    Args:
        durable: returns the store with the records of tenants, or None without one.
        at_listener: the requests in progress at each listener, if shared with another instance.
    """

    def __init__(
        self, durable: Callable[[], DurableState | None], at_listener: Counter[bool] | None = None
    ) -> None:
        self._durable = durable
        self._windows = Table(_MINUTE, _MAX_WINDOWS)
        self._in_progress: Counter[str] = Counter()
        self._at_listener: Counter[bool] = Counter() if at_listener is None else at_listener
        self._large: WeakValueDictionary[frozenset[str], asyncio.Lock] = WeakValueDictionary()

    @cached_property
    def sessions(self) -> "TenantAdmission":
        """The accounts for sessions that call a tenant's apps.

        They are separate because any signed-in user could otherwise use up the tenant's quotas.
        """
        return TenantAdmission(self._durable, self._at_listener)

    @cached_property
    def remote_gateways(self) -> "TenantAdmission":
        """The accounts for a tenant's remote gateways, whose long polls are always in progress."""
        return TenantAdmission(self._durable, self._at_listener)

    @contextmanager
    def request(
        self, tenants: frozenset[str], *, internal: bool, fair_share_only: bool = False
    ) -> Iterator[None]:
        """Count a request while it is in progress.

        Args:
            internal: which listener's connection it occupies. Tenants together get half of a
                listener's connections, so that the operator can always connect.
            fair_share_only: do not apply the quota `concurrent_requests`.

        Raises:
            ApiError: 429 if too many requests are in progress.
        """
        names = _names(tenants)
        shared = max(1, descriptors.auxiliary() // 2)
        for name in names:
            usage = self._in_progress[name]
            limit = self._tenant(name).limit(Quota.CONCURRENT_REQUESTS)
            if usage >= limit and not fair_share_only:
                quota = Quota.CONCURRENT_REQUESTS
                raise _exceeded(name, quota, limit=limit, usage=usage, more=1, retry_after=1)
            if not may_have_more(shared, self._at_listener[internal], usage):
                message = "Too many API requests of tenants are in progress. Retry later."
                raise ApiError(429, "rate_limited", message, fields={"Retry-After": "1"})
        self._in_progress.update(names)
        self._at_listener[internal] += 1
        try:
            yield
        finally:
            self._in_progress -= Counter(names)
            self._at_listener[internal] -= 1

    @asynccontextmanager
    async def large_write(self, tenants: frozenset[str]) -> AsyncIterator[None]:
        """Wait until the previous large write of these tenants has ended."""
        async with self._large.setdefault(tenants, asyncio.Lock()):
            yield

    def check_size(self, tenants: frozenset[str], size: int) -> None:
        """Raise ApiError with 413 if a write of `size` bytes is too large."""
        for name in _names(tenants):
            limit = self._tenant(name).limit(Quota.WRITE_BYTES)
            if size > limit:
                raise _exceeded(name, Quota.WRITE_BYTES, limit=limit, usage=0, more=size)

    def charge_write(self, tenants: frozenset[str]) -> None:
        """Count one write. Raises ApiError with 429."""
        self._charge(tenants, Quota.WRITES_PER_MINUTE, 1)

    def charge_bytes(self, tenants: frozenset[str], size: int) -> None:
        """Count a part of the body of a write. Raises ApiError with 429."""
        self._charge(tenants, Quota.WRITE_BYTES_PER_MINUTE, size)

    def _charge(self, tenants: frozenset[str], quota: Quota, amount: int) -> None:
        now = time.monotonic_ns() // 1000
        unit = _UNITS[quota]
        for name in _names(tenants):
            limit = self._tenant(name).limit(quota)
            window = self._windows.find((quota, name), now)
            if wait := window.charge(now, math.ceil(amount / unit), limit // unit, _MINUTE):
                seconds = 60 if wait == NEVER else math.ceil(wait / SECOND)
                usage = window.used * unit
                raise _exceeded(
                    name, quota, limit=limit, usage=usage, more=amount, retry_after=seconds
                )

    def usage(self, tenant: str) -> dict[Quota, int]:
        """Return a tenant's usage of these quotas at this gateway."""
        now = time.monotonic_ns() // 1000
        usage = {Quota.CONCURRENT_REQUESTS: self._in_progress[tenant]}
        for quota, unit in _UNITS.items():
            window = self._windows.find((quota, tenant), now)
            window.settle(now, _MINUTE)
            usage[quota] = window.used * unit
        return usage

    def _tenant(self, name: str) -> Tenant:
        durable = self._durable()
        return Tenant(name) if durable is None else tenant_in(durable.desired, name)


class TenantExecutor:
    """Runs CPU-heavy work for API calls in threads: one for the platform, one for all tenants."""

    def __init__(self) -> None:
        self._platform = BackgroundExecutor()
        self._tenants = BackgroundExecutor()
        self._queue = TenantQueue()

    async def run(
        self,
        tenants: frozenset[str] | None,
        work: Callable[P, T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Run `work` for a token with these tenants, or with None for the platform."""
        executor = self._platform if tenants is None else self._tenants
        async with self._queue.turn(tenants):
            return await executor.run(work, *args, **kwargs)


def _names(tenants: frozenset[str]) -> list[str]:
    """Tokens without any tenant can do nothing useful, and share one account."""
    return sorted(tenants) or [""]


def _exceeded(
    tenant: str, quota: Quota, *, limit: int, usage: int, more: int, retry_after: int = 0
) -> ApiError:
    message = exceeded_message(tenant, quota, limit=limit, usage=usage, needed=usage + more)
    details = {"tenant": tenant, "quota": quota, "limit": limit, "usage": usage}
    if not retry_after:
        return ApiError(413, "body_too_large", message, more=details)
    headers = {"Retry-After": str(retry_after)}
    return ApiError(429, "rate_limited", message, more=details, fields=headers)
