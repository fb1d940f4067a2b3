"""Tests attributing errors to a configuration change."""

import pytest

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.control.health.history import root_causes
from smartgw.features.apps.access_policy import read_access_policy
from smartgw.features.apps.records import PLATFORM, App, app_key, rules_key
from smartgw.features.traffic.recorder import Recorder
from smartgw.features.traffic.regressions import (
    ONSET_SECONDS,
    WATCH_SECONDS,
    AppChange,
    RegressionWatch,
    app_change,
)
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.failed_requests import FailedRequest
from smartgw.telemetry.problem import Problem
from smartgw.telemetry.traffic_counts import TrafficCounts, section_bit
from tests.support.reported_errors import GATEWAY

SCAN = [f"/probe-{number}" for number in range(30)]


class Shop:
    """An app whose requests arrive in steps of five seconds."""

    def __init__(self) -> None:
        self.now = 0.0
        self.traffic = Recorder("east/g1", lambda _: "acme")
        self.watch = RegressionWatch(self.now, self.traffic)

    def change_rules(self, generation: int, app_id: str = "shop") -> None:
        change = app_change(rules_key(app_id), ConfigState(), ConfigState(), generation)
        assert change is not None
        self.watch.watch_change(change, self.now)

    def send(
        self,
        served: list[str],
        failed: list[str],
        reason: Reason = Reason.NO_ROUTE,
        seconds: float = 5,
    ) -> list[Problem]:
        """Repeat some requests in each step, and return the problems after the last step."""
        problems: list[Problem] = []
        status = ERROR_SPECS[reason].status
        for _ in range(int(seconds / 5)):
            counts = TrafficCounts()
            for path in served:
                counts.count("shop", "shop-1", 200, 0.01)
                counts.count_sections("shop", section_bit(b"GET", path.encode()))
            for path in failed:
                counts.count("shop", "", status, 0.0, answered=False)
                counts.count_error("shop", reason)
                request = (reason, "id", self.now, 0.0, "client", "GET", "shop.test", path, status)
                counts.failed_requests.add([FailedRequest(*request, "shop", "", "", "", 0)])
            self.now += 5
            list(self.traffic.add(counts, self.now))
            self.watch.add(counts, (), self.now)
            problems = list(root_causes(self.watch.faults(self.now, lambda _: "ann"), GATEWAY))
        return problems


@pytest.fixture
def shop() -> Shop:
    shop = Shop()
    shop.send(["/api/1", "/items/1", "/old"] * 10, [], seconds=60)
    return shop


@pytest.mark.parametrize("app_id", ["shop", PLATFORM])
@pytest.mark.parametrize(
    "reason", [Reason.ROUTE_METHOD_NOT_ALLOWED, Reason.IP_DENIED, Reason.UNRESOLVED_UPSTREAM]
)
def test_served_requests_begin_to_fail(shop: Shop, app_id: str, reason: Reason) -> None:
    shop.change_rules(7, app_id)
    (problem,) = shop.send(["/api/2"] * 30, [f"/items/{n}" for n in range(15)], reason)
    assert problem.message == (
        "Requests to shop started failing after the change in generation 7 by ann: "
        "15 of 45 in the last minute."
    )
    assert f"{ERROR_SPECS[reason].status} {reason}" in problem.effect


def test_a_scanner_neither_raises_nor_hides_an_alarm(shop: Shop) -> None:
    shop.change_rules(7)
    assert shop.send(["/api/2"], SCAN, seconds=30) == []
    assert shop.send(["/api/2"] * 30, SCAN, seconds=60) == []
    shop.change_rules(8)
    (problem,) = shop.send([], ["/api/2"] * 30 + SCAN)
    assert problem.next.endswith("rollback 8")


def test_an_app_without_earlier_traffic() -> None:
    for paths, alarms in ((["/"] * 30, 1), (SCAN, 0)):
        idle = Shop()
        idle.change_rules(7)
        assert len(idle.send([], paths)) == alarms


def test_removing_a_rarely_used_route_is_not_a_regression(shop: Shop) -> None:
    shop.change_rules(7)
    assert shop.send(["/api/1"] * 50, ["/old"] * 4, seconds=60) == []


def test_preexisting_errors_are_not_a_regression(shop: Shop) -> None:
    shop.send(["/api/1"] * 20, ["/api/1"] * 10, Reason.UNAUTHORIZED, seconds=60)
    shop.change_rules(7)
    assert shop.send(["/api/1"] * 20, ["/api/1"] * 15, Reason.UNAUTHORIZED, seconds=60) == []


def test_errors_that_begin_later(shop: Shop) -> None:
    shop.change_rules(7)
    shop.send(["/api/1"] * 20, [], seconds=ONSET_SECONDS)
    assert shop.send([], ["/api/1"] * 50, Reason.NO_UPSTREAM, seconds=30) == []


def test_a_later_change_does_not_take_the_blame(shop: Shop) -> None:
    shop.change_rules(7)
    assert shop.send([], ["/items/1"] * 30)
    shop.change_rules(8)
    (problem,) = shop.send([], ["/items/1"] * 30)
    assert "again in generation 8" in problem.next
    assert problem.next.endswith("rollback 7")
    shop.change_rules(9)
    assert shop.send(["/items/1"] * 30, []) == []
    shop.change_rules(10)
    (problem,) = shop.send([], ["/items/1"] * 30)
    assert problem.next == "To undo the change: smartgw rollback 10"


@pytest.mark.parametrize(("served", "lasts"), [(0, True), (5, False)])
def test_only_an_outage_is_reported_indefinitely(shop: Shop, served: int, lasts: bool) -> None:
    shop.change_rules(7)
    requests = ["/api/1"] * served, [f"/items/{n}" for n in range(5)]
    assert shop.send(*requests, seconds=WATCH_SECONDS - 10)
    assert bool(shop.send(*requests, seconds=WATCH_SECONDS)) is lasts


def test_an_app_record_explains_only_the_errors_of_its_changed_fields() -> None:
    key = app_key("shop")
    before, _ = ConfigState().with_change({key: App("shop")})

    def change(app: App) -> AppChange | None:
        return app_change(key, before, before.with_change({key: app})[0], 7)

    assert change(App("shop", labels=(("team", "a"),), hostnames=("new.example",))) is None
    assert change(App("shop", limit=5)) == AppChange("shop", 7, frozenset({"rate_limited"}))


_GPU = {"id": "gpu", "app": "gpu", "weight": 1}


@pytest.mark.parametrize(
    ("fields", "suspected"),
    [
        ({"llm": {"prices": {"qwen": {"input": 1}}}}, False),
        ({"catalog": {"models": {"qwen": [_GPU], "new": [_GPU]}}}, False),
        ({"catalog": {"models": {"qwen": [{**_GPU, "weight": 5, "priority": 1}]}}}, False),
        ({"catalog": {"models": {"renamed": [_GPU]}}}, True),
        ({"catalog": {"models": {"qwen": [{**_GPU, "llm": {"weights": {"output": 4}}}]}}}, True),
        ({"llm": {"prices": {"qwen": {"input": 1}}, "weights": {"output": 4}}}, True),
        ({"budget": {"day": 100}}, True),
        ({"callers": ["keys"]}, True),
    ],
)
def test_only_catalog_changes_that_can_reject_calls_are_suspected(
    fields: dict[str, object], suspected: bool
) -> None:
    """A caller that uses up its budget just after a new price was set is not a regression."""
    key = app_key("acme")
    catalog = {"protocol": "llm", "catalog": {"models": {"qwen": [_GPU]}}}
    before, _ = ConfigState().with_change({key: App("acme", access=read_access_policy(catalog))})
    after, _ = before.with_change({key: App("acme", access=read_access_policy(catalog | fields))})
    assert (app_change(key, before, after, 7) is not None) is suspected


def test_exhausted_budgets_are_not_blamed_on_a_new_catalog() -> None:
    key = app_key("acme")
    catalog = {"protocol": "llm", "catalog": {"models": {"qwen": [_GPU]}}}
    state = ConfigState()
    for day, suspected in ((1_000, False), (100, True)):
        app = App("acme", access=read_access_policy({**catalog, "budget": {"day": day}}))
        after, _ = state.with_change({key: app})
        change = app_change(key, state, after, 7)
        assert change is not None
        assert (Reason.RATE_LIMITED in change.reasons) is suspected
        assert (Reason.OVER_BUDGET in change.reasons) is suspected
        state = after
