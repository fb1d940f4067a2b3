"""Limits tenants' API requests so that they cannot crowd out the operator.

These quotas are counted per gateway. Platform tokens are exempt.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import cached_property
from typing import Final
from weakref import WeakValueDictionary

from aiohttp import web

from smartgw.base.clock import SECOND
from smartgw.base.fair_share import can_acquire_share
from smartgw.base.os import descriptors
from smartgw.base.permissions import DEFAULT_TENANT, Permissions
from smartgw.control.api.access import Admission, unmetered
from smartgw.control.api.operations import MAX_BODY, Access, Operation, OperationScope
from smartgw.control.api.parsing import OnBytes, app_in_path
from smartgw.control.api.responses import ApiError, forbidden, rate_limited, set_account
from smartgw.control.tenants.quotas import Quota, exceeded_message
from smartgw.control.tenants.records import Tenant, tenant_in
from smartgw.control.tenants.refusals import suspension_message
from smartgw.features.apps.queries import app_tenant, is_tenant_suspended
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import NEVER
from smartgw.state.interface import StateStore, StateUnavailable

_MINUTE: Final = Span.of(60)
_MAX_WINDOWS: Final = 20_000
_UNITS: Final = {Quota.WRITES_PER_MINUTE: 1, Quota.WRITE_BYTES_PER_MINUTE: 1_024}
"""The unit in which each rate is counted. Larger units limit the memory that a window uses."""


class TenantAdmission(Admission):
    """Enforces the quotas on API requests. A token with several tenants is charged to each.

    Args:
        store: Returns the state store with the tenant records, or None if there is none.
        listener_requests: In-flight requests per listener, if shared with another instance.
        gateway_tenants: Returns the tenants that a remote gateway serves.
    """

    def __init__(
        self,
        durable: Callable[[], StateStore | None],
        listener_requests: Counter[bool] | None = None,
        gateway_tenants: Callable[[Caller], Collection[str]] = lambda caller: (),
    ) -> None:
        self._gateway_tenants = gateway_tenants
        self._durable = durable
        self._windows = WindowTable(_MINUTE, _MAX_WINDOWS)
        self._in_progress: Counter[str] = Counter()
        self._listener_requests: Counter[bool] = (
            Counter() if listener_requests is None else listener_requests
        )
        self._large_write_locks: WeakValueDictionary[frozenset[str], asyncio.Lock] = (
            WeakValueDictionary()
        )

    @cached_property
    def sessions(self) -> TenantAdmission:
        """A separate quota tracker for requests from signed-in users of a tenant's apps.

        If these requests counted against the tenant, any signed-in user could use up its quotas.
        """
        return TenantAdmission(self._durable, self._listener_requests)

    @cached_property
    def remote_gateways(self) -> TenantAdmission:
        """A separate quota tracker for remote gateways, which always hold a long poll open."""
        return TenantAdmission(self._durable, self._listener_requests)

    @cached_property
    def controllers(self) -> TenantAdmission:
        """A separate quota tracker, so that a tenant's own requests cannot stall a controller."""
        return TenantAdmission(self._durable)

    def refuse_if_suspended(self, tenants: frozenset[str]) -> None:
        """Reject a write early if all of the token's tenants are suspended."""
        durable = self._durable()
        if durable is not None and all(
            is_tenant_suspended(durable.state, tenant) for tenant in tenants
        ):
            raise forbidden(suspension_message(min(tenants)))

    async def can_access_app(self, permissions: Permissions, app_id: str) -> bool:
        durable = self._durable()
        if durable is None:
            return False
        if not permissions.can_access(app_tenant(durable.state, app_id)):
            # The app may have been registered at another gateway a moment ago.
            with suppress(StateUnavailable):
                await durable.sync()
        return permissions.can_access(app_tenant(durable.state, app_id))

    @asynccontextmanager
    async def within_quotas(
        self, request: web.Request, operation: Operation, caller: Caller | None, *, internal: bool
    ) -> AsyncIterator[OnBytes]:
        if caller is not None and operation.access is Access.GATEWAY:
            served = frozenset(self._gateway_tenants(caller))
            if served and DEFAULT_TENANT not in served:
                set_account(request, served)
                # Remote gateways are counted separately, because a write by any tenant makes them
                # send a report.
                with self.remote_gateways.request(served, internal=internal, fair_share_only=True):
                    yield unmetered
                return
        accounts = self
        tenants = (
            None
            if caller is None
            else _charged_tenants(caller.permissions, writes=operation.writes)
        )
        if (
            caller is not None
            and caller.role is Role.SESSION
            and operation.effective_scope is OperationScope.APP
        ):
            accounts = self.sessions
            tenants = self._app_tenants(app_in_path(request, operation))
            if operation.writes and tenants:
                self.refuse_if_suspended(tenants)
        elif caller is not None and caller.permissions.is_controller:
            accounts = self.controllers
        if tenants is None:
            yield unmetered
            return

        def on_bytes(chunk: int, total: int) -> None:
            accounts.check_size(tenants, total)
            accounts.charge_bytes(tenants, chunk)

        async with AsyncExitStack() as stack:
            stack.enter_context(accounts.request(tenants, internal=internal))
            if operation.writes:
                accounts.charge_write(tenants)
                size = request.content_length
                accounts.check_size(tenants, size or 0)
                is_large = operation.most > MAX_BODY and (size is None or size > MAX_BODY)
                # A rollback has a small body, but may be a large change.
                if is_large or (operation.dry_runs and not operation.takes):
                    # Wait for the previous large write by these tenants to finish.
                    lock = accounts._large_write_locks.setdefault(tenants, asyncio.Lock())
                    await stack.enter_async_context(lock)
            yield on_bytes if operation.writes else unmetered

    def _app_tenants(self, app_id: str) -> frozenset[str] | None:
        """Return the tenant of an app, or None for the platform's own app.

        The set is empty for an unknown app, so that all such requests share one account.
        """
        durable = self._durable()
        tenant = None if durable is None else app_tenant(durable.state, app_id)
        if tenant == DEFAULT_TENANT:
            return None
        return frozenset(() if tenant is None else (tenant,))

    @contextmanager
    def request(
        self, tenants: frozenset[str], *, internal: bool, fair_share_only: bool = False
    ) -> Iterator[None]:
        """Count a request while it is in progress.

        Args:
            internal: Whether the request arrived on the internal listener. All tenants combined may
                use half of a listener's connections, so that the operator can always connect.
            fair_share_only: Whether to skip the `concurrent_requests` quota.

        Raises:
            ApiError: 429 if too many requests are in progress.
        """
        names = _names(tenants)
        shared = max(1, descriptors.auxiliary_file_limit() // 2)
        for name in names:
            usage = self._in_progress[name]
            limit = self._tenant(name).limit(Quota.CONCURRENT_REQUESTS)
            if usage >= limit and not fair_share_only:
                quota = Quota.CONCURRENT_REQUESTS
                raise _quota_error(
                    name, quota, limit=limit, usage=usage, requested=1, retry_after=1
                )
            if not can_acquire_share(shared, self._listener_requests[internal], usage):
                raise rate_limited("Too many tenant API requests are in progress. Retry later.", 1)
        self._in_progress.update(names)
        self._listener_requests[internal] += 1
        try:
            yield
        finally:
            self._in_progress -= Counter(names)
            self._listener_requests[internal] -= 1

    def check_size(self, tenants: frozenset[str], size: int) -> None:
        """Raise ApiError with 413 if a write of `size` bytes is too large."""
        for name in _names(tenants):
            limit = self._tenant(name).limit(Quota.WRITE_BYTES)
            if size > limit:
                raise _quota_error(name, Quota.WRITE_BYTES, limit=limit, usage=0, requested=size)

    def charge_write(self, tenants: frozenset[str]) -> None:
        """Count one write. Raises ApiError with 429."""
        self._charge(tenants, Quota.WRITES_PER_MINUTE, 1)

    def charge_bytes(self, tenants: frozenset[str], size: int) -> None:
        """Count a chunk of a write request's body. Raises ApiError with 429."""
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
                raise _quota_error(
                    name, quota, limit=limit, usage=usage, requested=amount, retry_after=seconds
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
        return Tenant(name) if durable is None else tenant_in(durable.state, name)


def _charged_tenants(permissions: Permissions, *, writes: bool) -> frozenset[str] | None:
    """Return the tenants whose quotas count a token's request, or None if it is exempt."""
    if permissions.is_controller and (permissions.only_tenant == DEFAULT_TENANT or not writes):
        return None
    return permissions.tenants


def _names(tenants: frozenset[str]) -> list[str]:
    """Return the accounts to charge. Tokens without a tenant share a single account."""
    return sorted(tenants) or [""]


def _quota_error(
    tenant: str, quota: Quota, *, limit: int, usage: int, requested: int, retry_after: int = 0
) -> ApiError:
    message = exceeded_message(tenant, quota, limit=limit, usage=usage, needed=usage + requested)
    details = {"tenant": tenant, "quota": quota, "limit": limit, "usage": usage}
    if not retry_after:
        return ApiError(413, "body_too_large", message, extra_fields=details)
    headers = {"Retry-After": str(retry_after)}
    return ApiError(429, "rate_limited", message, extra_fields=details, headers=headers)
