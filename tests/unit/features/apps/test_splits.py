"""The shares of a traffic split, given the hosts that are running."""

import pytest

from smartgw.features.apps.split_edits import BadSplit, SplitEdit, with_split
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


def edited(document, **edit):
    (current,) = route_splits(app_rules.read(document), None)
    return with_split(document, current, SplitEdit(**edit))


@pytest.mark.parametrize(
    ("edit", "weights"),
    [
        ({}, {"hosts": 75, "v2": 25}),
        ({"shares": {"v2": 100}}, {"hosts": 0, "v2": 100}),
        ({"shares": {"v2": 0.29}}, {"hosts": 9971, "v2": 29}),
        ({"version": "2.*", "version_share": 5}, {"hosts": 70, "v2": 30}),
        ({"version": "3.*", "version_share": 5}, {"hosts": 70, "v2": 25, "v3": 5}),
        ({"version": "V2", "version_share": 5}, {"hosts": 70, "v2": 25, "v2-2": 5}),
    ],
)
def test_the_first_upstream_gets_what_an_edit_leaves(edit, weights):
    document = {"routes": [{"name": "all", "to": {"hosts": 3, "v2": 1}}], "upstreams": UPSTREAMS}
    result = edited(document, **edit)
    assert result["routes"] == [{"name": "all", "to": weights}]
    assert app_rules.read(result).routes[0].to == tuple(weights.items())
    assert list(UPSTREAMS) == ["v2", "v3"]


def test_an_app_without_routes_gets_one_for_its_split():
    assert edited({}, version="2.*", version_share=10) == {
        "routes": [{"name": "all", "to": {"hosts": 90, "v2": 10}}],
        "upstreams": {"v2": UPSTREAMS["v2"]},
    }


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ({"version": "3.*", "version_share": 51}, "at most 100%"),
        ({"version_share": 1}, "needs a version"),
        ({"shares": {"v2": -10}}, "between 0 and 100"),
        ({"shares": {"hosts": 1}}, "hosts is not one of"),
    ],
)
def test_impossible_shares_are_refused(edit, message):
    document = {"routes": [{"name": "all", "to": {"hosts": 1, "v2": 1}}], "upstreams": UPSTREAMS}
    with pytest.raises(BadSplit, match=message):
        edited(document, **edit)
