"""Connects the moves feature to the gateway."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from smartgw.base.telemetry.problem import Finding, Subject, SubjectKind
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.control.handover import Takeover
from smartgw.features.apps.queries import MOVING, get_app
from smartgw.features.moves.api import MovesApi
from smartgw.features.moves.problems import MOVE_UNFINISHED
from smartgw.features.moves.service import DrainReporter
from smartgw.state.config_state import ConfigState, StateDiff

UNFINISHED_SECONDS: Final = 10.0
"""A move that takes longer than this is reported as a problem."""
_UNKNOWN_PROCESS: Final = (0, "")


class MovesFeature(Feature):
    """Moves of apps between owner clusters."""

    problems = (MOVE_UNFINISHED,)
    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._reporter = DrainReporter(context)
        self._first_seen: dict[tuple[str, int], float] = {}

    def routes(self) -> Iterable[BoundOperation]:
        return MovesApi(self.context).bounds

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._reporter.update()

    async def stop(self) -> None:
        await self._reporter.stop()

    async def check(self, now: float) -> Sequence[Finding]:
        state = self.context.state
        if state is None:
            return ()
        moves = state.index(MOVING).items()
        self._first_seen = {move: self._first_seen.get(move, now) for move in moves}
        return [
            Finding(
                MOVE_UNFINISHED,
                {"app": app_id, "quoted": shlex.quote(app_id), "target": app.moving_to},
                Subject(SubjectKind.APP, app_id),
                independent=True,
            )
            for (app_id, _), since in self._first_seen.items()
            if now - since >= UNFINISHED_SECONDS and (app := get_app(state, app_id))
        ]

    def handover_state(self) -> Mapping[str, Any]:
        return {"processes": self._reporter.processes()}

    async def take_over(self, takeover: Takeover) -> None:
        self._reporter.succeed(takeover.state.get("processes", [_UNKNOWN_PROCESS]))
