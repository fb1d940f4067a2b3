"""Connects the history of outages to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.status.outages.api import OutagesApi
from smartgw.features.status.outages.service import OutageRecording
from smartgw.state.config_state import ConfigState, StateDiff


class OutagesFeature(Feature):
    """Records the outages that the status feature finds, and the gateway's own downtime."""

    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._recording = OutageRecording(context)
        context.monitor.on_traffic.append(self._recording.on_traffic)

    def routes(self) -> Iterable[BoundOperation]:
        return OutagesApi(self.context, self._recording).routes()

    async def load(self) -> None:
        self.context.extensions.statuses.subscribe(self._recording.on_transition)

    async def start(self) -> None:
        self._recording.start()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._recording.apply(state, changed)

    def expect_handover(self) -> None:
        self._recording.is_successor = True

    async def release_files(self) -> None:
        await self._recording.stop()

    async def stop(self) -> None:
        await self._recording.stop()
