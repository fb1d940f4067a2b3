"""The gateway's cap fits the limits that a model server has reported."""

import pytest

from smartgw.features.models.data.cap_refusal import (
    LIFETIME_SECONDS,
    MAX_ENTRIES,
    CapKey,
    CapLimits,
    ReportedLimits,
    fit_limits,
)
from smartgw.features.models.data.plan import CallPlan
from smartgw.routing.access_config import TokenWeights

KEY = CapKey("default", "catalog", b"alice", "gpu", "stable", "llama")
SMALL = ReportedLimits(context=4_096)


def fitted(
    reported: ReportedLimits, prompt: int, *, is_chat: bool = True, is_sent_once: bool = False
) -> CallPlan:
    plan = CallPlan(
        prompt, 4_096, prompt + 4_096, {"max_tokens": 4_096}, adds_cap=True, cap_field="max_tokens"
    )
    return fit_limits(plan, reported, TokenWeights(), is_chat=is_chat, is_sent_once=is_sent_once)


@pytest.mark.parametrize(
    ("reported", "prompt", "cap"),
    [
        pytest.param(SMALL, 96, 4_000, id="short prompt"),
        pytest.param(SMALL, 3_000, 4_096, id="long prompt that can be corrected exactly"),
        pytest.param(ReportedLimits(output=500), 96, 500, id="output limit"),
        pytest.param(ReportedLimits(10**6, 10**6), 96, 4_096, id="never raised"),
    ],
)
def test_the_cap_and_its_reservation_fit(reported: ReportedLimits, prompt: int, cap: int) -> None:
    plan = fitted(reported, prompt)
    assert (plan.changes, plan.reserved) == ({"max_tokens": cap}, prompt + cap)


@pytest.mark.parametrize(("prompt", "cap"), [(3_000, 1_096), (5_000, 256)])
def test_a_call_that_is_sent_once_relies_on_the_estimate(prompt: int, cap: int) -> None:
    assert fitted(SMALL, prompt, is_sent_once=True).cap == cap


def test_only_chat_calls_get_the_newer_field() -> None:
    reported = ReportedLimits(newer_field=True)
    assert fitted(reported, 96).changes == {"max_completion_tokens": 4_096}
    assert fitted(reported, 96, is_chat=False).changes == {"max_tokens": 4_096}


def test_limits_accumulate_for_one_caller_and_expire() -> None:
    limits = CapLimits()
    limits.learn(KEY, ReportedLimits(newer_field=True), now=0.0)
    limits.learn(KEY, SMALL, now=0.0)
    known = limits.get(KEY, now=1.0)
    assert known == ReportedLimits(context=4_096, newer_field=True)
    assert limits.get(KEY._replace(caller=b"bob"), now=1.0) is None
    assert limits.get(KEY, now=LIFETIME_SECONDS) is None


def test_the_oldest_limits_are_evicted() -> None:
    limits = CapLimits()
    keys = [KEY._replace(model=str(number)) for number in range(MAX_ENTRIES + 1)]
    for key in keys:
        limits.learn(key, SMALL, now=0.0)
    assert limits.get(keys[0], now=0.0) is None
    assert limits.get(keys[1], now=0.0) is not None
