"""Connects the moves feature to the gateway."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.control.handover import IncomingHandover
from smartgw.features.apps.moves.api import MovesApi
from smartgw.features.apps.moves.doubt import MoveWatcher
from smartgw.features.apps.moves.problems import MOVE_UNFINISHED
from smartgw.features.apps.moves.service import DrainReporter
from smartgw.features.apps.placement import move_command
from smartgw.features.apps.queries import MOVING, get_app
from smartgw.proxy.worker.topics import WORKER_EXITED
from smartgw.state import predecessor
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding, Subject, SubjectKind

UNFINISHED_SECONDS: Final = 20.0
"""A longer move is a problem, because by default that is when waiting writes begin to fail."""
_MARKER: Final = "running"
"""A file in `state.dir` that a graceful shutdown removes, so that a restart can detect a crash."""
_UNKNOWN_PROCESS: Final = (0, "")


class MovesFeature(Feature):
    """Moves of apps between owner clusters."""

    problems = (MOVE_UNFINISHED,)
    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._reporter = DrainReporter(context, self.tasks)
        self._watcher = MoveWatcher(context)
        self._first_seen: dict[tuple[str, int], float] = {}
        self._marker: Path | None = None

    def extend(self, extensions: Extensions) -> None:
        extensions.has_predecessor = self._reporter.has_predecessor

    def routes(self) -> Iterable[BoundOperation]:
        return MovesApi(self.context).routes()

    async def load(self) -> None:
        handlers = self.context.data_plane.handlers
        handlers.subscribe(WORKER_EXITED, lambda _: self._reporter.record_crash())
        folder = self.context.settings.state.dir
        if folder is not None and not predecessor.holds_locks() and (folder / _MARKER).exists():
            self._reporter.record_crash()

    async def start(self) -> None:
        self._watcher.hold_writes()

    def started(self) -> None:
        self._watcher.start(self.tasks)
        # During a handover, the marker belongs to the previous process until `accept_handover`.
        if not predecessor.holds_locks():
            self._mark_running()

    def _mark_running(self) -> None:
        if folder := self.context.settings.state.dir:
            self._marker = folder / _MARKER
            # The state snapshot is in the same directory, and already reports errors.
            with suppress(OSError):
                self._marker.touch(0o600)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._reporter.update()
        self._watcher.update(changed)

    async def stop(self) -> None:
        self._reporter.close()
        if self._marker is not None:
            with suppress(OSError):
                self._marker.unlink()

    async def check(self, now: float) -> Sequence[Finding]:
        state = self.context.state
        moves = state.index(MOVING).items()
        self._first_seen = {move: self._first_seen.get(move, now) for move in moves}
        return [
            Finding(
                MOVE_UNFINISHED,
                {
                    "app": app_id,
                    "target": app.moving_to,
                    "finish": move_command(app_id, None if app.unpinning else app.moving_to),
                },
                Subject(SubjectKind.APP, app_id),
            )
            for (app_id, _), since in self._first_seen.items()
            if now - since >= UNFINISHED_SECONDS and (app := get_app(state, app_id))
        ]

    def is_ready_for_handover(self) -> bool:
        return not self._watcher.is_starting

    def handover_state(self) -> Mapping[str, Any]:
        return {"processes": self._reporter.processes()}

    async def accept_handover(self, incoming: IncomingHandover) -> None:
        self._reporter.succeed(incoming.state.get("processes", [_UNKNOWN_PROCESS]))
        self._mark_running()

    async def release_files(self) -> None:
        self._reporter.hand_over()
        self._marker = None
