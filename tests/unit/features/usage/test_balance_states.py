"""When a budget counts as low or exhausted."""

from datetime import date

import pytest

from smartgw.features.usage.balances import Balance
from smartgw.features.usage.balances_api import audience_of
from smartgw.features.usage.data.spending import Spender
from smartgw.features.usage.formats import filter_document
from smartgw.features.usage.spending import MonthSums
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.usage_row import UsageKey
from tests.support.samples.usage import book_of, documents_of, metered

CALLER = Spender("acme", "chat", "alice")


@pytest.mark.parametrize(
    ("used", "denied", "state"),
    [
        (799, 0, "ok"),
        (800, 0, "low"),
        (999, 0, "low"),
        (1000, 0, "exhausted"),
        pytest.param(950, 90, "exhausted", id="the rest is too small"),
        pytest.param(850, 90, "low", id="rejected because of reservations"),
        pytest.param(200, 900, "ok", id="one oversized call"),
        pytest.param(990, 1, "exhausted", id="usage was lost in a crash"),
    ],
)
def test_state(used: int, denied: int, state: str) -> None:
    assert Balance(CALLER, "day", limit=1000, used=used, denied=denied, resets_at=0).state == state


def test_a_rejection_reaches_the_totals_on_a_day_without_spending() -> None:
    key = UsageKey("chat", "alice", tenant="acme")
    book = book_of(metered(key, refusals=1, denied=units) for units in (30, 90, 60))
    sums = MonthSums(date(1970, 1, 1))
    sums.put("1970-01-02.writer", filter_document(documents_of(book)[0], bool))
    spent = sums.take_changes()[CALLER]
    assert (spent.denied_on(1), spent.denied_on(2)) == (90, 0)


def test_callers_that_a_tenant_can_invent_do_not_reach_platform_webhooks() -> None:
    state = ConfigState()
    assert audience_of(state, CALLER) == ("acme",)
    assert audience_of(state, Spender("acme", group="team")) == (None, "acme")
