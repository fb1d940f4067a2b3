"""Tests the caller and budget settings in an app record."""

from typing import Any

import pytest

from smartgw.features.apps.access_config import read_access_config, write_access_config
from smartgw.features.apps.records import app_key, register
from smartgw.routing.access_config import AppAccessConfig, IssuerRule, UnitBudgets
from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.state.kinds import UnreadableRecord, decode, encode, key_of


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"callers": ["anyone", "keys"], "exposure": "internal", "max_body": 1},
        {"callers": [{"issuer": "https://id.example", "role": "admin"}], "budget": {"day": 5}},
        {"protocol": "llm", "llm": {"weights": {"output": 0.1}, "paths": {"POST /v1/x": 5}}},
    ],
)
def test_policy_round_trips(fields: dict[str, Any]) -> None:
    """A record stores every field, so all gateways read the same policy."""
    access = read_access_config(fields)
    assert read_access_config(write_access_config(access)) == access
    app = register(app_id="chat", access=access)
    assert decode(key_of(app), encode(app)) == app


def test_default_app_has_no_policy() -> None:
    """Access configs are optional and cost nothing when unused."""
    assert read_access_config({"callers": ["anyone"], "protocol": "http"}) is None
    assert register(app_id="shop").routing_config is DEFAULT_CONFIG


def test_llm_apps_have_no_budgets_and_longer_timeouts() -> None:
    access = read_access_config({"protocol": "llm"})
    assert access is not None
    assert (access.budget, access.max_body) == (UnitBudgets(), 32 << 20)
    config = register(app_id="chat", timeouts={"idle": 5}, access=access).routing_config
    assert (config.response_timeout, config.idle_timeout) == (600, 5)


@pytest.mark.parametrize(
    ("field_name", "value"),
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
def test_policy_is_parsed_strictly(field_name: str, value: object) -> None:
    """Unknown values are rejected and never treated as open access."""
    with pytest.raises(ValueError, match=f"^{field_name}: "):
        read_access_config({field_name: value})
    with pytest.raises(UnreadableRecord):
        decode(app_key("chat"), encode(register(app_id="chat"))[:-1] + b',"secret":1}')


def test_one_matching_rule_is_enough() -> None:
    """An app is restricted unless it allows anyone."""
    rule = IssuerRule("https://id.example", role="admin")
    assert AppAccessConfig(issuers=(rule,)).checks_credentials
    assert not AppAccessConfig(issuers=(rule,)).closed
    assert AppAccessConfig(anyone=False, keys=True).closed
