"""Budget groups in the API and the CLI."""

from collections.abc import Iterator

import pytest

from smartgw.cli.main import main
from tests.support.api.issuer import token
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as running:
        yield running


def smartgw(platform: Platform, line: str) -> int:
    return main([*line.split(), "--endpoint", platform.url, "--token", token()])


def test_a_key_cannot_be_in_a_missing_group(platform: Platform) -> None:
    fields = {"apps": ["*"], "budget_group": "team"}
    platform.call_ok("PUT", "tenants/other", {})
    platform.call_ok("PUT", "budget-groups/team?tenant=other", {"day": 1})
    assert platform.call("POST", "keys", fields).outcome == (409, "unknown_budget_group")
    platform.call_ok("PUT", "budget-groups/team", {"day": 1})
    key = platform.call_ok("POST", "keys", fields)
    assert platform.call("DELETE", "budget-groups/team").outcome == (409, "in_use")
    platform.call_ok("DELETE", f"keys/{key['id']}")
    platform.call_ok("DELETE", "budget-groups/team")


def test_a_patch_changes_the_named_tenants_group(platform: Platform) -> None:
    platform.call_ok("PUT", "tenants/patched", {})
    platform.call_ok("PUT", "budget-groups/shared", {"day": 1, "month": 2})
    platform.call_ok("PUT", "budget-groups/shared?tenant=patched", {"day": 3, "month": 40})
    group = platform.call_ok("PATCH", "budget-groups/shared?tenant=patched", {"day": 5})
    assert (group["tenant"], group["day"], group["month"]) == ("patched", 5, 40)
    assert platform.call_ok("GET", "budget-groups/shared")["day"] == 1
    platform.call_ok("DELETE", "budget-groups/shared")
    platform.call_ok("DELETE", "tenants/patched")


def test_a_group_ends_with_its_tenant(platform: Platform) -> None:
    platform.call_ok("PUT", "tenants/gone", {})
    platform.call_ok("PUT", "budget-groups/team?tenant=gone", {"day": 1})
    platform.call_ok("POST", "keys", {"apps": ["*"], "tenant": "gone", "budget_group": "team"})
    platform.call_ok("DELETE", "tenants/gone")
    assert platform.call("GET", "budget-groups/team?tenant=gone").status == 404


def test_commands(platform: Platform, capsys: pytest.CaptureFixture[str]) -> None:
    assert smartgw(platform, "budgets create lab") != 0
    assert smartgw(platform, "budgets create lab --month 5000") == 0
    assert smartgw(platform, "budgets create lab --month 1") != 0
    assert smartgw(platform, "budgets set lab --day 300") == 0
    assert smartgw(platform, "budgets show lab") == 0
    group = platform.call_ok("GET", "budget-groups/lab")
    assert (group["day"], group["month"]) == (300, 5000)
    wait_until(lambda: smartgw(platform, "budgets list") == 0)
    assert "lab month 5,000 5,000 ok" in " ".join(capsys.readouterr().out.split())
    assert smartgw(platform, "budgets delete lab") == 0
