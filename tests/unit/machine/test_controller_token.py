"""The renewal of the Kubernetes controller's API token."""

import pytest

from smartgw.features.credentials.tokens.records import generate_token
from smartgw.machine.supervisor.controller_token import (
    LIFETIME_SECONDS,
    OVERLAP_SECONDS,
    TokenPlan,
    name_prefix,
    plan,
)

PREFIX = name_prefix("east")
OLD = f"{PREFIX}old"
CURRENT = f"{PREFIX}current"
TOKEN = generate_token(CURRENT)


@pytest.mark.parametrize(
    ("stored", "age", "expected"),
    [
        (TOKEN, 1, TokenPlan(create=False, revoke=())),
        (TOKEN, OVERLAP_SECONDS + 1, TokenPlan(create=False, revoke=(OLD,))),
        (TOKEN, LIFETIME_SECONDS / 2 + 1, TokenPlan(create=True, revoke=(OLD,))),
        (TOKEN, LIFETIME_SECONDS + 1, TokenPlan(create=True, revoke=(OLD,))),
        ("", 1, TokenPlan(create=True, revoke=(CURRENT, OLD))),
        (generate_token(f"{PREFIX}revoked"), 1, TokenPlan(create=True, revoke=(CURRENT, OLD))),
        (None, 1, TokenPlan(create=False, revoke=(CURRENT, OLD))),
    ],
    ids=["new", "distributed", "due", "expired", "lost", "revoked", "disabled"],
)
def test_only_the_clusters_own_tokens_are_replaced(
    stored: str | None, age: float, expected: TokenPlan
) -> None:
    names = (CURRENT, OLD, "deploy", f"{name_prefix('east-2')}current")
    expiries = dict.fromkeys(names, LIFETIME_SECONDS)
    assert plan(expiries, prefix=PREFIX, stored=stored, now=age) == expected
