"""The shared state of a gateway: its connection, its store and its health."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from smartgw.bundles.bundle import ALL_TENANTS, BundleScope
from smartgw.config.load import Settings
from smartgw.problems.problem import PartFault, ProblemId, Severity
from smartgw.routing.reserved import Reserved
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.last_desired import Decisions, LastDesired
from smartgw.state.store import Store
from smartgw.state.view import OnChange
from smartgw.telemetry.metrics import Family, counter, gauge
from smartgw_hosts.bus.client import Bus

_log = logging.getLogger(__name__)

MakeBus = Callable[[Callable[[bool], None]], Bus]


class SharedState:
    """Create it, call `load`, then `start`. `make_bus(on_state)` returns its own connection.

    `on_change` is as in `StateCache`. `on_loaded` is called after the first read of the bucket, or
    if the bus has no JetStream.
    """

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
        self._on_change, self._on_loaded = on_change, on_loaded
        self._without = False
        self._untrusting = settings.trust.mode == "enrolment" and settings.trust.file is None
        self._restored: Decisions | None = None
        self._kept: LastDesired | None = None
        if settings.state.dir is not None:
            self._kept = LastDesired(
                settings.state.dir,
                BundleScope(settings.cluster, settings.gateway, ALL_TENANTS),
                settings.identity.seed_file,
                lambda: self.store.desired,
            )

    async def load(self) -> Desired | None:
        """Apply the state from before the restart, if there is one. Never raises."""
        if self._kept is None:
            return None
        self._restored = await self._kept.restore()
        if self._restored is None:
            return None
        self.store.restore(self._restored.desired, self._restored.time)
        return self._restored.desired

    async def start(self) -> None:
        """Start to follow the bucket in the background."""
        self.store.start()
        if self._kept is not None:
            # Also that there is nothing: else a start without the bus would wait for it.
            self._kept.start(lambda: self.loaded)
        await self._bus.start()

    async def stop(self) -> None:
        """Stop everything. Further calls do nothing."""
        if self._kept is not None:
            await self._kept.stop()
        await self.store.stop()
        await self._bus.stop()

    async def hand_over(self) -> None:
        """Write pending changes to disk for the next generation."""
        if self._kept is not None:
            await self._kept.stop()

    async def on_disk(self) -> None:
        """Raise OSError if the state cannot be kept in `state.dir`."""
        if self._kept is not None and self._kept.fault:
            raise OSError(self._kept.fault)

    def reload(self, settings: Settings) -> None:
        """Apply changed base domains and gateway hostnames to new claims."""
        self.store.reserved = reserved(settings)

    @property
    def loaded(self) -> bool:
        """Whether the bucket was read, or the bus has no JetStream."""
        return self.store.loaded or self._without

    @property
    def known(self) -> bool:
        """Whether there is a state to serve with, from the bucket or from disk."""
        return self.loaded or self._restored is not None

    def missing(self) -> Sequence[str]:
        """Return why there is no state, one reason in each line."""
        if self.known:
            return ()
        kept = () if self._kept is None else (self._kept.missing(),)
        return (f"state: {self.store.fault}", *kept)

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        if self._off:
            if self._untrusting:
                yield PartFault(ProblemId.STATE_DOWN, _NO_HOST, severity=Severity.CRITICAL)
            return
        if self.known:
            yield from self.store.faults()
        if self._kept is not None and self._kept.fault:
            yield PartFault(ProblemId.DISK_FULL, {"why": f"the shared state {self._kept.fault}"})

    def summary(self) -> dict[str, Any] | None:
        """Return the digest for `/readyz`, which compares gateways. `age` is in seconds.

        Return None if the bus has no JetStream.
        """
        return None if self._off else self._facts()

    def _facts(self) -> dict[str, Any]:
        desired, age = self.store.desired, self.store.age
        return {
            "digest": desired.digest,
            "revision": desired.revision,
            "age": None if age is None else round(age, 1),
        }

    def status(self) -> dict[str, Any]:
        """Return the section of the status."""
        desired = self.store.desired
        return {
            **self._facts(),
            "records": len(desired.records),
            "skipped": desired.skipped,
            "contested": desired.contested,
            "fault": self.store.fault or None,
            "kept": None if self._kept is None else self._kept.status(),
            **self.store.counters,
        }

    def families(self) -> Iterable[Family]:
        """Return the metrics."""
        desired, counters, age = self.store.desired, self.store.counters, self.store.age
        yield gauge("smartgw_state_records", "Records in force.", len(desired.records))
        yield gauge(
            "smartgw_state_skipped", "Records that this version cannot read.", desired.skipped
        )
        yield gauge(
            "smartgw_state_revision", "Revision of the last write in force.", desired.revision
        )
        yield gauge(
            "smartgw_state_followed", "1 while the bucket is followed.", int(self.store.live)
        )
        if age is not None:
            yield gauge("smartgw_state_age_seconds", "Maximum age of the shared state.", age)
        for name, text in _COUNTED.items():
            yield counter(f"smartgw_state_{name}_total", text, counters[name])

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
    "changes": "Applied changes of the shared state.",
    "sweeps": "Full reads of the bucket.",
    "healed": "Missed changes that a full read has found.",
    "gaps": "Lost messages of the bucket.",
    "writes": "Writes stored for this gateway.",
    "conflicts": "Writes refused because of a concurrent one.",
    "unavailable": "Writes that were not stored, or may not have been.",
}


def reserved(settings: Settings) -> Reserved:
    """Return the names that no app can have."""
    return Reserved.of(settings.base_domains, settings.hostnames)
