"""Runs a gateway's shared state: its NATS connection, store, disk cache and health reporting."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from smartgw.base.reserved_names import Reserved
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.metrics import Family, counter, gauge
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.disk.bundle import ALL_TENANTS, BundleScope
from smartgw.state.disk.cache import Decisions, LastDesired
from smartgw.state.disk.folder import BundleWriter
from smartgw.state.problems import DISK_FULL, STATE_DOWN
from smartgw.state.store import Store
from smartgw.state.view import OnChange
from smartgw_hosts.bus.client import Bus

_log = logging.getLogger(__name__)

MakeBus = Callable[[Callable[[bool], None]], Bus]


class StateSource(Protocol):
    """A source of state: the bucket or bundles. `JetStreamStore` documents the properties."""

    @property
    def desired(self) -> Desired: ...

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

    def faults(self) -> Iterator[PartFault]: ...


class FollowedState(ABC):
    """A gateway's state, kept in sync with any source and optionally cached on disk."""

    def __init__(self, source: StateSource, kept: BundleWriter[Any] | None) -> None:
        self.source = source
        self._kept = kept

    @abstractmethod
    async def load(self) -> Desired | None:
        """Return the state cached before the restart, if any. Never raises."""

    async def start(self) -> None:
        """Start syncing from the source in the background."""
        if self._kept is not None:
            # Persist an empty state too, or a restart without the source would wait for it.
            self._kept.start(lambda: self.loaded)

    async def stop(self) -> None:
        """Stop syncing and flush to disk. Later calls do nothing."""
        await self.hand_over()

    async def on_disk(self) -> None:
        """Wait until the current state is saved in `state.dir`, if configured. Raises OSError."""
        if self._kept is not None:
            await self._kept.on_disk()

    @property
    def loaded(self) -> bool:
        """Whether the source has been read since startup."""
        return self.source.loaded

    @property
    def known(self) -> bool:
        """Whether a state is available for serving, either from the source or from disk."""
        return self.loaded or (self._kept is not None and self._kept.restored is not None)

    def faults(self) -> Iterator[PartFault]:
        """Yield the current findings for the source and the disk cache."""
        if self.known:
            yield from self.source.faults()
        if self._kept is not None and self._kept.fault:
            yield PartFault(DISK_FULL, {"why": f"the shared state {self._kept.fault}"})

    def summary(self) -> dict[str, Any] | None:
        """Return the summary that `/readyz` reports for comparing gateways."""
        return self._facts()

    async def hand_over(self) -> None:
        """Flush pending changes to disk for the next gateway process."""
        if self._kept is not None:
            await self._kept.stop()

    def missing(self) -> Sequence[str]:
        """Return the reasons that no state is available, one per line."""
        if self.known:
            return ()
        kept = () if self._kept is None else (self._kept.missing(),)
        return (f"state: {self.source.fault}", *kept)

    def _facts(self) -> dict[str, Any]:
        desired, age = self.source.desired, self.source.age
        return {
            "digest": desired.digest,
            "revision": desired.revision,
            "age_seconds": None if age is None else round(age, 1),
        }

    def status(self) -> dict[str, Any]:
        """Return the shared state section of the status."""
        desired = self.source.desired
        return {
            **self._facts(),
            "records": len(desired.records),
            "unreadable_records": desired.skipped,
            "hostname_conflicts": desired.contested,
            "error": self.source.fault or None,
            "snapshot": None if self._kept is None else self._kept.status(),
            **self.source.counters,
        }

    def families(self) -> Iterable[Family]:
        """Yield the metric families for the shared state."""
        desired, counters, age = self.source.desired, self.source.counters, self.source.age
        yield gauge(
            "smartgw_state_records", "Records in the applied shared state.", len(desired.records)
        )
        yield gauge(
            "smartgw_state_unreadable_records",
            "Shared state records that this version cannot read.",
            desired.skipped,
        )
        yield gauge(
            "smartgw_state_revision",
            "Revision of the last applied write to the shared state.",
            desired.revision,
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
        for name, text in _COUNTED.items():
            yield counter(f"smartgw_state_{name}_total", text, counters[name])


class SharedState(FollowedState):
    """The shared state backed by a JetStream bucket. Call `load` and then `start`.

    `create_nats(on_state)` returns a dedicated NATS client. `on_change` works as in `StateCache`.
    `on_loaded` is called after the first read of the bucket, or when JetStream turns out to be
    unavailable.
    """

    _kept: LastDesired | None

    def __init__(
        self,
        settings: Settings,
        make_bus: MakeBus,
        on_change: OnChange,
        on_loaded: Callable[[], None],
    ) -> None:
        self._bus = make_bus(lambda connected: self.store.on_bus(connected))
        self.store = Store(
            self._bus,
            f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}",
            bucket=settings.state.bucket,
            replicas=settings.state.replicas,
            reconcile=settings.state.resync_interval,
            reserved=reserved(settings),
            on_change=self._changed,
            on_loaded=on_loaded,
            on_absent=None if settings.state.required else self._absent,
        )
        self._on_change = on_change
        self._on_loaded = on_loaded
        self._without = False
        self._untrusting = (
            settings.enrollment.mode == "required" and settings.enrollment.file is None
        )
        self._restored: Decisions | None = None
        super().__init__(self.store, None)
        if settings.state.dir is not None:
            self._kept = LastDesired(
                settings.state.dir,
                BundleScope(settings.cluster, settings.gateway, ALL_TENANTS),
                settings.identity.seed_file,
                lambda: self.store.desired,
            )

    async def load(self) -> Desired | None:
        if self._kept is None:
            return None
        self._restored = await self._kept.restore()
        if self._restored is None:
            return None
        self.store.restore(self._restored.desired, self._restored.time)
        return self._restored.desired

    async def start(self) -> None:
        self.store.start()
        await super().start()
        await self._bus.start()

    async def stop(self) -> None:
        await super().stop()
        await self.store.stop()
        await self._bus.stop()

    @property
    def loaded(self) -> bool:
        """Whether the bucket has been read, or JetStream is known to be unavailable."""
        return self.store.loaded or self._without

    def faults(self) -> Iterator[PartFault]:
        if not self._off:
            yield from super().faults()
        elif self._untrusting:
            yield PartFault(STATE_DOWN, _NO_HOST, severity=Severity.CRITICAL)

    def summary(self) -> dict[str, Any] | None:
        """Return the state summary, or None if JetStream is unavailable."""
        return None if self._off else self._facts()

    @property
    def _off(self) -> bool:
        return self._without and not self.store.loaded

    def _absent(self) -> None:
        """Continue without shared state, because JetStream is unavailable and not required."""
        if not self._without and (
            self._restored is None or not len(self._restored.desired.records)
        ):
            self._without = True
            _log.info(
                "state: JetStream is not enabled in NATS, so apps and hosts cannot be registered"
            )
            self._on_loaded()

    def _changed(self, desired: Desired, difference: StateDifference) -> None:
        if self._kept is not None:
            self._kept.mark_dirty()
        self._on_change(desired, difference)


_NO_HOST = {
    "why": "JetStream is not enabled in NATS",
    "effect": "Hosts cannot be enrolled, so no host is trusted.",
    "next": "Start nats-server with -js, or set enrollment.file.",
}
_COUNTED = {
    "changes": "Changes applied to the shared state.",
    "resyncs": "Full reads of the shared state bucket.",
    "missed_changes": "Missed changes found by a full read.",
    "watch_gaps": "Gaps detected in the bucket's message stream.",
    "writes": "Shared state writes committed by this gateway.",
    "conflicts": "Writes rejected because of a concurrent write.",
    "write_failures": "Writes that failed or whose outcome is unknown.",
}


def reserved(settings: Settings) -> Reserved:
    """Return the names that no app may claim."""
    return Reserved.of(settings.base_domains, settings.hostnames)
