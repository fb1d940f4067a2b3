"""Runs a gateway's shared state: its NATS connection, store, disk cache and health reporting."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol

from smartgw.base.os import memory
from smartgw.base.reserved_names import Reserved
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.disk.bundle import ALL_TENANTS, BundleScope
from smartgw.state.disk.folder import BundleWriter
from smartgw.state.disk_cache import StateFileWriter
from smartgw.state.problems import DISK_FULL
from smartgw.state.store import JetStreamStore
from smartgw.state.view import OnChange
from smartgw.telemetry.metrics import Family, counter, gauge
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.tasks import Tasks

RESYNC_SECONDS = 300.0
"""The interval between comparisons of the state with the bucket, which find missed changes."""
WRITE_CHECK_SECONDS = 5.0
"""The interval between checks that a change could be stored."""
_PRUNE_SECONDS = 3_600.0

type NatsFactory = Callable[[Callable[[bool], None]], NatsClient]


class StateSource(Protocol):
    """A source of state: the bucket or bundles. `JetStreamStore` documents the properties."""

    @property
    def state(self) -> ConfigState: ...

    @property
    def loaded(self) -> bool: ...

    @property
    def live(self) -> bool: ...

    @property
    def fault(self) -> str: ...

    @property
    def age(self) -> float | None: ...

    @property
    def counters(self) -> Mapping[str, int]: ...

    def findings(self) -> Iterator[Finding]: ...


class SyncedState(ABC):
    """A gateway's state, kept in sync with any source and optionally cached on disk."""

    def __init__(self, source: StateSource, disk_cache: BundleWriter[Any] | None) -> None:
        self.source = source
        self._disk_cache = disk_cache

    @abstractmethod
    async def load(self) -> tuple[ConfigState, StateDiff] | None:
        """Return the state cached before the restart and its full diff, if any. Never raises."""

    async def start(self) -> None:
        """Start syncing from the source in the background."""
        if self._disk_cache is not None:
            # Persist the state even if it is empty. Otherwise a gateway that restarts while the
            # source is unavailable would have to wait for the source.
            self._disk_cache.start(lambda: self.loaded)

    async def stop(self) -> None:
        """Stop syncing and flush to disk. Later calls do nothing."""
        await self.hand_over()

    async def wait_until_saved(self, *, retry: bool = True) -> None:
        """Wait until the current state is saved in `state.dir`, if configured. Raises OSError."""
        if self._disk_cache is not None:
            await self._disk_cache.wait_until_saved(retry=retry)

    @property
    def loaded(self) -> bool:
        """Whether the source has been read since startup."""
        return self.source.loaded

    @property
    def known(self) -> bool:
        """Whether a state is available for serving, either from the source or from disk."""
        return self.loaded or (
            self._disk_cache is not None and self._disk_cache.restored is not None
        )

    def findings(self) -> Iterator[Finding]:
        """Yield the current findings for the source and the disk cache."""
        if self.known:
            yield from self.source.findings()
        if self._disk_cache is not None and self._disk_cache.fault:
            yield Finding(DISK_FULL, {"why": f"the shared state {self._disk_cache.fault}"})

    async def hand_over(self) -> None:
        """Flush pending changes to disk for the next gateway process."""
        if self._disk_cache is not None:
            await self._disk_cache.stop()

    def missing(self) -> Sequence[str]:
        """Return the reasons that no state is available, one per line."""
        if self.known:
            return ()
        disk_reasons = () if self._disk_cache is None else (self._disk_cache.missing_reason(),)
        return (f"state: {self.source.fault}", *disk_reasons)

    def summary(self) -> dict[str, Any]:
        """Return the summary that `/readyz` reports for comparing gateways."""
        state, age = self.source.state, self.source.age
        return {
            "digest": state.digest,
            "revision": state.revision,
            "age_seconds": None if age is None else round(age, 1),
        }

    def status(self) -> dict[str, Any]:
        """Return the shared state section of the status."""
        state = self.source.state
        return {
            **self.summary(),
            "records": len(state.records),
            "unreadable_records": state.skipped,
            "hostname_conflicts": state.contested,
            "error": self.source.fault or None,
            "snapshot": None if self._disk_cache is None else self._disk_cache.status(),
            **self.source.counters,
        }

    def families(self) -> Iterable[Family]:
        """Yield the metric families for the shared state."""
        state, counters, age = self.source.state, self.source.counters, self.source.age
        yield gauge(
            "smartgw_state_records", "Records in the applied shared state.", len(state.records)
        )
        yield gauge(
            "smartgw_state_unreadable_records",
            "Shared state records that this version cannot read.",
            state.skipped,
        )
        yield gauge(
            "smartgw_state_revision",
            "Revision of the last applied write to the shared state.",
            state.revision,
        )
        yield gauge(
            "smartgw_state_watch_up",
            "Whether the watch on the shared state bucket is active (1) or not (0).",
            int(self.source.live),
        )
        if age is not None:
            yield gauge(
                "smartgw_state_age_seconds",
                "Upper bound on how stale the local copy of the shared state is.",
                age,
            )
        for name, text in _COUNTER_HELP.items():
            yield counter(f"smartgw_state_{name}_total", text, counters[name])


class SharedState(SyncedState):
    """The shared state backed by a JetStream bucket. Call `load` and then `start`.

    `create_nats(on_state)` returns a dedicated NATS client. `on_change` works as in `StateCache`.
    `on_loaded` is called after the first read of the bucket.
    """

    _disk_cache: StateFileWriter | None

    def __init__(
        self,
        settings: Settings,
        create_nats: NatsFactory,
        on_change: OnChange,
        on_loaded: Callable[[], None],
        is_disk_full: Callable[[], bool] = lambda: False,
    ) -> None:
        self._nats = create_nats(lambda connected: self.store.on_connection_change(connected))
        self.store = JetStreamStore(
            self._nats,
            f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}",
            bucket=settings.state.bucket,
            replicas=settings.state.replicas,
            reconcile=RESYNC_SECONDS,
            reserved=reserved_names(settings),
            on_change=self._handle_change,
            on_loaded=on_loaded,
            is_disk_full=is_disk_full,
            hints_file=settings.state.file("state.hints"),
        )
        self._on_change = on_change
        self._unsaved = asyncio.Event()
        self._tasks = Tasks()
        super().__init__(self.store, None)
        if settings.state.dir is not None:
            self._disk_cache = StateFileWriter(
                settings.state.dir,
                BundleScope(settings.cluster, settings.gateway, ALL_TENANTS),
                settings.identity.seed_file,
                lambda: self.store.state,
                lambda: self.store.age,
            )

    async def load(self) -> tuple[ConfigState, StateDiff] | None:
        if self._disk_cache is None:
            return None
        with memory.loading():
            restored = await self._disk_cache.restore()
        if restored is None:
            return None
        self.store.restore(restored.state, restored.time)
        self._disk_cache.restored = replace(restored, diff=StateDiff())  # it is needed only once
        return restored.state, restored.diff

    async def start(self) -> None:
        self.store.start()
        await super().start()
        self._tasks.when(self._unsaved, self._save_changes, name="state saving")
        self._tasks.supervise(self._check_writes, name="write checks")
        self._tasks.every(_PRUNE_SECONDS, self.store.prune_history, name="history pruning")
        await self._nats.start()

    async def stop(self) -> None:
        await self._tasks.stop()
        await super().stop()
        await self.store.stop()
        await self._nats.stop()

    def _handle_change(self, state: ConfigState, diff: StateDiff) -> None:
        if self._disk_cache is not None:
            self._disk_cache.mark_dirty()
            self._unsaved.set()
        self._on_change(state, diff)

    async def _check_writes(self) -> None:
        while True:
            await asyncio.sleep(WRITE_CHECK_SECONDS)
            await self.store.check_writes()

    async def _save_changes(self) -> None:
        """Save changes as they arrive, or a power loss would revive a revoked credential."""
        with suppress(OSError):  # the disk cache reports the error, and tries again
            await self.wait_until_saved(retry=False)


_COUNTER_HELP = {
    "changes": "Changes applied to the shared state.",
    "resyncs": "Full reads of the shared state bucket.",
    "missed_changes": "Shared state changes that were missed and later recovered by a resync.",
    "watch_gaps": "Gaps detected in the bucket's message stream.",
    "writes": "Shared state writes committed by this gateway.",
    "conflicts": "Writes rejected because of a concurrent write.",
    "write_failures": "Writes that failed or whose outcome is unknown.",
}


def reserved_names(settings: Settings) -> Reserved:
    """Return the names that no app may claim."""
    return Reserved.of(settings.base_domains, settings.hostnames)
