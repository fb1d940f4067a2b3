"""Reports unreachable clusters."""

import asyncio
from dataclasses import dataclass
from typing import Final

from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.features.gateways.clusters.problems import CLUSTER_UNREACHABLE
from smartgw.telemetry.problem import Finding, Subject, SubjectKind

MAX_SAMPLED_APPS: Final = 10_000
"""Number of apps sampled to estimate the share that an unreachable cluster owns."""


@dataclass(frozen=True, slots=True)
class _Outage:
    """A summary of an unreachable cluster's apps, and the counters at the start of the outage."""

    apps: str
    errors: int
    failovers: int


class ClusterMonitor:
    """Counts the requests affected by each cluster outage."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._outages: dict[str, _Outage] = {}

    async def check(self) -> list[Finding]:
        """Return a finding for each unreachable cluster."""
        unreachable = self._context.heartbeat.unreachable
        for cluster in self._outages.keys() - unreachable.keys():
            del self._outages[cluster]
        for cluster in unreachable.keys() - self._outages.keys():
            apps = await asyncio.to_thread(self._apps_of, cluster)
            self._outages[cluster] = _Outage(apps, *self._totals())
        return [self._finding(cluster, outage) for cluster, outage in self._outages.items()]

    def _totals(self) -> tuple[int, int]:
        """Return how many requests failed because of peers, and how many failed over."""
        counters = self._context.data_plane.counters()
        gateway_errors = counters.gateway_errors.items()
        return sum(
            count for reason, count in gateway_errors if reason.startswith("peer_")
        ), counters.failovers

    def _finding(self, cluster: str, outage: _Outage) -> Finding:
        heartbeat = self._context.heartbeat
        failed = heartbeat.unreachable.get(cluster, {})
        errors, failovers = self._totals()
        lost = errors - outage.errors
        moved = failovers - outage.failovers
        counts = f" Requests so far: {lost:,} failed, {moved:,} served elsewhere."
        facts = {
            "cluster": cluster,
            "gateways": f"{len(failed)} of {len(failed)} gateways are failing",
            "why": ", ".join(sorted(set(failed.values()))),
            "addresses": summarize_names(url.partition("://")[2] for url in failed),
            "apps": outage.apps,
            "counts": counts if lost or moved else "",
        }
        return Finding(
            CLUSTER_UNREACHABLE,
            facts,
            Subject(SubjectKind.CLUSTER, cluster),
            requests=lost,
            affects=frozenset(heartbeat.reports.gateways(cluster)),
        )

    def _apps_of(self, cluster: str) -> str:
        """Describe the active apps that a cluster owns. Others return 503 anyway."""
        apps = self._context.apps
        owned: list[str] = []
        for count, app_id in enumerate(apps.ids(), 1):
            # Model calls go to any cluster that has a host, regardless of the owner.
            is_model = apps.is_catalog(app_id) or apps.is_catalog_only(app_id)
            if not is_model and apps.is_active(app_id) and apps.owner(app_id) == cluster:
                owned.append(app_id)
            if count == MAX_SAMPLED_APPS:
                return f"its apps, {100 * len(owned) // count} % of all,"
        return summarize_names(owned, 3) if owned else "its apps"
