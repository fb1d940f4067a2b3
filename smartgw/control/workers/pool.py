"""Starts the workers, sends them all changes, and replaces those that die or hang (11.1).

It also adds up their counters.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from smartgw.base.os.listeners import ListeningSocket
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.counters import Counters, add
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.health.problems import WORKER_CRASHING
from smartgw.control.workers.slot import WorkerConfig, WorkerSlot
from smartgw.features.probes.data.nonce import ProbedGateway
from smartgw.features.tunnels.service import HostTunnels
from smartgw.proxy.explain import Question
from smartgw.proxy.worker.data_plane import POLL_SECONDS, Endpoints
from smartgw.proxy.worker.drain import DrainStep
from smartgw.routing.canary import Trial
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import TunnelPlace
from smartgw.state.desired import Desired

if TYPE_CHECKING:
    from smartgw.proxy.auth.token_cache import IssuerSource
    from smartgw_certs.pending import PendingOrder

START_SECONDS = 60.0
SCRAPE_SECONDS = 0.5
EXPLAIN_SECONDS = 1.0
STOP_SECONDS = 5.0

_log = logging.getLogger(__name__)


class WorkerPool:
    """All workers, with the same interface as `LocalDataPlane`."""

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        own: Endpoints,
        api: str | None,
        on_suspect: Callable[[str], None],
        on_stale: Callable[[], None],
        tunnels: HostTunnels,
        issuers: "IssuerSource",
        *,
        as_json: bool,
    ) -> None:
        self._setup = WorkerConfig(
            settings, tuple(listeners), own, api, as_json, on_suspect, on_stale, tunnels, issuers
        )
        self.slots = tuple(
            WorkerSlot(number, self._setup) for number in range(1, settings.processes.workers + 1)
        )
        self._ticks: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all workers, and wait until they run."""
        for slot in self.slots:
            slot.start()
        self._ticks = asyncio.create_task(self._tick(), name="workers")
        await self.there()

    async def there(self) -> None:
        """Wait until all workers have started. Raises OSError after `START_SECONDS`."""
        try:
            async with asyncio.timeout(START_SECONDS):
                while not all(slot.serving.is_set() for slot in self.slots):
                    await asyncio.gather(*(slot.serving.wait() for slot in self.slots))
        except TimeoutError:
            raise OSError(0, f"the workers did not start within {START_SECONDS:g} s") from None

    async def stop(self) -> None:
        """Stop all workers. Their requests are aborted."""
        if self._ticks is not None:
            self._ticks.cancel()
        await asyncio.gather(*(slot.stop(STOP_SECONDS) for slot in self.slots))

    # ---- what they are told ----

    def apply(self, updates: Sequence[HostUpdate], removed: Sequence[str]) -> None:
        """Send changed and removed hosts."""
        hosts = self._setup.hosts
        hosts |= {host.host_id: host for host in updates}
        for host_id in removed:
            hosts.pop(host_id, None)
        changed = [*(host.host_id for host in updates), *removed]
        for slot in self.slots:
            slot.changed("hosts", changed)

    def declare(self, apps: Collection[str], complete: bool) -> None:
        """Send the apps that exist without an announcement."""
        self._setup.apps = frozenset(apps)
        self._setup.complete = complete
        for slot in self.slots:
            slot.changed("apps")

    def register(
        self, desired: Desired, apps: Collection[str], linked: Sequence[Collection[str]] = ()
    ) -> None:
        """Send changed and removed registered apps. See `LocalDataPlane.register`."""
        self._setup.desired = desired
        for slot in self.slots:
            slot.changed("registered", apps, linked)

    async def follow_trials(self, trials: Sequence[Trial]) -> None:
        """Send the rollouts that are under way."""
        self._setup.trials = trials
        for slot in self.slots:
            slot.changed("trials")

    def follow_keys(self, desired: Desired, key_ids: Collection[str]) -> None:
        """Send changed and removed API keys."""
        self._setup.desired = desired
        for slot in self.slots:
            slot.changed("keys", key_ids)

    def answer_probes(self, gateway: ProbedGateway) -> None:
        """See `LocalDataPlane.answer_probes`."""
        self._setup.probed = gateway
        for slot in self.slots:
            slot.changed("probes")

    def doubt_access(self, stale: bool) -> None:
        """See `LocalDataPlane.doubt_access`."""
        if stale == self._setup.stale:
            return
        self._setup.stale = stale
        for slot in self.slots:
            slot.send({"type": "access", "stale": stale})

    def certify(self, records: Path, changes: "Mapping[str, PendingOrder | None]") -> None:
        """Send changed orders of certificates. See `Https.serve`."""
        self._setup.records = records
        for key, order in changes.items():
            if order is None:
                self._setup.orders.pop(key, None)
            else:
                self._setup.orders[key] = order
        for slot in self.slots:
            slot.changed("certificates", changes)

    def certified(self) -> Callable[[], bool]:
        """Return a check of whether all workers have the ACME answers of now."""
        changes = [(slot, slot.certificate_changes) for slot in self.slots]
        return lambda: all(slot.certified(change) for slot, change in changes)

    @property
    def places(self) -> list[str]:
        """The ids of the workers that serve."""
        return [slot.place_id for slot in self.slots if slot.serving.is_set()]

    def tell_places(self, places: Sequence[TunnelPlace]) -> None:
        """Send which processes need tunnels."""
        self._setup.places = places
        for slot in self.slots:
            slot.send({"type": "places", "places": places})

    def expect_tunnels(self) -> None:
        """See `LocalDataPlane.expect_tunnels`."""
        for slot in self.slots:
            slot.send({"type": "expect_tunnels"})

    def follow_clusters(self, view: ClusterView) -> None:
        """Send the clusters for new requests."""
        self._setup.view = view
        for slot in self.slots:
            slot.changed("clusters")

    def reload(self, settings: Settings, api: str | None) -> None:
        """Send new settings."""
        self._setup.settings = settings
        self._setup.api = api
        for slot in self.slots:
            slot.send(self._setup.message())

    async def order(self, step: DrainStep) -> None:
        """Send a step of a drain. Workers that start later follow it too."""
        self._setup.order(step)
        for slot in self.slots:
            if step is DrainStep.RESUME:
                slot.start()
            slot.order(step)

    # ---- what they say ----

    async def in_force(self) -> None:
        """Wait until all workers go by what they were sent so far."""
        for slot in self.slots:
            slot.changed("confirm")
        asked = [(slot, slot.state_changes) for slot in self.slots]
        while not all(slot.confirmed(change) for slot, change in asked):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def faults(self) -> Iterator[PartFault]:
        """Yield a fault unless all workers serve."""
        serving = sum(slot.serving.is_set() for slot in self.slots)
        if serving < len(self.slots):
            facts = {"serving": serving, "all": len(self.slots)}
            severity = None if serving else Severity.CRITICAL
            yield PartFault(WORKER_CRASHING, facts, severity=severity)

    async def refresh(self) -> None:
        """Get the present counters of each worker. Without an answer, the last report counts."""
        waiting = [slot.ask() for slot in self.slots if slot.serving.is_set()]
        if waiting:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SCRAPE_SECONDS):
                    await asyncio.gather(*waiting)

    async def explain(self, question: Question) -> dict[str, Any] | None:
        """Ask one worker to explain how a request would be routed."""
        for slot in self.slots:
            if slot.serving.is_set():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(EXPLAIN_SECONDS):
                        answer = await slot.explain(question)
                    if answer is not None:
                        return answer
        return None

    def counters(self, own: Mapping[str, Any]) -> Counters:
        """Return the sum of `own` and the counters of all workers, including those that died."""
        total = Counters()
        add(total, own)
        for slot in self.slots:
            add(total, slot.counted, ended=True)
            if slot.counters is not None:
                add(total, slot.counters)
        return total

    def log_lines(self) -> tuple[int, int]:
        """Return the number of written and of dropped lines of the access log."""
        return sum(s.log[0] for s in self.slots), sum(s.log[1] for s in self.slots)

    def take_traffic(self) -> TrafficCounts:
        """Return the counts by app and host since the last call."""
        total = TrafficCounts()
        for slot in self.slots:
            total.add(slot.traffic)
            total.wrong += slot.traffic.wrong
            slot.traffic = TrafficCounts()
        return total

    @property
    def loaded(self) -> bool:
        """Whether all workers have got a complete state. Later changes do not reset it."""
        if not self._setup.settings.state.bucket:
            return True
        serving = [slot for slot in self.slots if slot.serving.is_set()]
        return self._setup.desired is not None and all(slot.loaded for slot in serving)

    @property
    def settled(self) -> bool:
        """Whether all workers know the present registered apps."""
        told = self._setup.desired is not None or not self._setup.settings.state.bucket
        return told and all(s.registered_told for s in self.slots if s.serving.is_set())

    @property
    def filling(self) -> bool:
        """Whether the routing table of a worker lacked some apps at its last report."""
        return any(slot.filling for slot in self.slots if slot.serving.is_set())

    @property
    def connections(self) -> int:
        """Return the number of open client connections, as last reported."""
        return sum(slot.connections for slot in self.slots)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            for slot in self.slots:
                slot.tick()
