"""Which apps count as restarting."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.routing.restarts import Restarts
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.routing.table import HostUpdate
from tests.support.gateways.gateway import identity_of

KEY = identity_of("h1").public_key
HEALTHY = HostEntry("h1", "tunnel", KEY, weight=1, version=b"v1")
STOPPED = HostUpdate("h1", "tunnel", KEY, ("shop",), weight=1, routed=False)
SHOP = VirtualHost("shop", hosts=())


def after_stop(before: HostEntry | None = HEALTHY) -> Restarts:
    restarts = Restarts()
    restarts.timeout = 10
    restarts.hosts_of = lambda _app, _tenant: ["h1"]
    restarts.host_changed(before, STOPPED, now=0)
    return restarts


def test_an_app_that_stays_down_fails_fast_again() -> None:
    restarts = after_stop()
    assert [restarts.expects_host(SHOP, "", now) for now in (9, 10, 100)] == [True, False, False]


def test_an_unresponsive_host_may_be_busy_for_as_long_as_a_request_may_run() -> None:
    restarts = after_stop()
    restarts.host_changed(HEALTHY, replace(STOPPED, unresponsive=True), now=0)
    restarts.host_changed(None, replace(STOPPED, unresponsive=True), now=30)
    assert [restarts.has_busy_host(SHOP, "", now, 60) for now in (30, 59, 60)] == [
        True,
        True,
        False,
    ]


@pytest.mark.parametrize("change", [{}, {"routed": True}, {"cut": True, "unresponsive": True}])
def test_a_host_in_another_state_is_no_longer_busy(change: dict[str, Any]) -> None:
    restarts = after_stop()
    restarts.host_changed(HEALTHY, replace(STOPPED, unresponsive=True), now=0)
    restarts.host_changed(None, replace(STOPPED, **change), now=1)
    assert not restarts.has_busy_host(SHOP, "", 2, 60)


def test_a_crash_loop_is_one_outage() -> None:
    restarts = after_stop()
    for now in range(60):
        restarts.host_changed(HEALTHY, STOPPED, now)
        assert restarts.would_expect_host(SHOP, "", now) == (now < 10)
        assert restarts.expects_host(SHOP, "", now) == (now < 10)


def test_a_prediction_starts_no_outage() -> None:
    restarts = after_stop()
    assert [restarts.would_expect_host(SHOP, "", now) for now in (9, 10)] == [True, False]
    assert not restarts.outages


@pytest.mark.parametrize("change", [{"cut": True}, {"drained": True}, {"unresponsive": True}])
def test_a_revoked_drained_or_frozen_host_is_not_expected(change: dict[str, Any]) -> None:
    restarts = after_stop()
    restarts.host_changed(None, replace(STOPPED, **change), now=1)
    assert not restarts.expects_host(SHOP, "", now=1)


@pytest.mark.parametrize(
    "before", [None, replace(HEALTHY, drained=True), replace(HEALTHY, deployment="gpu")]
)
def test_a_host_that_did_not_serve_such_requests_is_not_expected(before: HostEntry | None) -> None:
    assert not after_stop(before).expects_host(SHOP, "", now=1)


@pytest.mark.parametrize("version", [b"v1", b"v2"])
def test_a_subset_expects_only_its_own_hosts(version: bytes) -> None:
    target = SHOP.for_upstream(HostSubset(version=(version,)))
    assert after_stop().expects_host(target, "", now=1) == (version == b"v1")
