"""The shared state of a gateway: its connection, its store and its health."""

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
    """Where the state comes from: the bucket, or bundles. `Store` describes the members."""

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
    """The state of a gateway, from any source. `kept` is its copy on disk."""

    def __init__(self, source: StateSource, kept: BundleWriter[Any] | None) -> None:
        self.source = source
        self._kept = kept

    @abstractmethod
    async def load(self) -> Desired | None:
        """Return the state from before the restart, if there is one. Never raises."""

    async def start(self) -> None:
        """Start to follow the source in the background."""
        if self._kept is not None:
            # Also that there is nothing: else a start without the source would wait for it.
            self._kept.start(lambda: self.loaded)

    async def stop(self) -> None:
        """Stop everything. Further calls do nothing."""
        await self.hand_over()

    async def on_disk(self) -> None:
        """Wait until the present state is in `state.dir`, if there is one. Raises OSError."""
        if self._kept is not None:
            await self._kept.on_disk()

    @property
    def loaded(self) -> bool:
        """Whether the source was read since the start."""
        return self.source.loaded

    @property
    def known(self) -> bool:
        """Whether there is a state to serve with, from the source or from disk."""
        return self.loaded or (self._kept is not None and self._kept.restored is not None)

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        if self.known:
            yield from self.source.faults()
        if self._kept is not None and self._kept.fault:
            yield PartFault(DISK_FULL, {"why": f"the shared state {self._kept.fault}"})

    def summary(self) -> dict[str, Any] | None:
        """Return the digest for `/readyz`, which compares gateways."""
        return self._facts()

    async def hand_over(self) -> None:
        """Write pending changes to disk for the next generation."""
        if self._kept is not None:
            await self._kept.stop()

    def missing(self) -> Sequence[str]:
        """Return why there is no state, one reason in each line."""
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
        """Return the section of the status."""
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
        """Return the metrics."""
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
    """Create it, call `load`, then `start`. `make_bus(on_state)` returns its own connection.

    `on_change` is as in `StateCache`. `on_loaded` is called after the first read of the bucket, or
    if the bus has no JetStream.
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
            reconcile=settings.state.reconcile,
            reserved=reserved(settings),
            on_change=self._changed,
            on_loaded=on_loaded,
            on_absent=None if settings.state.required else self._absent,
        )
        self._on_change = on_change
        self._on_loaded = on_loaded
        self._without = False
        self._untrusting = settings.trust.mode == "enrollment" and settings.trust.file is None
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
        """Whether the bucket was read, or the bus has no JetStream."""
        return self.store.loaded or self._without

    def faults(self) -> Iterator[PartFault]:
        if not self._off:
            yield from super().faults()
        elif self._untrusting:
            yield PartFault(STATE_DOWN, _NO_HOST, severity=Severity.CRITICAL)

    def summary(self) -> dict[str, Any] | None:
        """Return None if the bus has no JetStream."""
        return None if self._off else self._facts()

    @property
    def _off(self) -> bool:
        return self._without and not self.store.loaded

    def _absent(self) -> None:
        """Continue without shared state, because the bus has no JetStream and the settings do not
        require it.
        """
        if not self._without and (
            self._restored is None or not len(self._restored.desired.records)
        ):
            self._without = True
            _log.info("state: the bus has no JetStream, so nothing can be registered")
            self._on_loaded()

    def _changed(self, desired: Desired, difference: StateDifference) -> None:
        if self._kept is not None:
            self._kept.mark_dirty()
        self._on_change(desired, difference)


_NO_HOST = {
    "why": "there is no JetStream on the bus",
    "effect": "No host can be enrolled, so none is trusted.",
    "next": "Start nats-server with -js, or set trust.file.",
}
_COUNTED = {
    "changes": "Shared state changes applied.",
    "resyncs": "Full reads of the shared state bucket.",
    "missed_changes": "Changes that the watch missed and a resync recovered.",
    "watch_gaps": "Gaps detected in the watch on the shared state bucket.",
    "writes": "Shared state writes committed by this gateway.",
    "conflicts": "Shared state writes rejected because of a concurrent write.",
    "write_failures": "Shared state writes that failed or whose result is unknown.",
}


def reserved(settings: Settings) -> Reserved:
    """Return the names that no app can have."""
    return Reserved.of(settings.base_domains, settings.hostnames)
