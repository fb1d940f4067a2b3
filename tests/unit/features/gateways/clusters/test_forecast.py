"""Compares the forecast of moved apps with an actual count."""

import math

from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.gateways.clusters.forecast import Move, moves, share
from smartgw_hosts.ownership.clusters import owner

IDS = st.lists(st.sampled_from([f"c{n}" for n in range(9)]), min_size=1, unique=True)


@given(IDS, IDS)
def test_forecast_matches_a_count_of_many_apps(before: list[str], after: list[str]) -> None:
    """Forecast matches a count of many apps."""
    apps = [f"app-{number}" for number in range(2000)]
    moving = moves(apps, before, after)
    deviation = math.sqrt(0.25 / len(apps))
    assert abs(len(moving) / len(apps) - share(before, after)) < 6 * deviation
    for move in moving:
        assert move.owner == owner(move.app_id, before)
        assert move.next_owner == owner(move.app_id, after)


def test_changing_the_cluster_count_moves_most_apps() -> None:
    """Adding a fourth cluster moves three quarters of the apps."""
    assert share(["c1", "c2", "c3"], ["c1", "c2", "c3", "c4"]) == 0.75
    assert share(["c2", "c1"], ["c1", "c2"]) == 0
    assert share(["a"], ["b"]) == 1
    assert share([f"a{n}" for n in range(256)], [f"b{n}" for n in range(255)]) == 1


def test_only_moved_apps_are_listed() -> None:
    """The known apps that would move are listed in order."""
    clusters = ["c1", "c2", "c3"]
    assert moves(["shop", "blog", "a"], clusters, [*clusters, "c4"]) == [
        Move("shop", "c3", "c4"),
        Move("blog", "c1", "c2"),
    ]
    assert moves(["shop"], clusters, reversed(clusters)) == []
