"""Reports clusters in which no gateway is reachable (contract 17.3)."""

import asyncio
from dataclasses import dataclass
from typing import Final

from smartgw.base.telemetry.problem import PartFault, Subject, SubjectKind
from smartgw.control.context import Context
from smartgw.control.health.events import named
from smartgw.features.clusters.problems import CLUSTER_UNREACHABLE

MAX_COUNTED: Final = 10_000
"""Number of apps sampled to estimate the share that an unreachable cluster owns."""


@dataclass(frozen=True, slots=True)
class _Outage:
    """A cluster's apps as text, and the request counters when the cluster became unreachable."""

    apps: str
    errors: int
    failovers: int


class ClusterMonitor:
    """Counts the requests that each outage of a cluster has affected."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._outages: dict[str, _Outage] = {}

    async def check(self) -> list[PartFault]:
        """Return a finding for each unreachable cluster."""
        unreachable = self._context.heartbeat.unreachable
        for cluster in self._outages.keys() - unreachable.keys():
            del self._outages[cluster]
        for cluster in unreachable.keys() - self._outages.keys():
            apps = await asyncio.to_thread(self._apps_of, cluster)
            self._outages[cluster] = _Outage(apps, *self._totals())
        return [self._fault(cluster, outage) for cluster, outage in self._outages.items()]

    def _totals(self) -> tuple[int, int]:
        """Return how many requests failed because of peers, and how many failed over."""
        counters = self._context.data_plane.counters()
        own = counters.gateway_errors.items()
        return sum(count for reason, count in own if reason.startswith("peer_")), counters.failovers

    def _fault(self, cluster: str, outage: _Outage) -> PartFault:
        heartbeat = self._context.heartbeat
        failed = heartbeat.unreachable.get(cluster, {})
        errors, failovers = self._totals()
        lost = errors - outage.errors
        moved = failovers - outage.failovers
        counts = f" So far {lost:,} requests failed, and {moved:,} were served elsewhere."
        facts = {
            "cluster": cluster,
            "gateways": f"{len(failed)} of {len(failed)} gateways are failing",
            "why": ", ".join(sorted(set(failed.values()))),
            "addresses": named(url.partition("://")[2] for url in failed),
            "apps": outage.apps,
            "counts": counts if lost or moved else "",
        }
        return PartFault(
            CLUSTER_UNREACHABLE,
            facts,
            Subject(SubjectKind.CLUSTER, cluster),
            requests=lost,
            affects=frozenset(heartbeat.book.gateways(cluster)),
        )

    def _apps_of(self, cluster: str) -> str:
        """Describe the active apps that a cluster owns. Inactive apps return 503 anyway."""
        context = self._context
        found: list[str] = []
        for seen, app_id in enumerate(context.apps.ids(), 1):
            if context.apps.is_active(app_id) and context.view.owner(app_id) == cluster:
                found.append(app_id)
            if seen == MAX_COUNTED:
                return f"its apps, {100 * len(found) // seen} % of all,"
        return named(found, 3) if found else "its apps"
