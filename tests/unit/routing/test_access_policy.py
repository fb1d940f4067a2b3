"""Tests the caller and budget settings in an app record (14.1)."""

from typing import Any

import pytest

from smartgw.features.apps.access_policy import read_access_policy, write_access_policy
from smartgw.features.apps.records import app_key, register
from smartgw.routing.access_policy import LLM_BUDGETS, AccessPolicy, IssuerRule
from smartgw.routing.policy import DEFAULT_POLICY
from smartgw.state.kinds import UnreadableRecord, decode, encode, key_of


@pytest.mark.parametrize(
    "members",
    [
        {},
        {"callers": ["anyone", "keys"], "exposure": "internal", "max_body": 1},
        {"callers": [{"issuer": "https://id.example", "role": "admin"}], "budget": {"day": 5}},
        {"protocol": "llm", "llm": {"weights": {"output": 0.1}, "paths": {"POST /v1/x": 5}}},
    ],
)
def test_terms_are_read_as_they_are_written(members: dict[str, Any]) -> None:
    """14.1: a record stores every field, so all gateways read the same policy."""
    terms = read_access_policy(members)
    assert read_access_policy(write_access_policy(terms)) == terms
    app = register(app_id="chat", access=terms)
    assert decode(key_of(app), encode(app)) == app


def test_an_app_of_which_nothing_is_said_has_no_terms() -> None:
    """14.1: access policies are optional and cost nothing when unused."""
    assert read_access_policy({"callers": ["anyone"], "protocol": "http"}) is None
    assert register(app_id="shop").policy is DEFAULT_POLICY


def test_models_have_budgets_and_longer_deadlines() -> None:
    """14.1: the defaults of `llm`."""
    terms = read_access_policy({"protocol": "llm"})
    assert terms is not None
    assert (terms.budget, terms.max_body) == (LLM_BUDGETS, 32 << 20)
    policy = register(app_id="chat", timeouts={"idle": 5}, access=terms).policy
    assert (policy.head, policy.gap) == (600, 5)


@pytest.mark.parametrize(
    ("member", "value"),
    [
        ("callers", []),
        ("callers", ["key"]),
        ("callers", [{"issuer": "a"}]),
        ("exposure", "private"),
        ("protocol", ["llm"]),
        ("budget", {"hour": 1}),
        ("budget", {"app": 0}),
        ("budget", {"app": True}),
        ("max_body", -1),
        ("llm", {}),
    ],
)
def test_terms_are_read_strictly(member: str, value: object) -> None:
    """14.3: unknown values are rejected and never treated as open access."""
    with pytest.raises(ValueError, match=f"^{member}: "):
        read_access_policy({member: value})
    with pytest.raises(UnreadableRecord):
        decode(app_key("chat"), encode(register(app_id="chat"))[:-1] + b',"secret":1}')


def test_one_rule_that_fits_is_enough() -> None:
    """14.1: an app is restricted unless it allows anyone."""
    rule = IssuerRule("https://id.example", role="admin")
    assert AccessPolicy(issuers=(rule,)).checks_credentials
    assert not AccessPolicy(issuers=(rule,)).closed
    assert AccessPolicy(anyone=False, keys=True).closed
