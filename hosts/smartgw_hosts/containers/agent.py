"""Serves the containers of a source over one set of tunnels."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Final, Unpack

from smartgw_hosts.containers.model import Container, Inventory, LabelProblem, Source
from smartgw_hosts.containers.pool import ContainerPool
from smartgw_hosts.containers.sleep import Sleeper
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNREACHABLE, Description
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import Tasks, first_of, wait_at_most
from smartgw_hosts.tunnel.agent import TunnelClient, TunnelOptions
from smartgw_hosts.tunnel.connection import TunnelConnection
from smartgw_hosts.tunnel.http2_app import Http2AppPool
from smartgw_hosts.tunnel.inventory import (
    MAX_CONTAINERS,
    ContainerEntry,
    ContainerProblem,
    InventoryMessage,
    Poll,
    container_name,
    encode_inventory,
)
from smartgw_hosts.tunnel.windows import WindowBudget

FIRST_CHECKS_TIMEOUT: Final = 3.0
"""How long the first tunnel waits for the first checks of the containers."""
MAINTENANCE_INTERVAL: Final = 1.0
"""Seconds between passes that close idle connections and look for containers that stay down."""
MIN_PUBLISH_INTERVAL: Final = 0.02
PUBLISH_SECONDS_PER_CONTAINER: Final = 0.0002
"""Every gateway parses each inventory in full, so larger inventories are published less often."""

_log = logging.getLogger(__name__)
_HANDOVER_SECONDS: Final = 0.5
"""The time to connect to a removed container. It is short, as the next one may get its address."""
_ROLE: Final = attrgetter(
    "app", "version", "region", "hostnames", "deployment", "policy", "path", "strip_path"
)
_ROUTING_FIELDS: Final = (
    "name",
    "app",
    "source",
    "version",
    "weight",
    "region",
    "hostnames",
    "deployment",
    "policy",
    "path",
    "strip_path",
    "created",
    "times",
)
"""The fields of a container that do not affect its connections. Any other change reconnects."""


def conflict(container: Container) -> str | None:
    """Return why the agent cannot honor a container's combination of labels, or None."""
    if container.http2 and container.health_path is not None:
        return "smartgw.health-path cannot be used with HTTP/2; remove the label"
    return None


class _Backend:
    """A container with its connections. It is a `ContainerTarget`."""

    def __init__(
        self, container: Container, flush_queue: FlushQueue, windows: WindowBudget, tasks: Tasks
    ) -> None:
        self.connections = ContainerPool(container)
        self.relabel(container)
        self.pool: AppPool | Http2AppPool = self.connections
        if container.http2:
            self.pool = Http2AppPool(self.connections, flush_queue, windows)
            if container.host_header is not None:
                self.pool.pseudo_headers[b":authority"] = container.host_header.encode()
        self.watch: asyncio.Task[None] | None = None
        if container.asleep:
            self.connections.first_result.set()
        else:
            self.watch = tasks.supervise(self.connections.watch, name="container checks")

    def relabel(self, container: Container) -> None:
        self.container = container
        self.app = container.app
        self.connections.has_idle_time = container.times.sleep_after > 0 and not container.engine_id

    def can_serve(self, container: Container) -> bool:
        """Return whether the connections and the health state also apply to the new labels."""
        if container is self.container:
            return True
        relabeled = {name: getattr(container, name) for name in _ROUTING_FIELDS}
        return replace(self.container, **relabeled) == container

    def entry(self, name: str, default_region: str, *, is_withdrawn: bool) -> ContainerEntry:
        container = self.container
        reason = "" if self.connections.up else self.connections.reason
        if is_withdrawn:
            reason = APP_UNREACHABLE
        elif container.starting:
            reason = APP_UNHEALTHY
        may_sleep = is_withdrawn or container.asleep or self.connections.sleeps
        return ContainerEntry(
            name=name,
            app=container.app,
            source=container.source,
            version=container.version,
            weight=container.weight,
            region=container.region or default_region,
            http2=container.http2,
            hostnames=container.hostnames,
            deployment=container.deployment,
            policy=container.policy,
            path=container.path,
            strip_path=container.strip_path,
            created=container.created,
            times=container.times,
            unready_reason=reason,
            asleep=may_sleep and reason == APP_UNREACHABLE,
        )

    def close(self) -> None:
        self.pool.close()
        self.connections.close()


class ContainerAgent(TunnelClient):
    """Makes each container of a source a host, for the duration of an `async with` block.

    Entering the block waits until the source has listed its containers once, because the first
    tunnel takes all requests away from an earlier process of the same agent.

    Args:
        region: the region of containers that have none of their own.
        on_url: called with an app id and its URL when a gateway has accepted a new app.
        sleeper: stops and starts the containers that ask for it, if the operator allows that.
        options: see `TunnelOptions`.

    Raises:
        ValueError: if an argument has a value that gateways would reject.
    """

    def __init__(
        self,
        source: Source,
        *,
        region: str = "",
        on_url: Callable[[str, str], None] | None = None,
        sleeper: Sleeper | None = None,
        **options: Unpack[TunnelOptions],
    ) -> None:
        key = options["identity"].public_key
        description = Description("", (), key, weight=100, region=region, version="", agent=True)
        super().__init__(description, options)
        self.containers = self
        self._source = source
        self._on_url = on_url
        self._apps: set[str] = set()
        self._apps_with_url: set[str] = set()
        self._checks = Tasks()
        self._check_turns = asyncio.Lock()
        self._listed = asyncio.Event()
        self._source_ended = asyncio.Event()
        self._source_error: Exception | None = None
        self._changed = asyncio.Event()
        self._backends: dict[bytes, _Backend] = {}
        self._retired: list[_Backend] = []
        self._draining: set[bytes] = set()
        self._inventory = InventoryMessage(version=0)
        self._encoded_inventory = b""
        self._source_problems: tuple[LabelProblem, ...] = ()
        self._conflicts: tuple[LabelProblem, ...] = ()
        self._sleep_problems: tuple[LabelProblem, ...] = ()
        self._down: tuple[LabelProblem, ...] = ()
        self._rejected: tuple[LabelProblem, ...] = ()
        self._told_source: tuple[LabelProblem, ...] = ()
        self._logged: frozenset[LabelProblem] = frozenset()
        self._idle: Set[str] = frozenset()
        self._sleeper = sleeper
        if sleeper is not None:
            sleeper.on_change = self._changed.set
            sleeper.is_busy = self._is_busy

    async def wait(self) -> None:
        """Block until a newer process takes over or the source fails, then raise the reason."""
        await first_of(super().wait(), self._source_ended.wait())
        if self._source_error is not None:
            raise self._source_error

    async def _follow_source(self) -> None:
        try:
            await self._source.run(self._apply)
        except Exception as error:  # a source retries whatever can pass, so this ends the agent
            self._source_error = error
        self._source_ended.set()
        self._listed.set()

    async def _start(self) -> None:
        self._tasks.once(self._follow_source(), name="container source")
        await self._listed.wait()
        if self._source_error is not None:
            raise self._source_error
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_CHECKS_TIMEOUT):
                for backend in list(self._backends.values()):
                    await backend.connections.first_result.wait()
        self._publish()
        self._tasks.supervise(self._maintain, name="containers")

    async def _close(self) -> None:
        await self._checks.stop()
        if self._sleeper is not None:
            await self._sleeper.close()
        for backend in (*self._backends.values(), *self._retired):
            backend.close()

    # ---- the source ----

    def _apply(self, inventory: Inventory) -> None:
        """Replace the set of containers. Requests for a removed container are refused at once."""
        wanted: dict[bytes, Container] = {}
        conflicts = []
        listed = inventory.containers
        for container in listed if self._sleeper is None else self._sleeper.select(listed):
            # A gateway that has not yet seen a new policy must not find the container by its name.
            suffix = container.policy and f"--{container.policy}"
            name = container_name(container.name + suffix).encode()
            message = conflict(container)
            if name in wanted:
                message = f"has the same name as {wanted[name].source}"
            elif len(wanted) == MAX_CONTAINERS:
                message = f"an agent serves at most {MAX_CONTAINERS:,} containers"
            if message is None:
                wanted[name] = container
            else:
                conflicts.append(LabelProblem(container.source, message))
        previous = dict(self._backends)
        self._draining = (self._draining | previous.keys()) - wanted.keys()
        removed = [
            self._backends.pop(name)
            for name, backend in previous.items()
            if name not in wanted or not backend.can_serve(wanted[name])
        ]
        for name, container in wanted.items():
            if name in self._backends:
                self._backends[name].relabel(container)
            else:
                self._backends[name] = self._new_backend(container, previous.get(name))
        # An inventory that is too large loses its end, so it must have the source's order.
        self._backends = {name: self._backends[name] for name in wanted}
        for backend in removed:
            self._retire(backend)
        self._apps = {container.app for container in wanted.values()}
        self._apps_with_url &= self._apps
        self._source_problems = tuple(inventory.problems)
        self._conflicts = tuple(conflicts)
        if not self._listed.is_set() and not wanted:
            _log.info("nothing to serve yet: waiting for a labeled container or an app's file")
        self._listed.set()
        self._changed.set()
        self._follow_demand()

    def _new_backend(self, container: Container, previous: _Backend | None) -> _Backend:
        if not container.asleep:
            _log.info("added %s to app %s", _describe(container), container.app)
        backend = _Backend(container, self._flush_queue, self.windows, self._checks)

        def on_change(_ready: bool) -> None:
            backend.connections.track_downtime()
            self._changed.set()

        backend.connections.on_change = on_change
        backend.connections.turns = self._check_turns
        if previous is not None and replace(previous.container, tls=container.tls) == container:
            # Rotating a CA must not take all pods of a Service out of service at once.
            backend.connections.up = previous.connections.up
            backend.connections.track_downtime()
        return backend

    def _retire(self, backend: _Backend) -> None:
        if backend.watch is not None:
            _log.info("removed %s from app %s", _describe(backend.container), backend.app)
            backend.watch.cancel()
        self._retired.append(backend)
        pool = backend.connections
        uploads = self.uploads.collecting_for(pool)
        pool.find_substitute = partial(self._find_substitute, backend.container)
        if uploads and pool.find_substitute() is None and not self._has_address(backend.container):
            # A container that is about to stop finishes only the requests that it has received.
            for upload in uploads:
                upload.forward()
            asyncio.get_running_loop().call_later(_HANDOVER_SECONDS, pool.retire)
        else:
            pool.retire()

    def _find_substitute(self, removed: Container) -> ContainerPool | None:
        """Return a working container that gateways would give the same requests."""
        for backend in self._backends.values():
            container = backend.container
            is_ready = backend.connections.up and self._takes_requests(container)
            if is_ready and not container.http2 and _ROLE(container) == _ROLE(removed):
                return backend.connections
        return None

    def _has_address(self, removed: Container) -> bool:
        """Return whether a current container has the address of a removed one."""
        return any(other.container.address == removed.address for other in self._backends.values())

    def _takes_requests(self, container: Container) -> bool:
        is_stopping = self._sleeper is not None and container.engine_id in self._sleeper.stopping
        return not (container.starting or container.asleep or is_stopping)

    # ---- sleeping ----

    def _follow_demand(self) -> None:
        """Act on the apps that the waiting polls list as idle or wanted."""
        polls = [tunnel.poll for tunnel in self._open if tunnel.poll]
        if not polls:
            return
        idle = frozenset[str]().union(*(poll.idle for poll in polls))
        wanted = frozenset[str]().union(*(poll.wanted for poll in polls))
        newly_idle = idle - self._idle
        self._idle = idle
        for backend in self._backends.values() if wanted or newly_idle else ():
            if backend.app in wanted:
                backend.connections.expect_start()
            elif backend.app in newly_idle and not backend.container.engine_id:
                backend.connections.expect_stop()
        if self._sleeper is not None:
            self._sleeper.follow(idle, wanted)

    def _is_busy(self, engine_ids: Set[str]) -> bool:
        busy = set[bytes]().union(*(tunnel.busy_containers() for tunnel in self._open))
        backends = filter(None, map(self._backends.get, busy))
        return any(backend.container.engine_id in engine_ids for backend in backends)

    # ---- publishing ----

    async def _maintain(self) -> None:
        """Publish changes in batches, and clean up periodically."""
        due = 0.0
        while True:
            if (now := time.monotonic()) >= due:
                due = now + MAINTENANCE_INTERVAL
                self._close_idle_connections()
                self._forget_drained()
                self._find_down_containers(now)
                self._collect_rejections()
                self._follow_demand()
            if self._changed.is_set():
                self._publish()
                pause = PUBLISH_SECONDS_PER_CONTAINER * len(self._backends)
                await asyncio.sleep(max(MIN_PUBLISH_INTERVAL, pause))
            await wait_at_most(self._changed, due - time.monotonic())

    def _close_idle_connections(self) -> None:
        for backend in self._retired:
            if isinstance(backend.pool, Http2AppPool):
                backend.pool.close_idle()
        self._retired = [backend for backend in self._retired if backend.pool.in_use]

    def _forget_drained(self) -> None:
        """Stop reporting the removed containers whose last request or WebSocket has ended."""
        if self._draining:
            busy = (tunnel.busy_containers() for tunnel in self._open)
            if drained := self._draining.difference(*busy):
                self._draining -= drained
                self._changed.set()

    def _find_down_containers(self, now: float) -> None:
        down = tuple(
            LabelProblem(backend.container.source, message)
            for backend in self._backends.values()
            if (message := backend.connections.problem(now))
            and self._takes_requests(backend.container)
        )
        if down != self._down:
            self._down = down
            self._changed.set()

    def _publish(self) -> None:
        """Build the next inventory and answer the waiting polls, unless nothing has changed."""
        self._forget_drained()
        self._changed.clear()
        withdrawn: Set[str] = frozenset()
        if self._sleeper is not None:
            withdrawn = self._sleeper.withdrawn.keys()
            self._sleep_problems = tuple(self._sleeper.problems())
        self._report_problems()
        region = self._description.region
        entries = tuple(
            backend.entry(
                name.decode(), region, is_withdrawn=backend.container.engine_id in withdrawn
            )
            for name, backend in self._backends.items()
        )
        problems = tuple(
            ContainerProblem(problem.source, problem.message)
            for problem in _unique(
                self._source_problems, self._conflicts, self._sleep_problems, self._down
            )
        )
        draining = frozenset(name.decode() for name in self._draining)
        inventory = InventoryMessage(self._inventory.version, entries, problems, draining)
        if inventory.version and inventory == self._inventory:
            return
        self._inventory = replace(inventory, version=inventory.version + 1)
        self._encoded_inventory = encode_inventory(self._inventory)
        for tunnel in self._open:
            tunnel.answer_poll(self._encoded_inventory)

    # ---- the tunnels' `Containers` ----

    def find(self, name: bytes) -> _Backend | None:
        backend = self._backends.get(name)
        return backend if backend and self._takes_requests(backend.container) else None

    def on_poll(self, tunnel: TunnelConnection, poll: Poll) -> None:
        self._collect_rejections()
        self._follow_demand()
        for app, url in poll.urls.items():
            # Every gateway sends the URL.
            if self._on_url is not None and app in self._apps and app not in self._apps_with_url:
                self._apps_with_url.add(app)
                self._on_url(app, url)
        if self._inventory.version not in (0, poll.version):
            tunnel.answer_poll(self._encoded_inventory)

    # ---- problems ----

    def _collect_rejections(self) -> None:
        """Combine the rejections in the waiting polls. Without any poll, keep the last result."""
        polls = [tunnel.poll for tunnel in self._open if tunnel.poll and tunnel.poll.version]
        if polls:
            rejected = {(item.source, item.message) for poll in polls for item in poll.rejected}
            self._rejected = tuple(LabelProblem(*item) for item in sorted(rejected))
            self._report_problems()

    def _report_problems(self) -> None:
        """Log each problem once for as long as it lasts, and tell the source about changes."""
        unknown_to_source = _unique(
            self._conflicts, self._sleep_problems, self._down, self._rejected
        )
        problems = _unique(self._source_problems, unknown_to_source)
        for problem in problems:
            if problem not in self._logged:
                _log.warning("%s", problem)
        self._logged = frozenset(problems)
        if unknown_to_source != self._told_source:
            self._told_source = unknown_to_source
            self._source.rejected(unknown_to_source)


def _unique(*groups: Iterable[LabelProblem]) -> tuple[LabelProblem, ...]:
    """Merge problems. All pods of a Service usually have the same one."""
    return tuple(dict.fromkeys(problem for group in groups for problem in group))


def _describe(container: Container) -> str:
    host, port = container.address
    return f"{container.source} ({container.socket or f'{host} port {port}'})"
