"""Which gateways a move waits for."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.control.health.heartbeat import (
    MAX_BYTES,
    MAX_DRAINING,
    GatewayReport,
    ReportedProblem,
    ReportedRefusal,
    StateReport,
)
from smartgw.features.apps.moves.confirmations import (
    Obstacle,
    absent_gateways,
    draining_digests,
    ended_by_digest,
    ended_writes_of,
    obstacle_of,
    unheard_gateways,
    writing_clusters,
)
from smartgw.routing.clusters.placement import DrainedApp
from tests.support.in_process.scripted_router import view_owned_by

NOT_SAVED = ReportedRefusal(generation=9, since=5, reason="not_on_disk", detail="")


def report(generation: int = 7, *refused: ReportedRefusal, **fields: Any) -> GatewayReport:
    state = StateReport(
        generation=generation,
        version="",
        desired_generation=generation,
        desired_version="",
        refused=refused,
    )
    defaults = {"gateway": "gw", "cluster": "east", "version": "1", "mode": "live", "problems": ()}
    return GatewayReport(revision=generation, leaving=False, state=state, **(defaults | fields))


@pytest.mark.parametrize(
    ("last", "silent", "expected"),
    [
        (report(), False, None),
        (report(), True, None),
        (report(6), False, Obstacle.PENDING),
        (report(6), True, Obstacle.SILENT),
        (report(9, NOT_SAVED), False, Obstacle.REJECTED),
        (report(draining=draining_digests(["shop"])), False, Obstacle.DRAINING),
        (report(draining=draining_digests(["shop"])), True, Obstacle.SILENT),
        (report(draining=draining_digests(["blog"])), False, None),
    ],
)
def test_confirmation(last: GatewayReport, silent: bool, expected: Obstacle | None) -> None:
    assert obstacle_of(last, "shop", 7, silent=silent) is expected


@pytest.mark.parametrize("count", [MAX_DRAINING, MAX_DRAINING + 1])
def test_report_of_many_moves_is_small_and_confirms_none(count: int) -> None:
    apps = [f"{number:0256}" for number in range(count)]
    last = report(draining=draining_digests(apps))
    assert len(last.as_json()) < MAX_BYTES // 4
    assert {obstacle_of(last, app, 7, silent=False) for app in apps} == {Obstacle.DRAINING}


def test_restarted_gateway_learns_of_gateways_that_it_has_not_heard() -> None:
    problems = tuple(
        ReportedProblem.model_construct(id="gateway_not_reporting", name=name, ended=None)
        for name in ("west/cut-off", "east/edge-of-others")
    )
    reports = [report(problems=problems), report(gateway="edge-1", tenants=("acme",))]
    remote = {"edge-1": True, "edge-2": True, "edge-of-others": False}
    unheard = unheard_gateways(reports, ["east", "north", "west"], remote)
    assert sorted(unheard) == ["north/*", "remote/edge-2", "west/cut-off"]


@pytest.mark.parametrize(
    ("pinned", "expected"), [(None, ["c2"]), ("c1", ["c1"]), ("any", ["c1", "c2"]), ("gone", [])]
)
def test_only_the_old_owner_needs_all_gateways(pinned: str | None, expected: list[str]) -> None:
    clusters = writing_clusters(view_owned_by("c2"), "shop", pinned)
    assert [cluster.id for cluster in clusters] == expected
    assert writing_clusters(view_owned_by("c1"), "shop", pinned) == []


@pytest.mark.parametrize(
    ("members", "stopped_at", "expected"),
    [
        (["gw"], 6, {"c2/gw": Obstacle.STOPPED}),
        (["gw"], 7, {}),
        (["gw", "forgotten"], 7, {"c2/forgotten": Obstacle.SILENT}),
        ([], 7, {}),
        ([], None, {"c2/*": Obstacle.SILENT}),
    ],
)
def test_a_gateway_that_is_not_running_must_have_saved_the_pause(
    members: list[str], stopped_at: int | None, expected: dict[str, Obstacle]
) -> None:
    reports = [report(cluster="c1"), report(cluster="c2", gateway="edge", tenants=("acme",))]
    if stopped_at is not None:
        reports.append(report(stopped_at, cluster="c2").model_copy(update={"leaving": True}))
    cluster = view_owned_by("c2").peers["c2"]
    assert absent_gateways(cluster, members, reports, "shop", 7) == expected


def test_a_draining_app_delays_no_other_until_the_report_is_full() -> None:
    apps = [f"app-{number}" for number in range(MAX_DRAINING)]
    assert obstacle_of(report(draining=draining_digests(apps)), "shop", 7, silent=False) is None


def test_ended_writes_are_reported_for_each_app() -> None:
    last = report(ended_writes=ended_by_digest({"shop": DrainedApp(1, 3)}))
    assert (ended_writes_of(last, "shop"), ended_writes_of(last, "blog")) == (3, 0)


def test_without_affinity_every_cluster_takes_the_writes_of_an_unpinned_app() -> None:
    view = view_owned_by("c2")
    assert view.clusters is not None
    view = replace(view, clusters=replace(view.clusters, affinity=False))
    assert [cluster.id for cluster in writing_clusters(view, "shop", None)] == ["c1", "c2"]
    assert [cluster.id for cluster in writing_clusters(view, "shop", "c1")] == ["c1"]


def test_a_remote_gateway_does_not_report_for_its_cluster() -> None:
    reports = [report(), report(cluster="west", gateway="edge", tenants=("acme",))]
    assert list(unheard_gateways(reports, ["east", "west"], {})) == ["west/*"]
