"""Connects the insights feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.insights.api.answers import LocalAnswers
from smartgw.features.insights.api.endpoints import InsightsApi
from smartgw.features.insights.collector import Collector
from smartgw.features.insights.peers import Peers, SharedResults
from smartgw.features.insights.service import TrafficRecording


class InsightsFeature(Feature):
    """Each gateway records its own traffic, and the one that is asked sums up all of them."""

    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.recording = TrafficRecording(context)
        self._results = SharedResults()

    def routes(self) -> Iterable[BoundOperation]:
        context = self.context
        peers = Peers(context.api.relay, self._results)
        LocalAnswers(context, self.recording).serve(peers)
        return InsightsApi(context, peers, Collector(context, peers, self._results)).bounds

    async def start(self) -> None:
        self.recording.start()

    async def release_files(self) -> None:
        await self.recording.stop()

    async def stop(self) -> None:
        await self._results.stop()
        await self.recording.stop()
