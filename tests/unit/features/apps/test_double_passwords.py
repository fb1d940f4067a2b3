"""A change warns if it makes a request need both `basic_auth` and a `sign_in` password."""

import json
from itertools import permutations

import pytest

from smartgw.base.permissions import DEFAULT_TENANT, UNRESTRICTED
from smartgw.features.apps.records import PLATFORM, App, Policy, RulesHead
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Record, key_of
from smartgw.state.review import Review

USERS = {"users": {"anna": hash_password(b"secret", bytes(16))}}
BASIC = {"basic_auth": USERS}
PASSWORD = {"sign_in": USERS}
PROVIDER = {"sign_in": {"domains": ["example.com"]}}
SHOP = App("shop", policy="staff")


def policy(*plugins: object) -> Policy:
    return Policy(DEFAULT_TENANT, "staff", json.dumps({"plugins": plugins}).encode())


def rules(app_id: str = "shop", **document: object) -> RulesHead:
    return RulesHead(app_id, json.dumps(document).encode())


def route(name: str, *plugins: object) -> dict[str, object]:
    return {"name": name, "match": [{"prefix": f"/{name}"}], "plugins": plugins}


def warnings_per_change(*records: Record) -> list[int]:
    """Store the records one by one, starting with an app whose policy has no password."""
    start = (App("shop"), policy({"compress": {}}))
    state, _ = ConfigState().with_change({key_of(record): record for record in start})
    counts = []
    for record in records:
        change = {key_of(record): record}
        review = Review()
        review.add(UNRESTRICTED, state, change)
        counts.append(sum("both basic_auth" in effect.message for effect in review.effects))
        state, _ = state.with_change(change)
    return counts


@pytest.mark.parametrize(
    "basic", [rules(plugins=[BASIC]), rules(routes=[route("a", BASIC)])], ids=["app", "route"]
)
def test_whichever_change_completes_the_pair_warns(basic: RulesHead) -> None:
    for records in permutations((SHOP, policy(PASSWORD), basic)):
        assert warnings_per_change(*records) == [0, 0, 1], records


def test_global_plugins_count() -> None:
    for records in permutations((policy(PASSWORD), rules(PLATFORM, plugins=[BASIC]))):
        assert warnings_per_change(SHOP, *records) == [0, 0, 1], records


def test_a_policy_with_both_warns_only_once() -> None:
    edited = policy(PASSWORD, BASIC, {"compress": {}})
    assert warnings_per_change(policy(PASSWORD, BASIC), edited) == [1, 0]


def test_one_password_for_each_request_needs_no_warning() -> None:
    assert warnings_per_change(SHOP, policy(PROVIDER), rules(plugins=[BASIC])) == [0, 0, 0]
    assert warnings_per_change(rules(routes=[route("a", BASIC), route("b", PASSWORD)])) == [0]
