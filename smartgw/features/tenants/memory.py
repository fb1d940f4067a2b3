"""Keeps the configuration within each tenant's memory quota and the smallest gateway's memory.

Every gateway loads the whole configuration, so a change that fills one would fill it again after
each restart. The decisions use estimates, which neither traffic nor a leak can change.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from smartgw.base import slices
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import Tenant, tenant_in, tenant_key
from smartgw.control.tenants.refusals import QuotaExceeded, enforced_quotas
from smartgw.features.dns.records import ZoneHead
from smartgw.features.tenants.ledger import NO_TENANT, Account, Ledger, PendingChanges, Reservations
from smartgw.features.tenants.problems import CONFIG_LARGE
from smartgw.features.tenants.restricting import only_restricts
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import Record, kind_for
from smartgw.telemetry.problem import Finding
from smartgw_hosts.shell import shell

_WARNING_SHARE: Final = 0.7
_FULL_SHARE: Final = 0.98
_NAMED_TENANTS: Final = 3


class Capacity(NamedTuple):
    """The bytes that a gateway has for the configuration."""

    size: int
    gateway: str


class MemoryBudget:
    """Refuses the changes that would not fit. `smallest` returns the lowest capacity."""

    def __init__(
        self, ledger: Ledger, pending: PendingChanges, smallest: Callable[[], Capacity]
    ) -> None:
        self._ledger = ledger
        self._pending = pending
        self._smallest = smallest

    def free(self) -> int:
        """Return the bytes by which the configuration can still grow."""
        return max(0, self._smallest().size - self._ledger.total_memory)

    def check(self, state: ConfigState, change: StateChange, intent: Intent) -> None:
        """Raise ChangeRefused if a change would not fit, unless it only restricts access."""
        for _ in self._checking(state, change, intent):
            pass

    async def check_in_slices(
        self, state: ConfigState, change: StateChange, intent: Intent
    ) -> None:
        """Like `check`, for a change that may affect many rules documents."""
        await slices.run(self._checking(state, change, intent))

    def _checking(self, state: ConfigState, change: StateChange, intent: Intent) -> Iterator[None]:
        if not any(_can_grow(state.record(key), record, intent) for key, record in change.items()):
            return
        yield from self._ledger.catch_up(state)
        yield from self._ledger.count(state, change)
        deltas = dict(self._ledger.deltas(state, change))
        for record in change.values():
            if isinstance(record, Tenant):
                deltas.setdefault(record.tenant, Counter())
        refusal = self._refusal(state, change, deltas, intent)
        if refusal and not only_restricts(state, change, by_platform=_is_by_platform(intent)):
            raise refusal

    def _refusal(
        self, state: ConfigState, change: StateChange, deltas: Mapping[str, Account], intent: Intent
    ) -> ChangeRefused | None:
        growth = 0
        reservations = Reservations(self._ledger, self._pending, state, change)
        for name, delta in sorted(deltas.items()):
            old = tenant_in(state, name)
            record = change.get(tenant_key(name), old)
            new = record if isinstance(record, Tenant) else Tenant(name)
            before, after = self._ledger.memory_with(state, name, delta)
            growth += after.in_use(new.suspended) - before.in_use(old.suspended)
            is_limited = name != NO_TENANT and Quota.MEMORY_BYTES in enforced_quotas(new, intent)
            if is_limited and after.total > before.total:
                reserved = reservations.of(name)[Quota.MEMORY_BYTES]
                usage, needed = before.total + reserved, after.total + reserved
                if needed > new.limit(Quota.MEMORY_BYTES):
                    return QuotaExceeded(new, Quota.MEMORY_BYTES, usage=usage, needed=needed)
        if growth <= self.free():
            return None
        return _does_not_fit(growth, self._ledger.total_memory, self._smallest(), intent)


def _can_grow(old: Record | None, new: Record | None, intent: Intent) -> bool:
    """Return False for deletions, and for what gateways and operators need to keep working."""
    if isinstance(new, Tenant):
        return isinstance(old, Tenant) and old.suspended and not new.suspended
    if isinstance(new, ZoneHead):
        return intent.author is not None
    # API tokens have the quota of remote gateways, and it may take a new one to make room.
    return new is not None and kind_for(new).quota not in (None, Quota.REMOTE_GATEWAYS)


def _is_by_platform(intent: Intent) -> bool:
    return intent.author is not None and intent.permissions.can_access(None)


def _does_not_fit(growth: int, used: int, capacity: Capacity, intent: Intent) -> ChangeRefused:
    if _is_by_platform(intent):
        message = (
            f"The change needs {_size(growth)} of memory, but the configuration already takes "
            f"{_size(used)} of the {_size(capacity.size)} that gateway {capacity.gateway} has for "
            "it. Give that gateway more memory, or raise limits.memory_mib if it is set. To make "
            "room instead, delete apps, rules or zones, or suspend a tenant."
        )
    else:
        # A tenant is not told about the gateways or the other tenants' usage.
        message = (
            f"The change needs {_size(growth)} of memory, which the gateways do not have. Delete "
            "apps or shorten rules, or ask the operator to give the gateways more memory."
        )
    return ChangeRefused("config_too_large", message)


def size_finding(used: int, capacity: int, by_tenant: Mapping[str, int]) -> Finding | None:
    """Return a warning if the configuration is near a gateway's capacity."""
    if used < _WARNING_SHARE * capacity:
        return None
    largest = heapq.nlargest(_NAMED_TENANTS, by_tenant, key=by_tenant.__getitem__)
    customers = [name for name in largest if name not in (NO_TENANT, DEFAULT_TENANT)]
    suspend = "."
    if customers:
        suspend = shell(t", or run: smartgw tenants suspend {customers[0]}")
    when = "are refused" if used >= _FULL_SHARE * capacity else "will be refused at the limit"
    facts = {
        "used": _size(used),
        "capacity": _size(capacity),
        "largest": ", ".join(f"{_owner(name)} ({_size(by_tenant[name])})" for name in largest),
        "effect": f"Changes that add to the configuration {when}.",
        "suspend": suspend,
    }
    return Finding(CONFIG_LARGE, facts)


def _owner(tenant: str) -> str:
    return "zones and other platform records" if tenant == NO_TENANT else f'tenant "{tenant}"'


def _size(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB" if size >= 1 << 20 else f"{-(-size // 1024):,} KiB"
