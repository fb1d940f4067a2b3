"""Sums this month's usage by caller and budget group, so that budgets span clusters and failures.

Each gateway follows the usage ledger, and passes the totals to its workers as a floor for their
counters. The ledger has only finished calls, so the floor never counts a call twice.
"""

import asyncio
import logging
import secrets
import time
from array import array
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import date
from typing import Final

from pydantic import BaseModel

from smartgw.base.table_quota import TableQuota
from smartgw.features.tenants.former import deletion_at
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.features.usage.formats import UsageUnavailable, read_document
from smartgw.features.usage.owners import owned_at
from smartgw.features.usage.service import UsageLedger, today
from smartgw.proxy.limits.window import EPOCH, MAX_QUOTA_UNITS
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER, UNKNOWN
from smartgw.telemetry.usage_row import UsageKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

REFRESH_INTERVAL: Final = 5.0
_LOAD_RETRY_INTERVAL: Final = 1.0
_LATE_SECONDS: Final = 60.0
MAX_SPENDERS: Final = 100_000
"""Maximum callers per tenant and month. Groups have a separate limit of the same size."""
_GUARANTEED_SPENDERS: Final = 1_000

_log = logging.getLogger(__name__)


class SpendingChanges(BaseModel, defer_build=True):
    """The totals that a source sends to a remote gateway, and the cursor for its next request."""

    cursor: str
    totals: list[tuple[Spender, Spent]]
    deletions: dict[str, float] = {}


@dataclass(slots=True, eq=False)
class _Account:
    """The running sums behind a `Spent`."""

    spender: Spender
    day: int = 0
    day_units: int = 0
    month_units: int = 0
    denied: int = 0

    def add(self, day: int, units: int, denied: int = 0) -> None:
        if day > self.day:
            self.day = day
            self.day_units = 0
            self.denied = 0
        if day == self.day:
            self.day_units += units
            self.denied = max(self.denied, denied)
        self.month_units += units

    @property
    def spent(self) -> Spent:
        return Spent(
            day=self.day,
            day_units=min(self.day_units, MAX_QUOTA_UNITS),
            month_units=min(self.month_units, MAX_QUOTA_UNITS),
            denied=min(self.denied, MAX_QUOTA_UNITS),
        )


class MonthSums:
    """Sums the usage documents of the month that starts on `first_day`.

    Attributes:
        deletions: By name, when a tenant was last deleted this month. Its rows no longer count.
    """

    def __init__(self, first_day: date) -> None:
        self.first_day = first_day
        self.deletions: dict[str, float] = {}
        self._accounts: dict[Spender, _Account] = {}
        self._changed: set[_Account] = set()
        # What each document has added, because its next version replaces that.
        self._documents: dict[str, tuple[tuple[_Account, ...], array[int]]] = {}
        self._callers = TableQuota(MAX_SPENDERS, _GUARANTEED_SPENDERS)
        self._groups = TableQuota(MAX_SPENDERS, _GUARANTEED_SPENDERS)

    def put(self, key: str, document: bytes) -> None:
        """Add or replace a record of the ledger, unless it is not a document of this month."""
        if (deletion := deletion_at(key)) is not None:
            self._forget(*deletion)
        if not key.startswith(f"{self.first_day:%Y-%m}-"):
            return
        try:
            row_date = date.fromisoformat(key.partition(".")[0])
            rows = [each for each in read_document(document) if self._counts(each[0], row_date)]
        except ValueError as error:
            _log.warning("budgets ignore the usage record %s: %s", key, error)
            return
        day = (row_date - EPOCH).days
        added: dict[_Account, int] = {}
        for row, sums in rows:
            if sums.denied:
                for account in self._accounts_of(row):
                    account.add(day, 0, sums.denied)
                    self._changed.add(account)
            if units := sums.units:
                for account in self._accounts_of(row):
                    added[account] = min(added.get(account, 0) + units, MAX_QUOTA_UNITS)
        before = dict(zip(*self._documents.get(key, ()), strict=True))
        self._documents[key] = tuple(added), array("q", added.values())
        for account in added.keys() | before.keys():
            if change := added.get(account, 0) - before.get(account, 0):
                account.add(day, change)
                self._changed.add(account)

    def take_changes(self) -> dict[Spender, Spent]:
        """Return the totals that have changed since the last call."""
        changed, self._changed = self._changed, set()
        current = (each for each in changed if self._accounts.get(each.spender) is each)
        return {account.spender: account.spent for account in current}

    def _forget(self, tenant: str, deleted_at: float) -> None:
        if deleted_at > self.deletions.get(tenant, owned_at("", self.first_day)):
            self.deletions[tenant] = deleted_at
            for spender in [each for each in self._accounts if each.tenant == tenant]:
                del self._accounts[spender]

    def _counts(self, row: UsageKey, day: date) -> bool:
        deleted_at = self.deletions.get(row.tenant)
        return deleted_at is None or owned_at(row.since, day) >= deleted_at

    def _accounts_of(self, row: UsageKey) -> Iterable[_Account]:
        spenders = []
        if row.caller not in (ANONYMOUS, UNKNOWN, OTHER) and row.app_id != OTHER:
            spenders.append((Spender(row.tenant, row.app_id, row.caller), self._callers))
        if row.group:
            spenders.append((Spender(row.tenant, group=row.group), self._groups))
        for spender, quota in spenders:
            if spender not in self._accounts and quota.available(row.tenant):
                quota.add(row.tenant)
                self._accounts[spender] = _Account(spender)
            if spender in self._accounts:
                yield self._accounts[spender]


class SpendingTracker:
    """Keeps the totals up to date. A remote gateway gets them from its sources.

    Attributes:
        totals: this month's spending in all clusters.
        is_loaded: whether `totals` has been read at least once.
        on_change: callbacks that get the spenders that changed in, or were removed from, `totals`.
            They also run after the first read, even if it found nothing.
        deletions: see `MonthSums`.
        needed: set while any daily or monthly budget exists. Nothing is read otherwise.
    """

    def __init__(self, ledger: UsageLedger) -> None:
        self.totals: dict[Spender, Spent] = {}
        self.deletions: dict[str, float] = {}
        self.is_loaded = False
        self.on_change: list[Callable[[Collection[Spender]], None]] = []
        self.needed = asyncio.Event()
        self._ledger = ledger
        self._sums = MonthSums(today().replace(day=1))
        self._cursor = ""
        self._run_id = secrets.token_hex(8)
        self._version = 0
        self._versions: dict[str, dict[Spender, int]] = {}

    def start(self, tasks: Tasks) -> None:
        """Start refreshing in the background."""
        tasks.supervise(self._run, name="budget spending")

    async def refresh(self) -> None:
        """Read what has changed in the ledger. Raises UsageUnavailable."""
        first_day = today().replace(day=1)
        if first_day != self._sums.first_day:
            self._start_month(first_day)
        uploader = self._ledger.uploader
        if uploader is None:
            self._cursor = await self._ledger.follow(first_day, self._cursor, self._sums.put)
            learned = self._forget(self._sums.deletions)
            if self.is_loaded and any(at < time.time() - _LATE_SECONDS for at in learned):
                self._cursor = ""  # what was forgotten may include a namesake's spending
            # Rows move between a gateway's documents, so only a complete pass adds up.
            self._update(self._sums.take_changes())
        else:
            response = await uploader.fetch_spending(self._cursor)
            changes = SpendingChanges.model_validate_json(response)
            self._cursor = changes.cursor
            self._forget(changes.deletions)
            self._update(dict(changes.totals))

    def spenders_of(self, tenant: str) -> list[Spender]:
        """Return a tenant's callers and groups that have spent something this month."""
        return list(self._versions.get(tenant, ()))

    def changes_since(self, cursor: str, tenants: Collection[str]) -> SpendingChanges:
        """Return these tenants' changed totals, or all of them if the cursor is not recognized."""
        scope = f"{self._run_id}{hash(tuple(tenants))}"
        cursor_scope, _, number = cursor.partition(".")
        known = int(number) if cursor_scope == scope and number.isdecimal() else 0
        totals = [
            (spender, self.totals[spender])
            for tenant in tenants
            for spender, version in self._versions.get(tenant, {}).items()
            if version > known
        ]
        deletions = {name: self.deletions[name] for name in self.deletions.keys() & tenants}
        return SpendingChanges.model_construct(
            cursor=f"{scope}.{self._version}", totals=totals, deletions=deletions
        )

    async def _run(self) -> None:
        log = RateLimitedLogger(600.0, _log)
        await self._ledger.wait_connected()
        while await self.needed.wait():
            try:
                await self.refresh()
            except UsageUnavailable as error:
                message = f"budgets lack the latest spending of other clusters: {error}"
                log(logging.WARNING, "unavailable", message)
            await asyncio.sleep(REFRESH_INTERVAL if self.is_loaded else _LOAD_RETRY_INTERVAL)

    def _start_month(self, first_day: date) -> None:
        removed = list(self.totals)
        self.totals.clear()
        self.deletions.clear()
        self._versions.clear()
        self._sums = MonthSums(first_day)
        self._cursor = ""
        self._notify(removed)

    def _forget(self, deletions: Mapping[str, float]) -> Collection[float]:
        """Drop the totals of newly deleted tenants, and return the times of those deletions."""
        new = {name: at for name, at in deletions.items() if at > self.deletions.get(name, 0.0)}
        if new:
            self.deletions |= new
            removed = [spender for name in new for spender in self._versions.pop(name, ())]
            for spender in removed:
                del self.totals[spender]
            self._notify(removed)
        return new.values()

    def _update(self, changes: Mapping[Spender, Spent]) -> None:
        if self.is_loaded and not changes:
            return
        self.totals.update(changes)
        self.is_loaded = True
        self._version += 1
        for spender in changes:
            self._versions.setdefault(spender.tenant, {})[spender] = self._version
        self._notify(changes.keys())

    def _notify(self, spenders: Collection[Spender]) -> None:
        for callback in self.on_change:
            callback(spenders)
