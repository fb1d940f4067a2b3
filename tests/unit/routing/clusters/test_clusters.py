"""Tests which cluster list is active, for how long, and which keys are trusted."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.gateways.clusters.problems import directory_findings
from smartgw.routing.clusters.view import (
    REJECTION_REASONS,
    ClusterView,
    Directory,
    Mode,
    SourceFailureReason,
)
from smartgw_hosts.ownership.clusters import ClusterList, ClusterListReason, parse
from smartgw_hosts.protocol.identity import Identity, PublicKey
from tests.support.problems.reported_errors import problem_lines

GRACE = 30.0


def key(number: int) -> PublicKey:
    return Identity.from_seed(number.to_bytes(32, "big")).public_key


def cluster_list(*ids: str, **overrides: Any) -> ClusterList:
    """Build a cluster list. An ID may include a state, as in `c2:gone`."""
    entries = []
    for number, text in enumerate(ids, 1):
        cluster_id, _, state = text.partition(":")
        entries.append(
            {
                "id": cluster_id,
                "gateways": [f"http://10.0.0.{number}:80"],
                "keys": [key(number).text],
                "state": state or "active",
            }
        )
    return parse(json.dumps({"clusters": entries} | overrides).encode())


def directory() -> Directory:
    return Directory("c1", GRACE)


def test_nothing_is_known_before_the_first_list() -> None:
    """Without a list the owner is unknown and the local instance serves."""
    view = directory().view
    assert view == ClusterView(Mode.UNKNOWN, "c1")
    assert view.owner("shop") is None
    assert view.directory_hash is None
    assert (view.affinity, view.failover) == (False, False)
    assert view.peers == {}


def test_a_list_gives_owners_peers_and_keys() -> None:
    """Active and draining clusters are owners and peers, but gone clusters are not."""
    cluster_directory = directory()
    clusters = cluster_list("c1", "c2:draining", "c3:gone", affinity=False)
    cluster_directory.activate(clusters, 100.0)
    view = cluster_directory.view
    assert view.mode is Mode.FRESH
    assert view.owner("shop") == clusters.owner("shop")
    assert list(view.peers) == ["c2"]
    assert view.keys == {"c2": (key(2),)}
    assert (view.affinity, view.failover) == (False, True)
    assert view.directory_hash == clusters.directory_hash
    assert view.endpoints == {("10.0.0.1", 80), ("10.0.0.2", 80), ("10.0.0.3", 80)}
    assert cluster_directory.due is None


def test_the_last_good_list_serves_for_the_grace() -> None:
    """An unreachable list is used for 30 s; its keys remain trusted afterward."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0)
    cluster_directory.failed(104.0)
    assert cluster_directory.view.mode is Mode.GRACE
    assert cluster_directory.view.owner("shop") is not None
    assert cluster_directory.due == 130.0
    cluster_directory.failed(129.9)
    assert cluster_directory.view.mode is Mode.GRACE
    cluster_directory.tick(130.0)
    view = cluster_directory.view
    assert view.mode is Mode.UNKNOWN
    assert view.owner("shop") is None
    assert view.peers == {}
    assert view.keys == {"c2": (key(2),)}
    assert cluster_directory.due is None
    cluster_directory.failed(500.0)
    assert cluster_directory.view is view
    cluster_directory.activate(cluster_list("c1", "c3"), 600.0)
    assert cluster_directory.view.mode is Mode.FRESH
    assert cluster_directory.view.keys == {"c3": (key(2),)}


def test_reconfirmed_list_keeps_the_same_view() -> None:
    """A request keeps the view it started with, and equal lists are one view."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0)
    view = cluster_directory.view
    cluster_directory.activate(cluster_list("c1", "c2"), 105.0)
    assert cluster_directory.view is view
    assert cluster_directory.changes == 1
    cluster_directory.failed(110.0)
    cluster_directory.activate(cluster_list("c1", "c2"), 111.0)
    assert cluster_directory.view == view
    assert cluster_directory.changes == 1


def test_old_view_is_immutable() -> None:
    """A joining or leaving cluster does not change the view that a request started with."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0)
    old_view = cluster_directory.view
    owner = old_view.owner("shop")
    cluster_directory.activate(cluster_list("c1", "c3", "c4"), 101.0)
    assert old_view.owner("shop") == owner
    assert list(old_view.peers) == ["c2"]
    assert list(cluster_directory.view.peers) == ["c3", "c4"]


@pytest.mark.parametrize("clusters", [cluster_list(), cluster_list("c1:gone", "c2:gone")])
def test_empty_list_makes_owners_unknown_immediately(clusters: ClusterList) -> None:
    """A valid empty list makes owners unknown at once and replaces the keys."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0)
    cluster_directory.activate(clusters, 101.0)
    assert cluster_directory.view.mode is Mode.UNKNOWN
    assert cluster_directory.view.owner("shop") is None
    assert cluster_directory.view.clusters is not None
    assert cluster_directory.view.keys == {}
    cluster_directory.failed(102.0)
    cluster_directory.tick(131.0)
    assert cluster_directory.view.clusters is None


def test_list_age_comes_from_its_source() -> None:
    """Gateways that query each other cannot extend the grace period."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0, age=20.0)
    modes = []
    for now in (104.0, 110.0):
        cluster_directory.failed(now)
        modes.append(cluster_directory.view.mode)
    assert modes == [Mode.GRACE, Mode.UNKNOWN]
    assert cluster_directory.too_old(GRACE)
    assert not cluster_directory.too_old(GRACE - 0.1)


def test_a_stalled_gateway_forgets_nothing() -> None:
    """A one-minute stall does not count as the list being unreachable."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1", "c2"), 100.0)
    cluster_directory.tick(200.0)
    assert cluster_directory.view.mode is Mode.FRESH


def test_refusals_are_counted_by_reason() -> None:
    """Every kind of list error has its own counter."""
    cluster_directory = directory()
    for reason in ClusterListReason:
        cluster_directory.record_rejection(reason)
    cluster_directory.record_rejection(SourceFailureReason.TIMED_OUT)
    assert {r.value for r, count in cluster_directory.counters.items() if count} == {
        *ClusterListReason,
        "timed_out",
    }
    assert set(cluster_directory.counters) == set(REJECTION_REASONS)


def test_the_grace_is_a_setting() -> None:
    """The grace period is configurable and reloadable."""
    cluster_directory = directory()
    cluster_directory.activate(cluster_list("c1"), 100.0)
    cluster_directory.configure(5.0)
    cluster_directory.failed(105.0)
    assert cluster_directory.view.mode is Mode.UNKNOWN


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["take", "empty", "failed", "tick"]),
            st.floats(0.1, 20.0),
            st.booleans(),
        ),
        max_size=30,
    )
)
def test_mode_follows_from_the_list_history(steps: list[tuple[str, float, bool]]) -> None:
    """A list is used until an empty one arrives or its grace period ends."""
    cluster_directory, now = directory(), 0.0
    two_clusters, three_clusters = cluster_list("c1", "c2"), cluster_list("c1", "c2", "c3")
    confirmed, failing, current = float("-inf"), False, None
    for step, elapsed, use_first in steps:
        now += elapsed
        match step:
            case "take":
                current, confirmed, failing = (
                    two_clusters if use_first else three_clusters,
                    now,
                    False,
                )
                cluster_directory.activate(current, now)
            case "empty":
                current, confirmed, failing = cluster_list(), now, False
                cluster_directory.activate(current, now)
            case "failed":
                failing = True
                cluster_directory.failed(now)
            case _:
                cluster_directory.tick(now)
        if failing and now >= confirmed + GRACE:
            current = None
        view = cluster_directory.view
        assert view.clusters == current
        if current is None or not current.voters:
            assert view.mode is Mode.UNKNOWN
        else:
            assert view.mode is (Mode.GRACE if failing else Mode.FRESH)
            assert view.keys == {c.id: c.keys for c in current.clusters if c.id != "c1"}


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (ClusterView(Mode.NONE, "c1"), []),
        (ClusterView(Mode.UNKNOWN, "c1"), ["its list of clusters is empty"]),
        (ClusterView(Mode.UNKNOWN, "c1", cluster_list()), ["is empty"]),
        (ClusterView(Mode.FRESH, "c1", cluster_list("c1", "c2")), []),
        (ClusterView(Mode.GRACE, "c1", cluster_list("c1", "c2")), []),
        (ClusterView(Mode.FRESH, "c1", cluster_list("c2")), ["does not list c1"]),
        (ClusterView(Mode.GRACE, "c1", cluster_list("c2")), ["does not list c1"]),
        (ClusterView(Mode.FRESH, "c1", cluster_list("c1:gone", "c2")), ["as gone"]),
        (
            ClusterView(Mode.FRESH, "c1", cluster_list("c2", "c1")),
            [f"does not list our key, {key(1).text}"],
        ),
    ],
    ids=lambda value: f"{value.mode}" if isinstance(value, ClusterView) else "",
)
def test_directory_problems_are_reported(view: ClusterView, expected: list[str]) -> None:
    """The mode is shown, and an unlisted cluster key is reported."""
    lines = problem_lines(directory_findings(view, key(1), "file", ""))
    assert len(lines) == len(expected)
    for line, part in zip(lines, expected, strict=True):
        assert line.startswith("directory_")
        assert part in line


@pytest.mark.parametrize(
    ("mode", "effect"), [(Mode.FRESH, "another source"), (Mode.GRACE, "last good list")]
)
def test_a_source_that_fails_is_named(mode: Mode, effect: str) -> None:
    """The problem includes the cause and the current impact."""
    view = ClusterView(mode, "c1", cluster_list("c1", "c2"))
    (line,) = problem_lines(directory_findings(view, None, "list.json", "list.json: not JSON"))
    assert "cannot be read: list.json: not JSON." in line
    assert effect in line
