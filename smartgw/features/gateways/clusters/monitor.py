"""Reports unreachable clusters, and pinned owners that are not listed."""

import asyncio
from dataclasses import dataclass
from typing import Final

from smartgw.base.persistent_map import PersistentMap
from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.features.gateways.clusters.problems import CLUSTER_UNREACHABLE, OWNER_UNLISTED
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.placements import PLACEMENTS
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.protocol.placement import Placement

MAX_SAMPLED_APPS: Final = 10_000
"""Number of apps sampled to estimate the share that an unreachable cluster owns."""
MAX_TENANT_APPS: Final = 500
MAX_UNLISTED_OWNERS: Final = 20


@dataclass(frozen=True, slots=True)
class _Outage:
    """A summary of an unreachable cluster's apps, and the counters at the start of the outage."""

    apps: str
    owned: list[str]
    errors: int
    failovers: int


class ClusterMonitor:
    """Counts the requests affected by each cluster outage."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._outages: dict[str, _Outage] = {}
        self._unlisted: tuple[object, object, list[Finding]] = (None, None, [])

    async def check(self) -> list[Finding]:
        """Return a finding for each unreachable cluster."""
        unreachable = self._context.heartbeat.unreachable
        for cluster in self._outages.keys() - unreachable.keys():
            del self._outages[cluster]
        for cluster in unreachable.keys() - self._outages.keys():
            apps, owned = await asyncio.to_thread(self._apps_of, cluster)
            self._outages[cluster] = _Outage(apps, owned[:MAX_TENANT_APPS], *self._totals())
        return [self._finding(cluster, outage) for cluster, outage in self._outages.items()]

    async def unlisted_owners(self) -> list[Finding]:
        """Return a finding for each cluster that has pinned apps but cannot own any."""
        view, state = self._context.view, self._context.state
        # Without a directory, `directory_down` is the cause, and moving apps would not help.
        if view.mode is Mode.UNKNOWN or not state.index(PLACEMENTS):
            return []
        placements = state.index(PLACEMENTS)
        if view is not self._unlisted[0] or placements is not self._unlisted[1]:
            findings = await asyncio.to_thread(_unlisted_owners, view, placements)
            self._unlisted = view, placements, findings
        return self._unlisted[2]

    def _totals(self) -> tuple[int, int]:
        """Return how many requests failed because of peers, and how many failed over."""
        counters = self._context.data_plane.counters()
        gateway_errors = counters.gateway_errors.items()
        return sum(
            count for reason, count in gateway_errors if reason.startswith("peer_")
        ), counters.failovers

    def _finding(self, cluster: str, outage: _Outage) -> Finding:
        heartbeat = self._context.heartbeat
        status = self._context.statuses.app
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
            tenant_apps=[app for app in outage.owned if status(app).reason == "owner_unreachable"],
            affects=frozenset(heartbeat.reports.gateways(cluster)),
        )

    def _apps_of(self, cluster: str) -> tuple[str, list[str]]:
        """Describe and list the active apps that a cluster owns. Others return 503 anyway."""
        apps = self._context.apps
        owned: list[str] = []
        for count, app_id in enumerate(apps.ids(), 1):
            # Model calls go to any cluster that has a host, regardless of the owner.
            is_model = apps.is_catalog(app_id) or apps.is_catalog_only(app_id)
            if not is_model and apps.is_active(app_id) and apps.owner(app_id) == cluster:
                owned.append(app_id)
            if count == MAX_SAMPLED_APPS:
                return f"its apps, {100 * len(owned) // count} % of all,", owned
        return summarize_names(owned, 3) if owned else "its apps", owned


def _unlisted_owners(view: ClusterView, placements: PersistentMap[str, Placement]) -> list[Finding]:
    stranded: dict[str, list[str]] = {}
    for app_id, placement in placements.items():
        owner = placement.owner
        if owner is not None and owner != ANY_CLUSTER and not view.lists(owner):
            stranded.setdefault(owner, []).append(app_id)
    return [
        Finding(
            OWNER_UNLISTED,
            {"cluster": cluster, "apps": summarize_names(sorted(apps), 3), "app": min(apps)},
            Subject(SubjectKind.CLUSTER, cluster),
        )
        for cluster, apps in sorted(stranded.items())[:MAX_UNLISTED_OWNERS]
    ]
