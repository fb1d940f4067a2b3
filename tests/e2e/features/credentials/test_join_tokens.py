"""Tenants add hosts to their own apps, and to no others."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.features.credentials.join_tokens import MAX_SUSPENDED_TOKENS
from smartgw_hosts.joining.token import JoinToken
from tests.support.api.issuer import token
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

ACME, BETA = (token(tenants=[name], exp=1 << 34) for name in ("acme", "beta"))


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        yield instance


@pytest.fixture
def server() -> Iterator[Upstream]:
    instance = Upstream(serve)
    yield instance
    instance.close()


def status_of(platform: Platform, app: str) -> int:
    return platform.gateway.request(f"{app}.{BASE_DOMAIN}").status


def test_a_host_serves_only_its_app_until_the_app_changes_hands(
    platform: Platform, server: Upstream, tmp_path: Path
) -> None:
    platform.call_ok("PUT", "apps/shop", {}, ACME)
    platform.call_ok("PUT", "apps/bank", {}, BETA)
    created = platform.call_ok("POST", "apps/shop/join-tokens", {}, ACME)
    assert shlex.split(created["command"])[-2:] == ["--join", created["join"]]
    apps = ("--app", "shop", "--app", "bank", "--app", "fresh")
    with host(server.address, "--join", created["join"], *apps, "--key", str(tmp_path / "key")):
        wait_until(lambda: status_of(platform, "shop") == 200)
        assert status_of(platform, "bank") == 503
        assert platform.call("GET", "apps/fresh").status == 404
        (listed,) = platform.call_ok("GET", "join-tokens?app=shop", token=ACME)["tokens"]
        assert listed["hosts"][0].startswith(JoinToken.parse(created["join"]).prefix)
        platform.call_ok("PUT", "apps/shop?wait=30&force=true", {"tenant": "beta"})
        wait_until(lambda: status_of(platform, "shop") == 503)
    assert platform.call_ok("GET", "join-tokens?app=shop", token=BETA)["tokens"] == []


@pytest.mark.parametrize("atomic", [False, True])
def test_deleting_an_app_stops_its_tokens(platform: Platform, atomic: bool) -> None:
    platform.call_ok("PUT", "apps/brief", {}, ACME)
    created = platform.call_ok("POST", "apps/brief/join-tokens", {}, ACME)
    if atomic:
        platform.call_ok("POST", "changes", {"delete": ["apps/brief"]}, ACME)
    else:
        platform.call_ok("DELETE", "apps/brief", token=ACME)
    assert created["token_id"] not in str(platform.call_ok("GET", "join-tokens"))


def delete_app(platform: Platform, app: str, bearer: str) -> dict[str, object]:
    """Delete an app, and return the body of the rollback that restores it."""
    deletion = platform.call_ok("POST", "changes?wait=30", {"delete": [f"apps/{app}"]}, bearer)
    return {"generation": deletion["generation"], "force": True}


def test_only_a_rollback_brings_back_a_deleted_apps_host(
    platform: Platform, server: Upstream, tmp_path: Path
) -> None:
    platform.call_ok("PUT", "apps/undone", {}, ACME)
    created = platform.call_ok("POST", "apps/undone/join-tokens", {}, ACME)
    with host(server.address, "--join", created["join"], "--key", str(tmp_path / "key")) as process:
        wait_until(lambda: status_of(platform, "undone") == 200)
        undo = delete_app(platform, "undone", ACME)
        assert any("not_enrolled" in line for line in process.stderr or ())
        platform.call_ok("POST", "rollbacks", undo, ACME)
        wait_until(lambda: status_of(platform, "undone") == 200)

        delete_app(platform, "undone", ACME)
        creation = platform.call_ok("PUT", "apps/undone?wait=30", {}, BETA)
        assert created["token_id"] not in str(creation)
        assert status_of(platform, "undone") == 503
        assert platform.call_ok("GET", "hosts?app=undone", token=BETA)["hosts"] == []


@pytest.mark.parametrize("event", ["revoked", "reused", "tenant-deleted"])
def test_a_suspended_token_can_end_for_good(platform: Platform, event: str) -> None:
    bearer = token(tenants=[event])
    platform.call_ok("PUT", f"tenants/{event}", {})
    platform.call_ok("PUT", f"apps/{event}", {}, bearer)
    token_id = platform.call_ok("POST", f"apps/{event}/join-tokens", {}, bearer)["token_id"]
    undo = delete_app(platform, event, bearer)
    if event == "revoked":
        assert platform.call("DELETE", f"join-tokens/{token_id}", token=BETA).status == 404
        platform.call_ok("DELETE", f"join-tokens/{token_id}", token=bearer)
    elif event == "reused":
        platform.call_ok("PUT", f"apps/{event}", {}, bearer)
        undo = delete_app(platform, event, bearer)
    else:
        platform.call_ok("DELETE", f"tenants/{event}")
        platform.call_ok("PUT", f"tenants/{event}?force=true", {})
    platform.call_ok("POST", "rollbacks", undo)
    assert platform.call_ok("GET", f"join-tokens?app={event}")["tokens"] == []


def test_a_rollback_stays_within_the_quota_of_hosts(platform: Platform) -> None:
    bearer = token(tenants=["full"])
    undos = []
    for app in ("full-1", "full-2", "full-3"):
        platform.call_ok("PUT", f"apps/{app}", {}, bearer)
        platform.call_ok("POST", f"apps/{app}/join-tokens", {"uses": 100}, bearer)
        undos.append(delete_app(platform, app, bearer))
    for undo in undos[:2]:
        platform.call_ok("POST", "rollbacks", undo, bearer)
    assert platform.call("POST", "rollbacks", undos[2], bearer).body["error"]["quota"] == "hosts"


@pytest.mark.slow
def test_the_oldest_suspended_tokens_are_pruned(platform: Platform) -> None:
    batches = []
    for number in range(MAX_SUSPENDED_TOKENS // 20 + 2):
        path = f"apps/churn-{number}"
        platform.call_ok("PUT", path, {"tenant": "churn"})
        batches.append([platform.call_ok("POST", f"{path}/join-tokens", {}) for _ in range(20)])
        platform.call_ok("DELETE", path)
    assert platform.call("DELETE", f"join-tokens/{batches[0][0]['token_id']}").status == 404
    platform.call_ok("DELETE", f"join-tokens/{batches[1][0]['token_id']}")


def test_an_app_id_is_never_a_pattern(platform: Platform) -> None:
    platform.call_ok("PUT", "apps/b*", {}, ACME)
    assert platform.call("POST", "apps/b*/join-tokens", {}, ACME).outcome == (400, "bad_parameter")


def test_tokens_and_hosts_are_limited(platform: Platform) -> None:
    bearer = token(tenants=["greedy"])
    platform.call_ok("PUT", "apps/many", {}, bearer)
    path = "apps/many/join-tokens"
    platform.call_ok("POST", path, {"uses": 100}, bearer)
    platform.call_ok("POST", path, {}, bearer)
    error = platform.call("POST", path, {"uses": 100}, bearer).body["error"]
    assert (error["quota"], error["limit"], error["usage"]) == ("hosts", 200, 101)
    for _ in range(18):
        platform.call_ok("POST", path, {}, bearer)
    assert platform.call("POST", path, {}, bearer).outcome == (409, "conflict")


def test_the_commands_work_with_a_tenant_token(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    bearer = token(tenants=["cli"])

    def smartgw(line: str) -> int:
        return main([*line.split(), "--endpoint", platform.url, "--token", bearer])

    platform.call_ok("PUT", "apps/cli", {}, bearer)
    assert smartgw("invite host --app cli --uses 2 --expires 1h --json") == 0
    token_id = json.loads(capsys.readouterr().out)["token_id"]
    assert smartgw("tokens list") == 0
    assert re.findall(r"app-\w+", capsys.readouterr().out) == [token_id]
    assert smartgw("invite host --app cli --prefix x") == 1
    assert "--prefix requires a platform token" in capsys.readouterr().err
    assert smartgw(f"tokens revoke {token_id}") == 0
    assert platform.call_ok("GET", "join-tokens", token=bearer)["tokens"] == []


def test_a_tenant_lists_and_revokes_only_its_own_hosts(
    platform: Platform, server: Upstream, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def hosts(bearer: str, *words: str) -> int:
        return main(["hosts", *words, "--endpoint", platform.url, "--token", bearer])

    platform.call_ok("PUT", "apps/kiosk", {}, ACME)
    join = platform.call_ok("POST", "apps/kiosk/join-tokens", {}, ACME)["join"]
    name = f"{JoinToken.parse(join).prefix}kiosk"
    with host(server.address, "--join", join, "--id", name, "--key", str(tmp_path / "key")):
        wait_until(lambda: status_of(platform, "kiosk") == 200)
        wait_until(lambda: hosts(ACME) == 0 and name in capsys.readouterr().out)
        assert hosts(BETA, "enrollments") == 0
        assert name not in capsys.readouterr().out
        assert hosts(BETA, "revoke", name) == 1
        assert hosts(ACME, "revoke", name) == 0
        wait_until(lambda: status_of(platform, "kiosk") == 503)
