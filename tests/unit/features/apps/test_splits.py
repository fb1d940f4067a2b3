"""The shares of a traffic split, given the hosts that are running."""

import pytest

from smartgw.features.apps.splits import route_splits, split_warnings
from smartgw.features.rollouts.strategy import describe_wave
from smartgw.proxy import app_rules

UPSTREAMS = {name: {"hosts": {"version": f"{name[1]}.*"}} for name in ("v2", "v3")}


def rules_with(**route):
    return app_rules.read({"routes": [{"name": "all", **route}], "upstreams": UPSTREAMS})


@pytest.mark.parametrize(
    ("to", "versions", "effective", "warnings"),
    [
        ({"hosts": 1, "v2": 1}, ["1.0", "2.0"], [50, 50], 0),
        ({"hosts": 1, "v2": 1}, ["1.0"], [100, 0], 1),
        ({"hosts": 1, "v2": 1}, ["2.0"], [0, 100], 1),
        ({"hosts": 1, "v2": 0}, ["1.0"], [100, 0], 0),
        ({"hosts": 0, "v2": 1}, ["1.0"], [0, 0], 1),
        ({"hosts": 1, "v2": 1, "v3": 1}, ["1.0", "3.0"], [33.34, 0, 66.66], 1),
        ({"hosts": 1, "v2": 1}, [], [0, 0], 0),
        ({"hosts": 1, "v2": 1}, None, [50, 50], 0),
    ],
)
def test_a_share_without_hosts_falls_to_the_next_upstream(to, versions, effective, warnings):
    hosts = None if versions is None else [(version, "") for version in versions]
    (split,) = route_splits(rules_with(to=to), hosts)
    assert [share.effective_percent for share in split.shares] == effective
    assert len([*split_warnings(rules_with(to=to), hosts)]) == warnings


@pytest.mark.parametrize(("options", "reaches"), [({}, False), ({"except": ["10.0.0.0/8"]}, True)])
def test_a_plugin_can_answer_instead_of_the_hosts(options, reaches):
    (split,) = route_splits(rules_with(plugins=[{"respond": {"status": 200, **options}}]), [])
    assert (split.fixed_status, split.reaches_upstreams) == (200, reaches)


@pytest.mark.parametrize(
    ("shares", "text"),
    [
        ([100, 100], "all callers"),
        ([100, 0], "all callers at 1 of 2 gateways"),
        ([10], "10% of the callers"),
        ([10, 100, 0], "10% to 100% of the callers at 2 of 3 gateways"),
    ],
)
def test_a_wave_says_who_has_the_change(shares, text):
    assert describe_wave(shares) == text
