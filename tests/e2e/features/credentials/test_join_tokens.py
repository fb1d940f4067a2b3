"""Tenants add hosts to their own apps, and to no others."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw_hosts.joining.token import JoinToken
from tests.support.api.issuer import token
from tests.support.cli.host import host
from tests.support.gateway import BASE_DOMAIN, wait_until
from tests.support.tenant_gateways import Platform, run_platform
from tests.support.upstreams import Upstream, serve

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
        platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "beta"})
        wait_until(lambda: status_of(platform, "shop") == 503)
    assert platform.call_ok("GET", "join-tokens?app=shop", token=BETA)["tokens"] == []


@pytest.mark.parametrize("atomic", [False, True])
def test_deleting_an_app_revokes_its_tokens(platform: Platform, atomic: bool) -> None:
    platform.call_ok("PUT", "apps/brief", {}, ACME)
    created = platform.call_ok("POST", "apps/brief/join-tokens", {}, ACME)
    if atomic:
        platform.call_ok("POST", "changes", {"delete": ["apps/brief"]}, ACME)
    else:
        platform.call_ok("DELETE", "apps/brief", token=ACME)
    assert created["token_id"] not in str(platform.call_ok("GET", "join-tokens"))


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
