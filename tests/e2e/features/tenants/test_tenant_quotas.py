"""Tenant quotas on a real gateway."""

import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.api.issuer import token
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        yield instance


def rules_with_checked_urls(count: int) -> dict[str, Any]:
    upstreams = {
        f"u{n}": {"urls": [f"https://127.0.0.1:1/{n}"], "check": "/"} for n in range(count)
    }
    return {"upstreams": upstreams}


def usage_of(platform: Platform, tenant: str) -> dict[str, int]:
    quotas = platform.call_ok("GET", f"tenants/{tenant}/quotas")["quotas"]
    return {item["name"]: item["usage"] for item in quotas}


def test_checked_urls_are_limited_on_every_write_path(platform: Platform) -> None:
    bearer = token(tenants=["checks"])
    platform.call_ok("PUT", "apps/checks", {}, bearer)
    change = {"rules": {"checks": rules_with_checked_urls(101)}}
    for method, path, body in (
        ("PUT", "apps/checks/rules", rules_with_checked_urls(101)),
        ("POST", "changes", change),
        ("POST", "changes", change | {"dry_run": True}),
        ("POST", "changes", change | {"rollout": "canary"}),
    ):
        answer = platform.call(method, path, body, bearer)
        assert answer.outcome == (403, "not_entitled")
        error = answer.body["error"]
        assert (error["quota"], error["limit"], error["usage"]) == ("checked_urls", 100, 0)
        assert error["message"].endswith("or ask support for a higher limit.")
    single_team = {
        "apps": {"own": {}},
        "rules": {"own": rules_with_checked_urls(101)},
        "dry_run": True,
    }
    platform.call_ok("POST", "changes", single_team)


def test_the_operator_sets_a_quota_and_the_tenant_reads_it(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    def smartgw(line: str, bearer: str) -> int:
        return main([*line.split(), "--endpoint", platform.url, "--token", bearer])

    bearer = token(tenants=["cli"])
    assert smartgw("tenants create cli --quota secrets=1 --quota domains=2", token()) == 0
    assert smartgw("tenants set cli --quota domains=default", token()) == 0
    assert smartgw("tenants set cli --quota secrets=9", bearer) != 0
    assert platform.call_ok("GET", "tenants/cli")["quotas"] == {"secrets": 1}
    assert platform.call("PUT", "tenants/cli", {"quotas": {"unknown": 1}}).status == 400
    platform.call_ok("PUT", "secrets/a", {"value": "v"}, bearer)
    assert platform.call("PUT", "secrets/b", {"value": "v"}, bearer).status == 403
    capsys.readouterr()
    assert smartgw("tenants show cli", bearer) == 0
    rows = [line.split()[:3] for line in capsys.readouterr().out.splitlines()]
    assert ["secrets", "1", "1"] in rows
    assert ["writes_per_minute", "3", "600"] in rows


def test_secrets_count_at_their_expanded_size(platform: Platform) -> None:
    bearer = token(tenants=["bomb"])
    headers = {f"h{n}": "secret:s" for n in range(100)}
    rules = {"plugins": [{"headers": {"request": {"add": headers}}}]}
    large = {"value": "x" * 8_000}
    platform.call_ok("PUT", "apps/bomb", {}, bearer)
    platform.call_ok("PUT", "secrets/s", large, bearer)
    assert platform.call("PUT", "apps/bomb/rules", rules, bearer).outcome == (403, "not_entitled")
    platform.call_ok("PUT", "secrets/s", {"value": "short"}, bearer)
    platform.call_ok("PUT", "apps/bomb/rules", rules, bearer)
    assert usage_of(platform, "bomb")["app_secret_bytes"] == 500
    assert platform.call("PUT", "secrets/s", large, bearer).outcome == (403, "not_entitled")


def test_concurrent_writes_do_not_exceed_a_quota(platform: Platform) -> None:
    bearer = token(tenants=["keys"])
    platform.call_ok("PUT", "tenants/keys", {"quotas": {"api_keys": 3}})
    with ThreadPoolExecutor(6) as pool:
        body = {"apps": ["*"]}
        answers = list(pool.map(lambda _: platform.call("POST", "keys", body, bearer), range(12)))
    created = [item.body["id"] for item in answers if item.status == 201]
    assert len(created) == 3
    platform.call_ok("DELETE", f"keys/{created[0]}", token=bearer)
    assert platform.call("POST", "keys", body, bearer).body["error"]["quota"] == "api_keys"


def test_names_are_authorized_before_records_are_parsed(platform: Platform) -> None:
    bearer = token(tenants=["reader"], permissions=["read"])
    huge = {"dry_run": True, "note": "x" * (1 << 20)}
    answer = platform.call("POST", "changes", huge, bearer)
    assert (answer.status, answer.body["error"]["quota"]) == (413, "write_bytes")
    # Parsing would reject this change with 400, because it has too many records.
    change = {"rules": {"theirs": {}}, "delete": ["apps/a"] * 1_000, "dry_run": True}
    assert platform.call("POST", "changes", change, bearer).outcome == (404, "unknown_app")


def test_a_large_write_delays_only_its_own_tenant(platform: Platform) -> None:
    bearer = token(tenants=["slow"])
    change = {"dry_run": True, "apps": {"new": {"labels": {"a": "b"}}}}
    body = json.dumps(change).encode().ljust(100_000)
    headers = {"Authorization": f"Bearer {bearer}", "Content-Type": "application/json"}
    port = platform.gateway.internal_port
    with (
        closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as first,
        closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as second,
    ):
        first.request("POST", "/api/v3/changes", body[:-1], headers | {"Content-Length": "100000"})
        wait_until(lambda: usage_of(platform, "slow")["concurrent_requests"] == 1)
        second.request("POST", "/api/v3/changes", body, headers)
        wait_until(lambda: usage_of(platform, "slow")["concurrent_requests"] == 2)
        platform.call_ok("POST", "changes", change)
        platform.call_ok("POST", "changes", change, token(tenants=["quick"]))
        assert usage_of(platform, "slow")["concurrent_requests"] == 2
        first.send(body[-1:])
        assert [first.getresponse().status, second.getresponse().status] == [200, 200]


@pytest.mark.parametrize(
    ("quota", "limit"), [("writes_per_minute", 2), ("write_bytes_per_minute", 2_048)]
)
def test_write_rates_are_per_tenant(platform: Platform, quota: str, limit: int) -> None:
    tenant = f"busy-{limit}"
    platform.call_ok("PUT", f"tenants/{tenant}", {"quotas": {quota: limit}})
    dry_run = {"dry_run": True}
    for subject in ("a", "b"):
        platform.call_ok("POST", "changes", dry_run, token(tenants=[tenant], sub=subject))
    answer = platform.call("POST", "changes", dry_run, token(tenants=[tenant], sub="c"))
    assert (answer.status, answer.body["error"]["quota"]) == (429, quota)
    assert int(answer.headers["Retry-After"]) > 0
    platform.call_ok("GET", "apps", token=token(tenants=[tenant]))
    platform.call_ok("POST", "changes", dry_run, token(tenants=["idle"], sub="a"))


def test_tenants_with_the_same_subject_have_separate_request_limits(platform: Platform) -> None:
    def used(tenant: str, subject: str) -> int:
        headers = {"Authorization": f"Bearer {token(tenants=[tenant], sub=subject)}"}
        port = platform.gateway.internal_port
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/api/v3/apps", headers=headers)
            response_headers = connection.getresponse().headers
        return int(response_headers["X-RateLimit-Limit"]) - int(
            response_headers["X-RateLimit-Remaining"]
        )

    assert [used("one", "dev"), used("two", "dev"), used("one", "other")] == [1, 1, 2]


def test_deleting_an_app_leaves_no_uncounted_domains(platform: Platform) -> None:
    bearer = token(tenants=["domains"])
    platform.call_ok("PUT", "apps/claims", {}, bearer)
    platform.call_ok("PUT", "apps/claims/domains/shop.example.com", {}, bearer)
    assert usage_of(platform, "domains")["domains"] == 1
    platform.call_ok("DELETE", "apps/claims?force=true", token=bearer)
    assert platform.call_ok("GET", "domains?app_id=claims")["domains"] == []


def test_commands_explain_an_app_of_another_tenant(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    def smartgw(line: str, bearer: str) -> str:
        main([*line.split(), "--endpoint", platform.url, "--token", bearer])
        return "".join(capsys.readouterr())

    platform.call_ok("PUT", "apps/owned", {"tenant": "owner"})
    assert "taken by another tenant" in smartgw("apps create owned", token(tenants=["late"]))
    assert "is for owned in tenant owner." in smartgw("api-keys create --app owned", token())
    assert "has no app" in smartgw("api-keys create --app owned --tenant default", token())
    assert "has no app" not in smartgw("api-keys create --app owned --tenant owner", token())
