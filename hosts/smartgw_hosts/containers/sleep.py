"""Stops the containers of idle apps, and starts them again when requests are waiting."""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from smartgw_hosts.containers.model import Container, LabelProblem
from smartgw_hosts.files import write_atomic
from smartgw_hosts.tasks import Tasks

WITHDRAW_SECONDS: Final = 1.0
"""How long a container still gets requests after the gateways were told to send no more."""
RESTART_PAUSE: Final = 2.0
"""Seconds between two starts of a container that does not keep running."""
STOP_RETRY_PAUSE: Final = 60.0

_log = logging.getLogger(__name__)


class EngineError(Exception):
    """The engine cannot be used at the moment. The text is safe to log."""


class Engine(Protocol):
    """Controls containers by their `engine_id`.

    Each method returns after the source has published the result, and raises EngineError.
    """

    async def start(self, engine_id: str) -> None: ...

    async def stop(self, engine_id: str) -> None: ...


@dataclass(slots=True)
class SleepGroup:
    """Containers that sleep and wake together, because apps connect them.

    Gateways want only an app that has no healthy host, so a replica that slept alone would never
    be woken.
    """

    apps: set[str] = field(default_factory=set)
    containers: list[Container] = field(default_factory=list)

    @property
    def running(self) -> set[str]:
        return {each.engine_id for each in self.containers if not each.asleep} - {""}

    @property
    def holdout(self) -> Container | None:
        """A container that does not ask to sleep, and so keeps the others awake."""
        return next((each for each in self.containers if not each.engine_id), None)


def find_groups(containers: Iterable[Container]) -> list[SleepGroup]:
    """Return the groups in which any container asks to sleep."""
    by_app = defaultdict[str, list[Container]](list)
    by_source = defaultdict[str, list[Container]](list)
    for container in containers:
        by_app[container.app].append(container)
        by_source[container.source].append(container)
    groups = []
    while by_app:
        group = SleepGroup()
        pending = [next(iter(by_app))]
        while pending:
            group.apps.add(app := pending.pop())
            for container in by_app.pop(app, ()):
                group.containers.append(container)
                pending += (each.app for each in by_source.pop(container.source, ()))
        if any(container.engine_id for container in group.containers):
            groups.append(group)
    return groups


def without_replaced(
    containers: Sequence[Container], stopped_by_agent: Set[str]
) -> list[Container]:
    """Omit the stopped containers that another has replaced, such as the version before a deploy.

    One that has started since the app last fell asleep replaces those that ran then, which in turn
    replace all others. The others stay only if nothing else is left, as after a reboot.
    """

    def rank(container: Container) -> int:
        return 1 if container.engine_id in stopped_by_agent else 0 if container.asleep else 2

    highest = {(each.app, each.path): rank(each) for each in sorted(containers, key=rank)}
    return [
        each for each in containers if not each.asleep or rank(each) == highest[each.app, each.path]
    ]


class Sleeper:
    """Follows the gateways' idle and wanted apps.

    Args:
        file: where the containers that the agent has stopped are kept for its next start.

    Attributes:
        withdrawn: the containers that gateways must not use, because they are about to stop,
            each with the task that stops it.
        stopping: the containers that must get no request.
        on_change: called when `withdrawn` or `problems` changes.
        is_busy: returns whether any of these containers has a request or a WebSocket.
    """

    def __init__(self, engine: Engine, file: Path) -> None:
        self.withdrawn: dict[str, asyncio.Task[None]] = {}
        self.stopping: set[str] = set()
        self.on_change: Callable[[], None] = lambda: None
        self.is_busy: Callable[[Set[str]], bool] = lambda _: False
        self._engine = engine
        self._file = file
        self._tasks = Tasks()
        self._groups: dict[str, SleepGroup] = {}  # by app
        self._listed: Sequence[Container] = ()
        self._sources: dict[str, str] = {}
        self._starting: set[str] = set()
        self._wanted_after_stop: set[str] = set()
        self._start_at: dict[str, float] = {}
        self._stop_at: dict[str, float] = {}
        self._errors: dict[str, str] = {}
        self._stopped: set[str] = set()
        """Of each group, the containers that were running when it last fell asleep."""
        with suppress(OSError, ValueError):
            self._stopped = set(file.read_text("ascii").split())

    async def close(self) -> None:
        await self._tasks.close()

    def select(self, listed: Sequence[Container]) -> list[Container]:
        """Take note of a source's containers, and return those that gateways should know."""
        self._listed = listed
        containers = without_replaced(listed, self._stopped)
        self._groups = {app: group for group in find_groups(containers) for app in group.apps}
        self._sources = {each.engine_id: each.source for each in listed if each.engine_id}
        for by_id in (self._start_at, self._stop_at, self._errors):
            for removed in by_id.keys() - self._sources.keys():
                del by_id[removed]
        return containers

    def problems(self) -> Iterable[LabelProblem]:
        for engine_id, error in self._errors.items():
            yield LabelProblem(self._sources.get(engine_id, "a removed container"), error)
        for group in {id(group): group for group in self._groups.values()}.values():
            if (holdout := group.holdout) is not None:
                fix = "give it the label smartgw.sleep-after too"
                yield LabelProblem(holdout.source, f"keeps app {holdout.app} awake; {fix}")

    def follow(self, idle: Set[str], wanted: Set[str]) -> None:
        """Start and stop containers. Repeating a call is harmless."""
        now = time.monotonic()
        for app in self._groups.keys() & wanted:
            self._wake(self._groups[app], now)
        for app in self._groups.keys() & idle:
            group = self._groups[app]
            running = group.running
            is_idle = group.apps <= idle and group.apps.isdisjoint(wanted)
            is_settled = running.isdisjoint(self._starting) and running.isdisjoint(self.withdrawn)
            is_due = all(self._stop_at.get(each, now) <= now for each in running)
            if running and is_idle and is_settled and is_due and group.holdout is None:
                task = self._tasks.once(self._fall_asleep(group, running), name="container stop")
                self.withdrawn |= dict.fromkeys(running, task)
                self.on_change()

    def _wake(self, group: SleepGroup, now: float) -> None:
        for container in group.containers:
            engine_id = container.engine_id
            if engine_id in self.stopping:
                self._wanted_after_stop.add(engine_id)
            elif self.withdrawn.pop(engine_id, None) is not None:
                self.on_change()
            elif container.asleep and self._start_at.get(engine_id, now) <= now:
                self._start_soon(engine_id)

    async def _fall_asleep(self, group: SleepGroup, running: Set[str]) -> None:
        task = asyncio.current_task()
        try:
            await asyncio.sleep(WITHDRAW_SECONDS)
            is_wanted = any(self.withdrawn.get(each) is not task for each in running)
            # A request that is still in progress shows that the app is not idle after all.
            if not (is_wanted or self.is_busy(running)):
                self.stopping |= running
                self._remember(group, running)
                await asyncio.gather(*map(self._stop, running))
        finally:
            self.withdrawn = {
                each: owner for each, owner in self.withdrawn.items() if owner is not task
            }
            self.on_change()

    def _remember(self, group: SleepGroup, running: Set[str]) -> None:
        replaced = {each.engine_id for each in self._listed if each.app in group.apps}
        kept = (self._stopped & self._sources.keys()) - replaced
        if (stopped := kept | running) != self._stopped:
            self._stopped = stopped
            try:
                write_atomic(self._file, "\n".join(sorted(stopped)), sync=False)
            except OSError as error:
                _log.warning("cannot save %s (%s)", self._file, error.strerror)

    async def _stop(self, engine_id: str) -> None:
        _log.info("stopping %s, which is idle", self._sources.get(engine_id))
        self._errors.pop(engine_id, None)
        try:
            await self._engine.stop(engine_id)
        except EngineError as error:
            self._errors[engine_id] = f"cannot be stopped: {error}"
            self._stop_at[engine_id] = time.monotonic() + STOP_RETRY_PAUSE
        finally:
            self.stopping.remove(engine_id)
            del self.withdrawn[engine_id]
            self.on_change()
        self._start_at.pop(engine_id, None)
        if engine_id in self._wanted_after_stop:
            self._wanted_after_stop.remove(engine_id)
            self._start_soon(engine_id)

    def _start_soon(self, engine_id: str) -> None:
        if engine_id in self._sources and engine_id not in self._starting:
            self._starting.add(engine_id)
            self._tasks.once(self._start(engine_id), name="container start")

    async def _start(self, engine_id: str) -> None:
        _log.info("starting %s, because requests are waiting", self._sources.get(engine_id))
        try:
            await self._engine.start(engine_id)
            self._errors.pop(engine_id, None)
        except EngineError as error:
            self._errors[engine_id] = f"cannot be started: {error}"
        finally:
            self._starting.remove(engine_id)
            self._start_at[engine_id] = time.monotonic() + RESTART_PAUSE
            self.on_change()
