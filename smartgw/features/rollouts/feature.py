"""Connects the rollouts feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter
from smartgw.features.rollouts.api.endpoints import RolloutsApi
from smartgw.features.rollouts.problems import ROLLOUT_STUCK
from smartgw.features.rollouts.service import Rollouts
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding


class RolloutsFeature(Feature):
    """Staged rollouts of configuration changes."""

    path_parameters = (
        PathParameter("rollout_id", "The rollout ID.", example="r-12", max_length=22),
    )
    data = "smartgw.features.rollouts.data.extension"
    problems = (ROLLOUT_STUCK,)

    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.service: Rollouts | None = None
        """The rollout service, or None before `load`."""
        self.api = RolloutsApi(context, lambda: self.service)

    def routes(self) -> Iterable[BoundOperation]:
        return self.api.routes()

    async def load(self) -> None:
        context = self.context
        self.service = Rollouts(
            context,
            context.data_plane,
            context.store,
            context.audit.event,
            context.extensions.recent_traffic,
        )

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self.service is not None:
            self.service.apply(state, changed)

    async def wait_applied(self) -> None:
        if self.service is not None:
            await self.service.wait_applied()

    async def stop(self) -> None:
        if self.service is not None:
            await self.service.stop()

    def findings(self) -> Iterable[Finding]:
        return () if self.service is None else self.service.faults()

    def metrics(self) -> Iterable[Family]:
        return () if self.service is None else self.service.families()
