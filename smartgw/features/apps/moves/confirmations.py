"""Decides from the gateways' reports whether an app's writes have stopped everywhere.

A gateway confirms a pause by acknowledging its generation in a report that does not list the app as
draining. The acknowledgment itself never waits for writes, so a slow write delays only the move of
its own app.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from hashlib import sha256
from typing import Final

from smartgw.control.health.heartbeat import MAX_DRAINING, GatewayReport
from smartgw.control.health.problems import GATEWAY_NOT_REPORTING
from smartgw.routing.clusters.placement import DrainedApp
from smartgw.routing.clusters.view import ClusterView
from smartgw_hosts.ownership.clusters import DirectoryCluster
from smartgw_hosts.protocol.ids import ANY_CLUSTER

_ALL_APPS: Final = "*"


class Obstacle(StrEnum):
    """Why a gateway has not confirmed a step of a move."""

    PENDING = "pending"
    """It reports, but has not applied the step yet."""
    DRAINING = "draining"
    SILENT = "silent"
    STOPPED = "stopped"
    """It has shut down, and would start with the old owner in its saved state."""
    REJECTED = "rejected"
    STARTING = "starting"
    """The gateway that runs the move has not listened long enough to know all other gateways."""


def draining_digests(app_ids: Collection[str]) -> tuple[str, ...]:
    """Return `GatewayReport.draining`. Digests keep the report small, as app ids can be long."""
    return (_ALL_APPS,) if len(app_ids) > MAX_DRAINING else tuple(sorted(map(_digest, app_ids)))


def ended_by_digest(drained: Mapping[str, DrainedApp]) -> dict[str, int]:
    """Return `GatewayReport.ended_writes` for the apps that a gateway has drained."""
    affected = [app_id for app_id, app in drained.items() if app.ended_writes]
    return {_digest(app_id): drained[app_id].ended_writes for app_id in affected[:MAX_DRAINING]}


def ended_writes_of(report: GatewayReport, app_id: str) -> int:
    """Return how many writes a gateway has ended in the drain of a moving app."""
    return report.ended_writes.get(_digest(app_id), 0)


def _digest(app_id: str) -> str:
    return sha256(app_id.encode()).hexdigest()[:12]


def obstacle_of(
    report: GatewayReport, app_id: str, generation: int, *, silent: bool
) -> Obstacle | None:
    """Return why a gateway's last report does not confirm a generation, or None if it does."""
    state = report.state
    if state is None or state.answered < generation:
        return Obstacle.SILENT if silent else Obstacle.PENDING
    if state.refusal(generation) is not None:
        return Obstacle.REJECTED
    if _ALL_APPS in report.draining or _digest(app_id) in report.draining:
        return Obstacle.SILENT if silent else Obstacle.DRAINING
    return None


def writing_clusters(view: ClusterView, app_id: str, pinned: str | None) -> list[DirectoryCluster]:
    """Return the clusters whose hosts take an app's writes, unless there is only one cluster.

    All of their gateways must save a pause, because a gateway that starts in isolation trusts its
    saved state. A gateway of another cluster can only forward a write to them.
    """
    if view.clusters is None or not view.peers:
        return []
    is_everywhere = pinned == ANY_CLUSTER or (pinned is None and not view.affinity)
    owner = view.owner(app_id, pinned)
    return [
        cluster
        for cluster in view.clusters.clusters
        if cluster.can_own_apps and (is_everywhere or cluster.id == owner)
    ]


def absent_gateways(
    cluster: DirectoryCluster,
    members: Collection[str],
    reports: Iterable[GatewayReport],
    app_id: str,
    generation: int,
) -> dict[str, Obstacle]:
    """Return the gateways of a cluster that are not running and have not confirmed a pause.

    Args:
        members: The IDs of the cluster's machines. A manual setup has none, so its gateways are
            counted against the URLs in the directory, and missing ones appear as `CLUSTER/*`.
        reports: The last report of each gateway, including gateways that have shut down.
    """
    heard = {
        report.gateway: report
        for report in reports
        if report.cluster == cluster.id and not report.tenants
    }
    absent = {
        report.name: Obstacle.STOPPED
        for report in heard.values()
        if report.leaving and obstacle_of(report, app_id, generation, silent=True)
    }
    for gateway in members:
        if gateway not in heard:
            absent[f"{cluster.id}/{gateway}"] = Obstacle.SILENT
    if not members and len(heard) < len(cluster.gateways):
        absent[f"{cluster.id}/*"] = Obstacle.SILENT
    return absent


def unheard_gateways(
    reports: Sequence[GatewayReport], clusters: Iterable[str], remote: Mapping[str, bool]
) -> Iterator[str]:
    """Yield the gateways that are known to exist, but from which there is no report.

    A gateway forgets all reports when it restarts, so its own table is not a complete list.

    Args:
        reports: The last report of each gateway, including gateways that have shut down.
        clusters: The clusters of the directory. One without any report yields `CLUSTER/*`.
        remote: For each registered remote gateway, whether it serves the app.
    """
    names = {report.name for report in reports}
    missed = {
        problem.name
        for report in reports
        for problem in report.problems
        if problem.id == GATEWAY_NOT_REPORTING.id
        and problem.ended is None
        and problem.name.partition("/")[2] not in remote
    }
    yield from missed - names
    heard = {report.cluster for report in reports if not report.tenants}
    heard.update(name.partition("/")[0] for name in missed)
    yield from (f"{cluster}/*" for cluster in clusters if cluster not in heard)
    heard_remote = {report.gateway for report in reports if report.tenants}
    for gateway, serves_app in remote.items():
        if serves_app and gateway not in heard_remote:
            yield f"remote/{gateway}"
