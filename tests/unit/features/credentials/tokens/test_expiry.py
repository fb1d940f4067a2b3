"""The warning about API tokens that are in use and about to expire."""

from dataclasses import replace

import pytest

from smartgw.features.credentials.tokens import expiry
from smartgw.features.credentials.tokens.records import ApiToken

DAY = 86_400
TOKEN = ApiToken(id="t1", name="ci", digest="0" * 64, permissions=("deploy",), expires=90 * DAY)


@pytest.mark.parametrize(
    ("created", "used", "today", "expected"),
    [
        pytest.param(0, 74, 75, [], id="15 days ahead"),
        pytest.param(0, 75, 76, ["expires"], id="14 days ahead"),
        pytest.param(0, 50, 80, ["expires"], id="a monthly job"),
        pytest.param(0, 89, 91, ["expired"], id="nobody acted"),
        pytest.param(0, 89, 125, [], id="given up"),
        pytest.param(0, None, 80, [], id="never used"),
        pytest.param(0, 10, 80, [], id="no longer used"),
        pytest.param(83, 85, 86, [], id="short-lived"),
    ],
)
def test_when_a_token_is_reported(
    created: int, used: int | None, today: int, expected: list[str]
) -> None:
    tokens = expiry.expiring([replace(TOKEN, created=created * DAY)], today * DAY)
    findings = expiry.findings(tokens, lambda _: used and used * DAY, today * DAY)
    assert [finding.facts["expires"] for finding in findings] == expected


def test_the_replacement_has_the_same_scope_and_lifetime() -> None:
    token = replace(TOKEN, name="ci-1970-01-01", tenants=("acme",), apps=("shop",))
    assert expiry.replacement_command(token) == (
        "smartgw tokens create ci-1970-04-01 --permission deploy --tenant acme --app shop "
        "--expires 90d"
    )
