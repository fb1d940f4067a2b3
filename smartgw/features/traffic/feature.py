"""Connects the traffic feature to the gateway."""

import time
from collections.abc import Collection, Iterable, Sequence

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.features.apps.queries import get_app
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.traffic.api.answers import LocalAnswers
from smartgw.features.traffic.api.endpoints import TrafficApi
from smartgw.features.traffic.api.explain import ExplainApi
from smartgw.features.traffic.api.metrics import AppMetricsApi
from smartgw.features.traffic.app_counts import AppCounts
from smartgw.features.traffic.collector import Collector
from smartgw.features.traffic.detector import Detector
from smartgw.features.traffic.history import HANDLED
from smartgw.features.traffic.peers import Peers, SharedResults
from smartgw.features.traffic.recorder import TallyTable
from smartgw.features.traffic.service import TrafficRecording
from smartgw.features.traffic.tally import Tally
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.traffic_counts import TrafficCounts


class TrafficFeature(Feature):
    """Each gateway records its own traffic, and the one that is asked sums up all of them."""

    stops_first = True

    def __init__(self, context: Context, hosts: HostsFeature, domains: DomainsFeature) -> None:
        super().__init__(context)
        self._hosts = hosts
        self._domains = domains
        self._recording = TrafficRecording(context, self._on_recorded)
        self.recorder = self._recording.recorder
        self._results = SharedResults()
        self._counts = AppCounts(lambda app_id: context.apps.tenant_of(app_id))
        self._detector = Detector(
            self.recorder,
            limit_of=self._limit_of,
            cause_of=self._cause_of,
        )
        context.monitor.on_traffic.append(self._on_traffic)

    def extend(self, extensions: Extensions) -> None:
        extensions.recent_traffic = self._recent_traffic

    def routes(self) -> Iterable[BoundOperation]:
        context = self.context
        peers = Peers(context.api.relay, self._results)
        LocalAnswers(context, self._hosts, self.recorder).serve(peers)
        yield from TrafficApi(context, peers, Collector(context, peers, self._results)).routes()
        yield from AppMetricsApi(self._counts).routes()
        yield from ExplainApi(context, self._hosts, self._domains.api).routes()

    async def start(self) -> None:
        self._recording.start()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._recording.apply(state, changed)

    async def release_files(self) -> None:
        await self._recording.stop()

    async def stop(self) -> None:
        await self._results.stop()
        await self._recording.stop()

    async def check(self, now: float) -> Sequence[Finding]:
        return self._detector.findings(now)

    def _on_traffic(self, traffic: TrafficCounts) -> None:
        self._counts.add(traffic, lambda app_id: get_app(self.context.state, app_id) is not None)

    def _on_recorded(self, traffic: TrafficCounts) -> None:
        self._detector.add(traffic, time.monotonic())

    def _cause_of(self, reason: str, app_id: str) -> str:
        tenant = self.context.apps.tenant_of(app_id)
        return self.context.monitor.requests.last_cause(tenant, app_id, reason)

    def _limit_of(self, app_id: str) -> int:
        app = get_app(self.context.state, app_id)
        default = self.context.settings.rate_limits.requests
        return default if app is None or app.limit is None else app.limit

    def _recent_traffic(self, apps: Collection[str] | None, seconds: float) -> tuple[int, int]:
        total = Tally()
        for key in [HANDLED] if apps is None else map(self.recorder.key_of, apps):
            total.add(self.recorder.baseline(key, since=time.time() - seconds))
            total.add(self.recorder.minute.total(TallyTable.HEALTH, key))
        return total.requests, total.failed
