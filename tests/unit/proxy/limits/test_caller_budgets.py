"""Which requests share a budget, and what is charged to it."""

import json
import time

import pytest

from smartgw.base.clock import SECOND
from smartgw.features.models.data import spending_gate
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.caller_budgets import CallerBudgets
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.plan import CallPlan, plan
from smartgw.features.models.data.spending_gate import SpendingGate
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.proxy.limits.budgets import Budget, Charged, MemoryBudgets, Refused
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import DAY
from smartgw.routing.access_config import LlmConfig, TokenWeights, UnitBudgets
from tests.support.in_process.proxy import ADMITTED, InProcessProxy, bearer, key_id_of

ONLY_ONE = {
    "caller": UnitBudgets(caller=1),
    "day": UnitBudgets(day=1),
    "app": UnitBudgets(app=1),
}


@pytest.fixture
async def proxy() -> InProcessProxy:
    return InProcessProxy()


async def admitted(proxy: InProcessProxy, app: str, *keys: str) -> list[bool]:
    outcomes = [await proxy.send(app, bearer(key)) for key in keys]
    assert set(outcomes) <= {ADMITTED, "rate_limited", "quota_exceeded"}
    return [outcome == ADMITTED for outcome in outcomes]


@pytest.mark.parametrize(("budget", "shared"), [("caller", False), ("day", False), ("app", True)])
async def test_only_the_app_budget_is_shared_between_keys(
    proxy: InProcessProxy, budget: str, shared: bool
) -> None:
    proxy.put_app("shop", callers=["keys"], budget={budget: 1})
    ann = proxy.put_key("ann", "shop")
    bob = proxy.put_key("bob", "shop")
    assert await admitted(proxy, "shop", ann, ann, bob, bob) == [True, False, not shared, False]


@pytest.mark.parametrize("budget", ["caller", "day"])
async def test_anonymous_callers_have_a_budget_per_address(
    proxy: InProcessProxy, budget: str
) -> None:
    proxy.put_app("shop", budget={budget: 1})
    clients = ["192.0.2.1", "192.0.2.1", "192.0.2.2"]
    outcomes = [await proxy.send("shop", client=client) for client in clients]
    assert [outcome == ADMITTED for outcome in outcomes] == [True, False, True]


@pytest.mark.parametrize("budget", ONLY_ONE)
async def test_apps_do_not_share_budgets(proxy: InProcessProxy, budget: str) -> None:
    key = proxy.put_key("ann", "*")
    for app in ("shop", "wiki"):
        proxy.put_app(app, callers=["keys"], budget={budget: 1})
        assert await admitted(proxy, app, key, key) == [True, False]


@pytest.mark.parametrize("budget", ["day", "month"])
async def test_the_next_owner_of_an_app_id_inherits_no_spending(
    proxy: InProcessProxy, budget: str
) -> None:
    for tenant in ("acme", "beta"):
        proxy.put_app("shop", tenant, budget={budget: 1})
        assert [await proxy.send("shop") for _ in range(2)] == [ADMITTED, "rate_limited"]


async def test_calls_wait_for_the_first_recorded_spending(proxy: InProcessProxy) -> None:
    proxy.calls.gate = SpendingGate()
    proxy.put_app("shop", callers=["keys"], budget={"month": 5})
    proxy.put_app("wiki", callers=["keys"], budget={"caller": 5})
    keys = [proxy.put_key(name, "*") for name in ("ann", "bob")]
    calls = [proxy.exchange("shop", bearer(key)) for key in keys]
    for call in calls:
        proxy.proxy.accept(call)
    assert await admitted(proxy, "wiki", *keys) == [True, True]

    ann = Spender("default", "shop", key_id_of("ann"))
    proxy.calls.spending[ann.id] = Spent(int(time.time()) // 86_400, 5, 5)
    proxy.calls.gate.open()
    assert [await proxy.outcome(call) for call in calls] == ["rate_limited", ADMITTED]


async def test_a_gateway_that_is_cut_off_stops_waiting(
    proxy: InProcessProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spending_gate, "LOAD_TIMEOUT", 0)
    proxy.calls.gate = SpendingGate()
    proxy.put_app("shop", callers=["keys"], budget={"month": 1})
    key = proxy.put_key("ann", "shop")
    assert await admitted(proxy, "shop", key, key) == [True, False]


@pytest.mark.parametrize("lowered", ["app", "key"])
async def test_a_lowered_budget_applies_to_a_cached_caller(
    proxy: InProcessProxy, lowered: str
) -> None:
    proxy.put_app("shop", callers=["keys"], budget={"day": 100})
    key = proxy.put_key("ann", "shop")
    assert await admitted(proxy, "shop", key, key) == [True, True]
    if lowered == "app":
        proxy.put_app("shop", callers=["keys"], budget={"day": 3})
    else:
        proxy.put_key("ann", "shop", budget=UnitBudgets(day=3))
    assert await admitted(proxy, "shop", key, key) == [True, False]


@pytest.mark.parametrize(("budget", "shared"), [("caller", True), ("day", True), ("app", False)])
def test_only_the_app_budget_is_separate_for_each_model(budget: str, shared: bool) -> None:
    small, large = (
        CallerBudgets(ONLY_ONE[budget], "chat", "ann", model).budgets[0].key
        for model in ("small", "large")
    )
    assert (small == large) == shared


def test_a_call_is_charged_to_every_budget_and_only_the_daily_one_does_not_refill() -> None:
    budgets = CallerBudgets(UnitBudgets(app=30, caller=20, day=10), "chat", "ann")
    charges = [(entry.limit, entry.units, entry.refills) for entry in budgets.charge(7)]
    assert charges == [(20, 7, True), (30, 7, True), (10, 7, False)]


def in_memory() -> MemoryBudgets:
    return MemoryBudgets(WindowTable(Span.of(60), 100))


@pytest.mark.parametrize(
    ("correction", "charged_at", "remaining"),
    [(-4, DAY, 8), (-4, DAY - 1, 4), (3, DAY - 1, 1)],
    ids=["refund", "refund for yesterday", "surcharge for yesterday"],
)
def test_a_refund_counts_only_on_the_day_of_the_charge(
    correction: int, charged_at: int, remaining: int
) -> None:
    budgets = in_memory()
    day = Budget(("day",), limit=10, window=None, units=6)
    budgets.charge([day], now=0, wall=DAY)
    budgets.settle([day.with_units(correction)], charged_at=charged_at, now=0, wall=DAY)
    result = budgets.charge([day.with_units(0)], now=0, wall=DAY)
    assert isinstance(result, Charged)
    assert result.left[0].remaining == remaining


def test_a_refusal_names_only_the_exceeded_window_and_ends_with_it() -> None:
    budgets = in_memory()
    charge = [
        Budget(("minute",), limit=2, window=60, units=1),
        Budget(("ten seconds",), limit=1, window=10, units=1),
    ]
    assert isinstance(budgets.charge(charge, now=SECOND, wall=0), Charged)
    refused = budgets.charge(charge, now=2 * SECOND, wall=0)
    assert isinstance(refused, Refused)
    assert refused.which == (1,)
    assert isinstance(budgets.charge(charge, now=12 * SECOND, wall=0), Charged)


def plan_chat(terms: LlmConfig, budget: int | None, **fields: object) -> CallPlan:
    body = HeldBody()
    body.feed(json.dumps({"model": "m", "messages": [], **fields}).encode())
    body.finish()
    return plan(FORMATS[b"/v1/chat/completions"], body, terms, budget)


def test_the_default_output_cap_stays_without_a_budget_or_a_price() -> None:
    free_output = LlmConfig(output=500, weights=TokenWeights(output=0))
    assert plan_chat(LlmConfig(output=500), budget=None).cap == 500
    assert plan_chat(free_output, budget=100).cap == 500


def test_a_client_cannot_avoid_usage_reporting_through_stream_options() -> None:
    planned = plan_chat(LlmConfig(), budget=None, stream=True, stream_options=None)
    assert planned.changes["stream_options"] == {"include_usage": True}
    assert "stream_options" not in plan_chat(LlmConfig(), budget=None, stream=None).changes
    with pytest.raises(BadCall, match="stream_options"):
        plan_chat(LlmConfig(), budget=None, stream=True, stream_options=[])


def test_anonymous_counters_leave_room_for_key_holders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw.proxy.limits.budgets.MAX_QUOTAS", 10)
    memory = MemoryBudgets(WindowTable(Span.of(60), 10))
    limits = UnitBudgets(month=1)
    for address in range(20):
        memory.charge(CallerBudgets(limits, "shop", str(address)).budgets, 0, DAY)
    holder = CallerBudgets(limits, "shop", "anna", spender=Spender("default", "shop", "anna"))
    assert isinstance(memory.charge(holder.budgets, 0, DAY), Charged)
    assert isinstance(memory.charge(holder.budgets, 0, DAY), Refused)


def test_only_the_current_periods_spending_rules_out_a_refund() -> None:
    spender = Spender("default", "chat", "ann")
    spending = {spender.id: Spent(day=0, day_units=90, month_units=90)}
    limits = UnitBudgets(day=100, month=150)
    budgets = CallerBudgets(limits, "chat", "ann", spender=spender, spending=spending)
    for now, left in ((0.0, 10), (86_400.0, 60)):
        assert budgets.fits_recorded_spending(left, now)
        assert not budgets.fits_recorded_spending(left + 1, now)
