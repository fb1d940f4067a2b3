"""Records that were stored before plugins and API fields were renamed."""

import json
import zlib

import pytest

from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import RulesHead
from smartgw.features.apps.rules_upgrade import upgrade_rules
from smartgw.features.rollouts.records import RolloutPiece, rollout_in
from smartgw.features.tenants.records import Tenant
from smartgw.proxy import app_rules
from smartgw.routing.rules.document import RulesRefused
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import decode
from tests.support.paths import DATA_DIR


@pytest.fixture
def state() -> ConfigState:
    """The shared state with records that a version before the rename wrote."""
    lines = (DATA_DIR / "records_former_names.txt").read_text("utf-8").splitlines()
    values = dict(line.split(" ", 1) for line in lines)
    return ConfigState().with_change(
        {key: decode(key, value.encode()) for key, value in values.items()}
    )[0]


def test_stored_rules_are_read_with_the_current_names(state: ConfigState) -> None:
    document = json.loads(get_rules(state, "shop") or b"")
    assert document["plugins"] == [
        {"ip_filter": {"deny": ["192.0.2.0/24"]}},
        {"rate_limit": {"requests": 5, "window": 60}},
    ]
    (route,) = document["routes"]
    assert route["match"] == [{"hostnames": ["a.example"], "headers": {"hosts": "x"}}]
    assert route["plugins"] == [
        {"body_limit": {"max_bytes": 9}},
        {"require_caller": {"any": True}},
        {"forward_auth": {"url": "https://id.example", "copy_headers": ["X-User"]}},
        {"python": {"file": "a.py", "settings": {"limit": {"most": 1}}}},
        {"respond": {"body": "größe"}},
    ]
    assert document["upstreams"] == {"v2": {"hosts": {"version": "2"}}}
    assert len(app_rules.read(document).routes) == 1


def test_new_rules_with_former_names_are_rejected(state: ConfigState) -> None:
    head = state.get("rules.73686f70", RulesHead)
    assert head is not None
    with pytest.raises(RulesRefused) as rejected:
        app_rules.read(json.loads(head.content))
    assert {error.pointer for error in rejected.value.faults} == {
        "/plugins/0",
        "/plugins/1",
        "/routes/0/match/0/hosts",
        "/routes/0/plugins/0",
        "/routes/0/plugins/1",
        "/routes/0/plugins/2/forward_auth/fields",
    }


@pytest.mark.parametrize(
    "document",
    [
        b'{"plugins":[{"limit":{',
        b'{"plugins":[{"limit":{}},7]}',
        b'{"routes":[{"match":[{"hosts":["a.example"],"hostnames":["b.example"]}]}]}',
    ],
)
def test_malformed_rules_are_left_unchanged(document: bytes) -> None:
    assert upgrade_rules(document) == document


def test_a_tenant_keeps_its_allowed_plugins(state: ConfigState) -> None:
    tenant = state.get("tenants.acme", Tenant)
    assert tenant is not None
    assert tenant.plugins == ("headers", "ip_filter", "rate_limit")


def test_a_rollout_keeps_its_strategy_and_its_stored_form(state: ConfigState) -> None:
    rollout = rollout_in(state, "r-1")
    stored = state.get("rollouts.r-1.0", RolloutPiece)
    assert rollout is not None
    assert stored is not None
    assert (rollout.strategy.max_failure_percent, rollout.strategy.ack_timeout) == (25, 30)
    assert zlib.decompress(rollout.piece().content) == zlib.decompress(stored.content)
