"""The control plane's handle on the processes that carry traffic."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

from smartgw.base.os.listeners import ListeningSocket
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.problem import PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.workers.slot import WorkerSlot
from smartgw.proxy.explain import Question
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.table_updater import AppLookup
from smartgw.proxy.worker.topics import DeferredTopic, Event, T, Topic
from smartgw.routing.table import HostUpdate


class DataPlane:
    """Carries the traffic in the control process itself. `WorkerPool` does so in workers.

    Attributes:
        local: This process's data plane, which the owner starts and stops. With workers it has no
            listeners and no routes, but the control plane still uses its pools and limits.
        handlers: Where the control plane subscribes to the data plane's events and calls.
        slots: The workers.
    """

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        process: ProcessConfig,
        api: str | None = None,
    ) -> None:
        self.handlers = topics.Handlers()
        self.local = LocalDataPlane(settings, listeners, process, control=self.handlers, api=api)
        self.slots: Sequence[WorkerSlot] = ()
        self._declared: frozenset[str] = frozenset()

    async def start(self) -> None:
        """Start the workers, and wait until they run."""

    async def there(self) -> None:
        """Wait until all workers have started.

        Raises:
            OSError: They did not start in time.
        """

    async def stop(self) -> None:
        """Stop the workers. Their requests are aborted."""

    def reload(self, settings: Settings, api: str | None) -> None:
        """Apply settings to new requests in every process."""
        self.local.reload(settings, api)

    async def order(self, step: DrainStep) -> None:
        """Run a step of a drain. Workers that start later follow it too."""
        await self.local.listeners.order(step)

    # ---- publishing ----

    def publish(self, topic: Topic[T], value: T) -> None:
        """Publish a topic's new value, or the changes of a keyed topic."""
        self.local.handlers.notify(topic, value)

    async def publish_deferred(self, topic: DeferredTopic[T], value: T) -> None:
        """Publish a deferred topic's new value. Await `in_force` before and after it."""
        await self.local.handlers.dispatch_async(topic.name, value)

    def broadcast(self, event: Event[T], value: T) -> None:
        """Send an event to the processes that carry traffic now, ahead of any topics."""
        self.local.handlers.notify(event, value)

    def apply(self, updates: Sequence[HostUpdate], removed: Sequence[str]) -> None:
        """Publish changed and removed hosts."""
        changed = {host.host_id: host for host in updates}
        self.publish(topics.HOSTS, changed | dict.fromkeys(removed))

    def declare(self, apps: Collection[str], complete: bool) -> None:
        """Publish the apps that exist without an announcement, and whether all apps are known."""
        before, self._declared = self._declared, frozenset(apps)
        changes = {app: None if app in before else True for app in before ^ self._declared}
        self.publish(topics.DECLARED_APPS, changes)
        self.publish(topics.COMPLETE, complete)

    def register(
        self,
        lookup: AppLookup,
        all_ids: Callable[[], Iterable[str]],
        changed: Collection[str],
        linked: Sequence[Collection[str]] = (),
    ) -> None:
        """Publish changed and removed registered apps and domains.

        Many are processed in slices, with requests in between. With a shared state, no app is
        served before the first call, even if nothing is registered.

        Args:
            lookup: Returns the update for an id in this version of the shared state.
            all_ids: Returns all ids in this version, for a worker that starts later.
            changed: The ids that differ from the previous version.
            linked: Groups of ids that take effect together, as the apps of one tenant always do.
        """
        self.local.routes.register(lookup, changed, linked)

    def delivered(self, topic: Topic[Any]) -> Callable[[], bool]:
        """Return a check of whether all serving workers have acknowledged the current value."""
        return lambda: True

    async def in_force(self) -> None:
        """Wait until requests follow everything published so far, but not for later changes."""
        await self.local.routes.in_force()

    # ---- status ----

    @property
    def loaded(self) -> bool:
        """Whether every routing table has had a complete state. Later changes do not reset it."""
        return self.local.routes.changes.loaded

    @property
    def settled(self) -> bool:
        """Whether every process has all registered apps."""
        return self.local.routes.settled

    @property
    def filling(self) -> bool:
        """Whether a routing table still lacks some apps of hosts that have joined."""
        return self.local.routes.table.filling

    @property
    def places(self) -> list[str]:
        """The `place_id` of each process that serves."""
        return [self.local.process.place_id]

    @property
    def connections(self) -> int:
        """The number of open client connections, as of the last `refresh`."""
        return self.local.counters.connections

    async def refresh(self) -> None:
        """Update the workers' statistics. A worker that does not respond keeps its last report."""

    def counters(self) -> Counters:
        """Return the sum of the counters of all processes, including workers that have exited."""
        return self.local.counters

    def log_lines(self) -> tuple[int, int]:
        """Return the number of written and of dropped lines of the access log."""
        return self.local.log.written, self.local.log.dropped

    def take_traffic(self) -> TrafficCounts:
        """Return the counts by app and host since the last call."""
        return self.local.log.take_traffic()

    def faults(self) -> Iterator[PartFault]:
        """Yield the faults of the extensions and the workers."""
        return self.local.faults()

    async def explain(self, question: Question) -> dict[str, Any] | None:
        """Explain how a request would be routed, or return None if no process responds."""
        return await self.local.handlers.call(topics.EXPLAIN, question)
