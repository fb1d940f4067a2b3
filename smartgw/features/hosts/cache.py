"""The stored state of discovery: the last good hosts and the recording (contract 1.9, 11.2)."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.problem import PartFault
from smartgw.control.health.problems import GATEWAY_OVERLOADED
from smartgw.features.hosts.cache_file import LastGood
from smartgw.features.hosts.recording import Recording
from smartgw.state.problems import DISK_FULL
from smartgw_hosts.registry.discovery import Discovery
from smartgw_hosts.registry.event_log import RecordedPool
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import HostRecord, HostState, KnownHost, PoolSettings
from smartgw_hosts.resolver import CachingResolver

LAGGING = 0.25
"""Seconds of event-loop lag that are told: a request then waits longer than a host takes."""


class DiscoveryState:
    """Create it before discovery, which must use its `pool`."""

    def __init__(self, settings: Settings, pool: PoolSettings) -> None:
        self._recording: Recording | None = None
        if settings.discovery.record is None:
            self.pool = Pool(settings.cluster, pool)
        else:
            record = Recording(settings.discovery.record, settings.discovery.record_bytes)
            self._recording = record
            self.pool = RecordedPool(settings.cluster, pool, record.note)
        self._last_good: LastGood | None = None
        if settings.state.dir is not None:
            self._last_good = LastGood(
                settings.state.dir,
                settings.cluster,
                settings.identity.seed_file,
                self.pool.records,
            )

    async def load(self, resolver: CachingResolver) -> Iterable[KnownHost]:
        """Start to record. Return the hosts from before the restart, for `Discovery.start`.

        `resolver` resolves the names of hosts. Never raises.
        """
        if self._recording is not None:
            self._recording.start(self.pool)
        return () if self._last_good is None else await self._last_good.load(resolver)

    def start(self, complete: Callable[[], bool]) -> None:
        """Start to keep the hosts, as soon as `complete()` returns that all are known."""
        if self._last_good is not None:
            self._last_good.start(complete)

    def changed(self, records: Iterable[HostRecord]) -> None:
        """Write the file soon, because hosts have changed."""
        if self._last_good is not None:
            self._last_good.changed(records)

    @property
    def tunnelled_before(self) -> int:
        """The number of hosts that had tunnels before the restart."""
        kept = self._last_good
        return 0 if kept is None or kept.restored is None else kept.restored.tunnelled

    def keep_tunnelled(self, count: int) -> None:
        """Write soon how many hosts have tunnels, if that has changed."""
        kept = self._last_good
        if kept is not None and kept.tunnelled != count:
            kept.tunnelled = count
            kept.mark_dirty()

    async def stop(self) -> None:
        """Write pending changes. Further calls do nothing."""
        if self._last_good is not None:
            await self._last_good.stop()
        if self._recording is not None:
            await asyncio.to_thread(self._recording.stop)

    def routed(self) -> list[str]:
        """Return the ids of the announced hosts that are healthy."""
        return [one.host_id for one in self.pool.records() if one.state is HostState.HEALTHY]

    def serves(self) -> bool:
        """Return whether hosts from before the restart serve, so that the bus is not needed."""
        return self._last_good is not None and self._last_good.serves(self.pool.record)

    def missing(self) -> Sequence[str]:
        """Return what is missing for a start without the bus; nothing if that is off."""
        return () if self._last_good is None else (self._last_good.missing(),)

    def outage_faults(self) -> Iterator[PartFault]:
        """Yield what is wrong only while NATS is unreachable."""
        if self._last_good is not None:
            yield from self._last_good.outage_faults()

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        if self._last_good is not None:
            yield from self._last_good.faults()
        if self._recording is not None and self._recording.fault:
            yield PartFault(DISK_FULL, {"why": f"the recording {self._recording.fault}"})

    def status(self) -> dict[str, Any]:
        """Return the sections of the status. A part that is off is None."""
        return {
            "snapshot": None if self._last_good is None else self._last_good.status(),
            "recording": None if self._recording is None else self._recording.status(),
        }


def lagging(listener: Discovery | None, now: float) -> Iterator[PartFault]:
    """Yield a fault if the event loop runs late. This demotes no host (1.7)."""
    recent = 0.0 if listener is None else listener.lag.recent(now)
    if recent >= LAGGING:
        yield PartFault(GATEWAY_OVERLOADED, {"late": round(recent * 1000)})
