"""Tells which apps and tenants have been deleted, so that their namesakes inherit no history.

A gateway that was not running or was cut off sees only the result of a deletion and a creation,
which is why the markers count too.

What is kept as evidence, such as usage, stays under the tenant's name. `FormerTenants` tells by its
time which of the tenants with that name it belongs to. Reusing a name removes its marker, so
`DeletionLog` keeps each deletion in the usage bucket, for as long as the usage before it:

    former.TENANT.MILLISECONDS
"""

import asyncio
import contextlib
import re
import sys
import time
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, NamedTuple

from smartgw.control.context import Context
from smartgw.control.tenants.records import (
    DELETED_TENANTS,
    TENANTS,
    DeletedTenant,
    is_tenant_deleted,
    tenant_key,
)
from smartgw.features.apps.deleted import DELETED_APPS, DeletedApp
from smartgw.features.apps.queries import REASSIGNED, get_app
from smartgw.features.apps.records import APPS
from smartgw.features.tenants.deletion import credentials_of
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import StateStore, StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw.state.lookups import BY_TENANT
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.ids import ID_PATTERN
from smartgw_hosts.tasks import Tasks

_WAIT_SECONDS: Final = 0.5
_RETRY_SECONDS: Final = 2.0
_LOG: Final = "former"
DELETION_KEYS: Final = f"{_LOG}.*.*"
_SEPARATOR: Final = "~"
"""Separates a former tenant's name from the day of its deletion. No tenant ID contains it."""


async def was_deleted_after(durable: StateStore, tenant: str, revision: int) -> bool:
    """Return whether a tenant has been deleted since a revision. Raises StateUnavailable.

    Creating the tenant again removes its marker, but the bucket keeps that removal.
    """
    return await durable.past_write(revision + 1, DeletedTenant(tenant).key) is not None


class Deleted(NamedTuple):
    """The IDs of deleted apps and tenants. They may be in use again."""

    apps: set[str]
    tenants: set[str]


class Deletions:
    """Collects the deletions for one reader. Times are Unix seconds."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._apps: dict[str, float] = {}
        self._tenants: dict[str, float] = {}
        self._written_earlier: dict[str, float] = {}
        """The tenants whose records were written before the start, perhaps to create them again."""

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Apply a change of the shared state."""
        for key in changed.of(DELETED_APPS):
            stored = state.stored(key)
            if stored and isinstance(marker := stored.record, DeletedApp) and not marker.staged:
                self._apps[marker.app_id] = stored.time
        for app_id in changed.of(REASSIGNED):
            if get_app(state, app_id) is None:
                self._apps[app_id] = float("inf")
        for key in changed.of(DELETED_TENANTS):
            if stored := state.stored(key):
                self._tenants[key.partition(".")[2]] = stored.time
        for key in changed.of(TENANTS):
            if (stored := state.stored(key)) and stored.time < self._context.started_at:
                self._written_earlier[key.partition(".")[2]] = stored.time

    async def take(self, since: float) -> Deleted:
        """Return the deletions that have not been taken yet.

        Args:
            since: When the previous process saved its data, which reflects earlier deletions.
        """
        if self._written_earlier:
            with contextlib.suppress(StateUnavailable, TimeoutError):  # the next call continues
                async with asyncio.timeout(_WAIT_SECONDS):
                    await self._find_recreated(since)
        deleted = Deleted(_later(self._apps, since), _later(self._tenants, since))
        if deleted.apps or deleted.tenants:
            # The workers may still have the last requests, which must not arrive afterward.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    await self._context.monitor.flush()
            deleted = Deleted(_later(self._apps, since), _later(self._tenants, since))
        self._apps = {}
        self._tenants = {}
        return deleted

    async def _find_recreated(self, since: float) -> None:
        store = self._context.store
        self._written_earlier = {
            tenant: at for tenant, at in self._written_earlier.items() if store and at > since
        }
        if store is None or store.age != 0:
            return
        for tenant in list(self._written_earlier):
            revision = 0
            while write := await store.past_write(revision + 1, DeletedTenant(tenant).key):
                revision = write.revision
                self._tenants[tenant] = max(self._tenants.get(tenant, 0.0), write.time)
            del self._written_earlier[tenant]


def _later(times: dict[str, float], since: float) -> set[str]:
    return {name for name, at in times.items() if at > since}


class FormerTenants:
    """The deleted tenants whose names are in use again.

    Args:
        deletions: By name, the Unix times at which its former tenants were deleted.
    """

    def __init__(self, deletions: Mapping[str, Iterable[float]]) -> None:
        self._deletions = {name: sorted(times) for name, times in deletions.items()}

    @property
    def names(self) -> Collection[str]:
        """The names for which `owner` depends on the time."""
        return self._deletions.keys()

    def owner(self, tenant: str, at: float) -> str:
        """Return who had a name at a Unix time: `acme`, or a former one such as `acme~2027-01-31`.

        No token acts for a former tenant, so only the platform sees what belongs to one.
        """
        times = self._deletions.get(tenant, ())
        if (later := bisect_right(times, at)) == len(times):
            return tenant
        return f"{tenant}{_SEPARATOR}{datetime.fromtimestamp(times[later], UTC):%Y-%m-%d}"

    def tenure(self, owner: str) -> tuple[float, float]:
        """Return from when and until when a result of `owner` had its name, in Unix seconds."""
        name = stored_name(owner)
        bounds = pairwise([0.0, *self._deletions.get(name, ()), sys.float_info.max])
        own = [(start, end) for start, end in bounds if self.owner(name, start) == owner]
        return (own[0][0], own[-1][1]) if own else (0.0, 0.0)


def stored_name(owner: str) -> str:
    """Return the name under which the records of a result of `FormerTenants.owner` are stored."""
    return owner.partition(_SEPARATOR)[0]


def owned_since(state: ConfigState, tenant: str) -> float:
    """Return a Unix time since which a name has not changed hands, or 0 if none is known."""
    entries = state.stored(tenant_key(tenant)), state.stored(DeletedTenant(tenant).key)
    return max((entry.time for entry in entries if entry), default=0.0)


def is_name_in_use(state: ConfigState, tenant: str) -> bool:
    """Return whether somebody has the name of a tenant that was once deleted."""
    # A tenant that was deleted while suspended keeps a record, so it can get a new token.
    return not is_tenant_deleted(state, tenant) or bool(
        state.find_keys(APPS, BY_TENANT, tenant) or credentials_of(state, tenant)
    )


async def read_former_tenants(context: Context, owners: Collection[str] | None) -> FormerTenants:
    """Return the former tenants with the names of some owners, or all. Raises StateUnavailable.

    Until its name is used again, a deleted tenant goes by that name, as for its last invoice,
    unless `owners` asks for the name with a day.
    """
    state = context.state
    names = None if owners is None else {*map(stored_name, owners)}
    dated = {stored_name(owner) for owner in owners or () if owner != stored_name(owner)}
    deletions: dict[str, set[float]] = {}
    if (bucket := _usage_bucket(context)) is not None:
        for name, at in await logged_deletions(bucket, names):
            deletions.setdefault(name, set()).add(at)
    for name in deletions.keys() | {*(names or ())}:
        if marker := state.stored(DeletedTenant(name).key):
            deletions.setdefault(name, set()).add(_rounded(marker.time))
            if name not in dated and not is_name_in_use(state, name):
                deletions[name].remove(max(deletions[name]))
    return FormerTenants(deletions)


class DeletionLog:
    """Stores the deletions of tenants. Every gateway does, because any of them may miss one."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._unstored: set[tuple[str, float]] = set()
        self._has_unstored = asyncio.Event()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Apply a change of the shared state."""
        for key in changed.of(DELETED_TENANTS):
            marker = state.stored(key)
            if marker and time.time() - marker.time < BucketKind.USAGE.max_age:
                self._unstored.add((key.partition(".")[2], _rounded(marker.time)))
                self._has_unstored.set()

    def start(self, tasks: Tasks) -> None:
        """Start storing in the background."""
        tasks.when(self._has_unstored, self._store, name="log of deleted tenants")

    async def _store(self) -> None:
        bucket, unstored = _usage_bucket(self._context), set(self._unstored)
        try:
            if bucket is not None:
                await bucket.ensure(self._context.settings.state.replicas)
                # A start finds every marker, and nearly all of them are logged already.
                logged = await logged_deletions(bucket, None) if len(unstored) > 1 else ()
                for name, at in unstored.difference(logged):
                    await bucket.put(f"{_LOG}.{name}.{round(at * 1000)}", b"{}")
        except NatsUnavailable, JetStreamError, StateUnavailable:
            await asyncio.sleep(_RETRY_SECONDS)
            self._has_unstored.set()
        else:
            self._unstored -= unstored


def _usage_bucket(context: Context) -> KeyValue | None:
    if context.store is None:
        return None
    name = BucketKind.USAGE.bucket(context.settings.state.bucket)
    return KeyValue(context.store.requests, name, BucketKind.USAGE)


async def logged_deletions(
    bucket: KeyValue, names: Collection[str] | None
) -> list[tuple[str, float]]:
    """Return the logged deletions of some names, or of all. Raises StateUnavailable."""
    patterns = (
        ["*"] if names is None else [name for name in names if re.fullmatch(ID_PATTERN, name)]
    )
    try:
        listings = await asyncio.gather(*(bucket.keys(f"{_LOG}.{each}.*") for each in patterns))
    except (NatsUnavailable, JetStreamError) as error:
        raise StateUnavailable(str(error)) from None
    keys = (key for listing in listings for key in listing or ())
    return [*filter(None, map(deletion_at, keys))]


def deletion_at(key: str) -> tuple[str, float] | None:
    """Return the name and the Unix time in a key of the usage bucket, if it logs a deletion."""
    match key.split("."):
        case [prefix, name, milliseconds] if prefix == _LOG and milliseconds.isdecimal():
            return name, int(milliseconds) / 1000
    return None


def _rounded(at: float) -> float:
    """Round down to the precision of the log."""
    return int(at * 1000) / 1000
