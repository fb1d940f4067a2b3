"""Applies app changes to the routing table, so that no tenant delays another.

Compiling rules can take a second per app. Each change is therefore split into one batch per tenant,
and the batches are processed round-robin. A batch is published as soon as its own rules are
compiled. Changes that arrive in the meantime are merged into one waiting batch, so a stream of
writes neither postpones the running batch nor grows the queue.

Batches that share a tenant, an app or a name are applied in order, and a change that spans tenants
is not split. Suspensions take effect without waiting for their batch.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Final, Protocol

from smartgw.base.encryption import Encryptor
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.proxy.app_rules import with_compiled_rules
from smartgw.routing.app_config import AppConfig, AppState
from smartgw.routing.rules.protection import Protection, protection_of
from smartgw.routing.rules.table import RouteTable
from smartgw.routing.table import AppUpdate, DomainUpdate, PlatformUpdate, RoutingTable, domain_of
from smartgw_hosts.tasks import Tasks

Update = AppUpdate | DomainUpdate | PlatformUpdate

SLICE_SECONDS: Final = 0.001
"""After this much work, pause for an equal time so that requests can be served."""
_MAX_PAUSE_SECONDS: Final = 0.05
_SUSPENSION_DELAY_SECONDS: Final = 0.1
"""How long a suspension waits for its batch before it is applied on its own. The delay avoids a
window of errors when a small change suspends an app and moves its names to another app.
"""
_LARGE_RULES_BYTES: Final = 8_192
"""Rules over this many bytes are compiled in a thread. 256 KiB takes about a second."""
_MAX_COMPILED_AT_START: Final = 200
"""Compiling the rules of 10,000 apps would delay the first request by seconds."""
_MAX_DEFERRED_BYTES: Final = 2_048
"""Rules of this size take a few milliseconds at most."""
_NOT_COMPILED: Final = RouteTable("", None)
_REFUSES_ALL: Final = protection_of(_NOT_COMPILED)
_GLOBAL_KEY: Final = "\0"
"""The key of a batch that is ordered against all others. IDs never contain NUL."""


class ChangeTarget(Protocol):
    """The data plane that a queue applies changes to."""

    def stage_update(self, changed_id: str, update: Update | None) -> None:
        """Add an update with compiled rules to the next routing table. None removes the id."""

    def publish_apps(self) -> None:
        """Activate the next routing table."""

    def force_suspended(self, app_ids: Collection[str], *, forced: bool) -> None:
        """Suspend apps regardless of their registration, or stop doing so."""


@dataclass(eq=False)
class _Batch:
    """Updates that are published together.

    Attributes:
        oldest, newest: sequence numbers of the first and the last change that it contains.
        updates: by id. None removes the app or domain.
        keys: the tenants, ids and names that it touches.
    """

    oldest: int
    newest: int
    updates: dict[str, Update | None] = field(default_factory=dict)
    keys: set[str] = field(default_factory=set)


class _DisjointBatches:
    """Batches that have no key in common, indexed by key."""

    def __init__(self) -> None:
        self._by_key: dict[str, _Batch] = {}

    def add(self, batch: _Batch, keys: Iterable[str]) -> None:
        self._by_key.update(dict.fromkeys(keys, batch))

    def remove(self, batch: _Batch) -> None:
        for key in batch.keys:
            del self._by_key[key]

    def overlapping(self, batch: _Batch) -> set[_Batch]:
        if _GLOBAL_KEY in batch.keys:
            return set(self._by_key.values())
        return {self._by_key[key] for key in (*batch.keys, _GLOBAL_KEY) if key in self._by_key}


class _DeferredConfig:
    """The `AppConfig.load` of one update. It always returns the same object."""

    __slots__ = ("_compile", "_update")

    def __init__(self, compile: Callable[[str, Update], Update | None], update: AppUpdate) -> None:
        self._compile = compile
        self._update = update

    def __call__(self) -> AppConfig:
        if self._update.rules is not None:
            compiled = self._compile(self._update.app_id, self._update)
            assert isinstance(compiled, AppUpdate)
            self._update = compiled
        return self._update.config


class ChangeQueue:
    """Call `stage` for each part of a change, then `submit`.

    Attributes:
        loaded: the first state has been published. Until then there are no requests to delay, so
            changes bypass the queue.
        next_sequence: the sequence number that the next `submit` gives its change.
    """

    def __init__(
        self,
        target: ChangeTarget,
        table: RoutingTable,
        encryptor: Encryptor | None,
    ) -> None:
        self.loaded = False
        self._target = target
        self._table = table
        self._encryptor = encryptor
        self.next_sequence = 1
        self._staged: dict[str, _Batch] = {}
        self._staged_by_id: dict[str, _Batch] = {}
        self._waiting = _DisjointBatches()
        self._running = _DisjointBatches()
        self._unfinished: set[_Batch] = set()
        self._tasks = Tasks()
        # The lock and the executor are both FIFO, so running batches are served round-robin.
        self._lock = asyncio.Lock()
        self._executor = BackgroundExecutor()
        self._busy_seconds = 0.0
        self._compiled: dict[str, tuple[object, RouteTable | None, Protection | None]] = {}
        self._suspensions: dict[str, int] = {}
        """The sequence number of each app's latest suspension that is not published yet."""
        self._forced: set[str] = set()
        self._suspension_timer: asyncio.TimerHandle | None = None

    @property
    def idle(self) -> bool:
        """Whether all submitted changes are published."""
        return not self._unfinished

    def has_published(self, sequence: int) -> bool:
        """Return whether all changes up to a sequence number are published."""
        submitted = sequence < self.next_sequence
        return submitted and all(batch.oldest > sequence for batch in self._unfinished)

    def stage(self, changes: Mapping[str, Update | None]) -> None:
        """Add updates to the next change, by id. None removes an app or a domain."""
        for changed_id, update in changes.items():
            if self.loaded:
                self._add_to_batch(changed_id, update)
                self._note_suspension(changed_id, update)
            else:
                self._target.stage_update(changed_id, self._compile_initial(changed_id, update))

    def submit(self, linked: Iterable[Collection[str]]) -> None:
        """Queue the staged change. Each group of ids in `linked` is published together."""
        sequence = self.next_sequence
        self.next_sequence += 1
        if not self.loaded or (self.idle and not self._staged):
            self.loaded = True
            self._target.publish_apps()
            return
        if self.idle:
            self._busy_seconds = 0.0
        for number, ids in enumerate(linked):
            for batch in {
                self._staged_by_id[changed_id]
                for changed_id in ids
                if changed_id in self._staged_by_id
            }:
                batch.keys.add(f"\0link {sequence} {number}")
        queued = [self._enqueue(batch) for batch in self._staged.values()]
        self._staged = {}
        self._staged_by_id = {}
        for batch in dict.fromkeys(queued):
            if batch in self._unfinished:  # otherwise it has been merged into a later one
                self._start_if_free(batch)
        if self._suspensions and self._suspension_timer is None:
            loop = asyncio.get_running_loop()
            self._suspension_timer = loop.call_later(
                _SUSPENSION_DELAY_SECONDS, self._force_suspensions
            )

    async def stop(self) -> None:
        """Abandon all changes that are not published."""
        self._waiting = _DisjointBatches()
        if self._suspension_timer is not None:
            self._suspension_timer.cancel()
        await self._tasks.stop()

    # ---- ordering ----

    def _add_to_batch(self, changed_id: str, update: Update | None) -> None:
        """Add an update to its owner's batch of the next change."""
        owner = self._owner_key(changed_id, update)
        if owner not in self._staged:
            self._staged[owner] = _Batch(self.next_sequence, self.next_sequence, keys={owner})
        batch = self._staged_by_id[changed_id] = self._staged[owner]
        batch.updates[changed_id] = update
        # The batch must wait for the earlier ones that touch the same app or names.
        batch.keys.update(self._keys(changed_id, update))

    def _owner_key(self, changed_id: str, update: Update | None) -> str:
        """Return whose batch an update joins: an app's tenant, the platform, or a domain itself."""
        if isinstance(update, PlatformUpdate):
            # A guard may move between the platform's plugins and any app's rules.
            return _GLOBAL_KEY
        app = update or self._table.registration(changed_id)
        return _tenant_key(app) if isinstance(app, AppUpdate) else changed_id

    def _keys(self, changed_id: str, update: Update | None) -> Iterable[str]:
        yield domain_of(changed_id) or changed_id
        if isinstance(update, DomainUpdate):
            yield update.app_id
        elif isinstance(update, AppUpdate):
            yield from (name.decode() for name in (update.label, *update.hostnames) if name)
            if (previous := self._table.registration(changed_id)) is not None:
                yield _tenant_key(previous)

    def _enqueue(self, batch: _Batch) -> _Batch:
        """Merge a batch with the waiting batches that it overlaps, and return the result."""
        earlier = sorted(self._waiting.overlapping(batch), key=lambda waiting: -len(waiting.keys))
        merged, *others = *earlier, batch
        if merged is batch:
            self._waiting.add(batch, batch.keys)
            self._unfinished.add(batch)
        for other in others:
            merged.updates.update(other.updates)
            merged.keys.update(other.keys)
            merged.oldest = min(merged.oldest, other.oldest)
            self._waiting.add(merged, other.keys)
            self._unfinished.discard(other)
        merged.newest = batch.newest
        return merged

    def _start_if_free(self, batch: _Batch) -> None:
        if not self._running.overlapping(batch):
            self._waiting.remove(batch)
            self._running.add(batch, batch.keys)
            self._tasks.once(self._run(batch), name="routing changes")

    # ---- applying ----

    async def _run(self, batch: _Batch) -> None:
        try:
            for changed_id, update in batch.updates.items():
                batch.updates[changed_id] = await self._compile_fairly(changed_id, update)
            # The table has a single draft, so hold the lock until the batch is published.
            async with self._lock:
                for changed_id, update in batch.updates.items():
                    await self._pause_if_due()
                    started_at = time.monotonic()
                    self._target.stage_update(changed_id, update)
                    self._busy_seconds += time.monotonic() - started_at
                self._target.publish_apps()
                self._end_suspensions(batch)
        finally:
            self._running.remove(batch)
            self._unfinished.remove(batch)
            for next_batch in self._waiting.overlapping(batch):
                self._start_if_free(next_batch)

    async def _compile_fairly(self, changed_id: str, update: Update | None) -> Update | None:
        if not isinstance(update, AppUpdate) or update.rules is None:
            return self._compile(changed_id, update)
        async with self._lock:
            await self._pause_if_due()
            started_at = time.monotonic()
            quick = len(update.rules) <= _LARGE_RULES_BYTES or self._is_compiled(update)
            compiled = self._compile(changed_id, update) if quick else None
            self._busy_seconds += time.monotonic() - started_at
        return compiled or await self._executor.run(self._compile, changed_id, update)

    async def _pause_if_due(self) -> None:
        if self._busy_seconds >= SLICE_SECONDS:
            pause = min(self._busy_seconds, _MAX_PAUSE_SECONDS)
            self._busy_seconds = 0.0
            await asyncio.sleep(pause)

    def _compile_initial(self, changed_id: str, update: Update | None) -> Update | None:
        """Like `_compile`, but with many apps, leave small rules to their first request."""
        is_crowded = len(self._compiled) >= _MAX_COMPILED_AT_START
        if not is_crowded or not isinstance(update, AppUpdate) or not _can_wait(update.rules):
            return self._compile(changed_id, update)
        load = _DeferredConfig(self._compile, update)
        config = replace(update.config, rules=_NOT_COMPILED, protection=_REFUSES_ALL, load=load)
        return replace(update, config=config, rules=None)

    def _is_compiled(self, update: AppUpdate) -> bool:
        cached = self._compiled.get(update.app_id)
        return cached is not None and cached[0] == _fingerprint(update)

    def _compile(self, changed_id: str, update: Update | None) -> Update | None:
        """Return an update with its rules in its config. Unchanged rules are not compiled again."""
        if not isinstance(update, AppUpdate) or update.rules is None:
            self._compiled.pop(changed_id, None)
            return update
        fingerprint = _fingerprint(update)
        cached = self._compiled.get(changed_id)
        if cached is None or cached[0] != fingerprint:
            config = with_compiled_rules(update, self._encryptor).config
            cached = fingerprint, config.rules, config.protection
            self._compiled[changed_id] = cached
        config = replace(update.config, rules=cached[1], protection=cached[2])
        return replace(update, config=config, rules=None)

    # ---- suspensions ----

    def _note_suspension(self, app_id: str, update: Update | None) -> None:
        """Remember a suspension, so that it can take effect before its batch does."""
        if isinstance(update, AppUpdate) and update.config.state is AppState.SUSPENDED:
            self._suspensions[app_id] = self.next_sequence

    def _force_suspensions(self) -> None:
        self._suspension_timer = None
        if overdue := self._suspensions.keys() - self._forced:
            self._forced |= overdue
            self._target.force_suspended(overdue, forced=True)

    def _end_suspensions(self, batch: _Batch) -> None:
        """Clear forced suspensions once the batch that suspends those apps is published."""
        pending = self._suspensions.keys() & batch.updates.keys()
        published = {app_id for app_id in pending if self._suspensions[app_id] <= batch.newest}
        for app_id in published:
            del self._suspensions[app_id]
        if released := published & self._forced:
            self._forced -= released
            self._target.force_suspended(released, forced=False)


def _can_wait(rules: bytes | None) -> bool:
    """Return whether rules are quick to compile, and have no effect before their first request."""
    if not rules or len(rules) > _MAX_DEFERRED_BYTES:
        return False
    # The document is canonical JSON, so a field name has only one spelling.
    return not any(name in rules for name in (b'"check"', b'"python"', b'regex"'))


def _tenant_key(app: AppUpdate) -> str:
    return f"\0tenant {app.tenant}"


def _fingerprint(app: AppUpdate) -> object:
    """Return a value that is equal for updates whose rules compile to the same table."""
    return blake2b(app.rules or b"").digest(), app.secrets, app.tenant
