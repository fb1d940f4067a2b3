"""After `smartgw login`, `smartgw host PORT` publishes an app without an invitation."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest

from smartgw.cli.host import neighbors, service
from smartgw.cli.main import main
from smartgw.client import terminal
from smartgw.features.apps.holders import TEMPORARY
from tests.e2e.cli.host.test_host_service import calls, command_of
from tests.support.api.issuer import token
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.cli.stdin import piped
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

__all__ = ["calls"]


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        yield instance


@pytest.fixture
def port() -> Iterator[str]:
    with closing(Upstream(serve)) as app:
        yield str(app.port)


@pytest.fixture(autouse=True)
def _home(calls: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / ".config"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".local/state"))
    monkeypatch.setenv("SUDO_UID", str(os.getuid()))  # because `calls` pretends to be root


def log_in(platform: Platform, name: str = "work", **claims: Any) -> str:
    bearer = token(**claims)
    with patch("sys.stdin", piped(bearer)):
        assert main(["login", platform.url, "--name", name]) == 0
    return bearer


@contextmanager
def published(platform: Platform, *argv: str) -> Iterator[dict[str, Any]]:
    """Run a host until the URL that it prints is served, and yield its output."""
    with host(*argv, "--json") as process:
        assert process.stdout is not None
        result = json.loads(process.stdout.readline())
        hostname = urlsplit(result["urls"][0]).hostname
        wait_until(lambda: platform.gateway.request(hostname).status == 200)
        yield result


def enrolled(platform: Platform, app: str) -> list[list[str]]:
    """Return the hosts of each of an app's join tokens."""
    tokens = platform.call_ok("GET", "join-tokens")["tokens"]
    return [item["hosts"] for item in tokens if item["apps"] == [app]]


def apps_of(platform: Platform, bearer: str) -> list[str]:
    return [app["app_id"] for app in platform.call_ok("GET", "apps", token=bearer)["apps"]]


@pytest.mark.parametrize("claims", [{}, {"tenants": ["acme"]}], ids=["platform", "tenant"])
def test_a_port_keeps_its_url_and_a_revoked_host_rejoins_only_on_request(
    platform: Platform, port: str, claims: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    log_in(platform, **claims)
    with published(platform, port) as first:
        app = first["app_id"]
    assert f'App "{app}" is public' in capsys.readouterr().err
    with published(platform, port) as second:
        assert second == first
        assert enrolled(platform, app) == [[first["host_id"]]]
        assert main(["hosts", "revoke", first["host_id"]]) == 0
        hostname = urlsplit(first["urls"][0]).hostname
        wait_until(lambda: platform.gateway.request(hostname).status == 503)
    assert main(["host", port, "--check"]) == 1
    assert "add --rejoin" in capsys.readouterr().err
    assert enrolled(platform, app) == [[]]
    with published(platform, port, "--rejoin") as third:
        assert third["urls"] == first["urls"]
        assert third["host_id"] != first["host_id"]
        assert enrolled(platform, app) == [[third["host_id"]]]


@pytest.mark.parametrize("claims", [{}, {"tenants": ["acme"]}], ids=["platform", "tenant"])
@pytest.mark.parametrize("was_public", [False, True])
def test_a_policy_is_in_place_before_the_host_connects(
    platform: Platform, port: str, claims: dict[str, Any], was_public: bool
) -> None:
    bearer = log_in(platform, **claims)
    known = set(apps_of(platform, bearer))
    if was_public:
        main(["host", port, "--check"])
    with patch("sys.stdin", piped("secret\n")):
        main(["host", port, "--policy", "user:anna", "--check"])
    (app,) = set(apps_of(platform, bearer)) - known
    assert platform.call_ok("GET", f"apps/{app}")["access"]["level"] == "private"
    assert main(["host", port, "--policy", "other", "--check"]) == 1


def test_a_share_is_temporary_until_it_is_installed(platform: Platform, port: str) -> None:
    log_in(platform)
    with published(platform, port) as share:
        path = f"apps/{share['app_id']}"
    assert TEMPORARY in platform.call_ok("GET", path)["labels"]
    assert main(["host", port, "--install"]) == 0
    assert TEMPORARY not in platform.call_ok("GET", path)["labels"]


def test_each_context_publishes_only_its_own_apps(platform: Platform, port: str) -> None:
    first = log_in(platform, "first", tenants=["first"])
    second = log_in(platform, "second", tenants=["second"])
    argv = (port, "--app", "blog", "--id", "laptop")
    with published(platform, *argv, "--context", "first"):
        assert main(["host", *argv, "--check"]) == 1
    assert (apps_of(platform, first), apps_of(platform, second)) == (["blog"], [])


def test_a_generated_name_never_joins_an_existing_app(platform: Platform, port: str) -> None:
    log_in(platform)
    platform.call_ok("PUT", "apps/app-taken", {})
    with patch("secrets.token_hex", return_value="taken"):
        assert main(["host", port, "--check"]) == 1
    assert enrolled(platform, "app-taken") == []


@pytest.mark.parametrize(
    ("tenant", "permissions", "message"),
    [("reader", ["read"], "your API token lacks write"), ("full", ["read", "write"], "quota")],
)
def test_a_refusal_is_explained_and_leaves_no_app(
    platform: Platform,
    tenant: str,
    permissions: list[str],
    message: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    platform.call_ok("PUT", f"tenants/{tenant}", {"quotas": {"hosts": 0}})
    bearer = log_in(platform, tenants=[tenant], permissions=permissions)
    assert main(["host", "3000"]) == 1
    assert message in capsys.readouterr().err
    assert apps_of(platform, bearer) == []


def test_a_gateways_operator_needs_no_login(
    platform: Platform, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bearer = log_in(platform, tenants=["unused"])
    monkeypatch.setenv("SMARTGW_LISTEN__INTERNAL", urlsplit(platform.url).netloc)
    with published(platform, port):
        assert apps_of(platform, bearer) == []


def test_a_service_keeps_the_users_url_and_never_gets_the_api_token(
    platform: Platform, port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bearer = log_in(platform, tenants=["sudoer"])
    assert main(["host", port, "--check"]) == 0
    monkeypatch.setenv("SUDO_USER", "ann")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "root"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "root"))
    monkeypatch.setattr(os.path, "expanduser", lambda path: path.replace("~ann", str(tmp_path)))
    for _ in range(2):
        assert main(["host", port, "--context", "work", "--install"]) == 0
    (directory,) = service.STATE.iterdir()
    installed = service.Service(directory.name)
    assert all(bearer not in path.read_text() for path in (installed.unit, *directory.iterdir()))
    shutil.rmtree(tmp_path / ".config")
    command = command_of(installed)
    with published(platform, *command[command.index("host") + 1 :]) as result:
        assert apps_of(platform, bearer) == [result["app_id"]]


@pytest.mark.parametrize("claims", [{}, {"tenants": ["again"]}], ids=["platform", "tenant"])
@pytest.mark.parametrize("options", [(), ("--id", "desk")], ids=["generated", "named"])
def test_rejoining_replaces_the_service_and_its_key(
    platform: Platform, port: str, claims: dict[str, Any], options: tuple[str, ...]
) -> None:
    log_in(platform, **claims)
    keys = []
    for rejoin in ((), ("--rejoin",), (), ("--rejoin",)):
        assert main(["host", port, "--install", *options, *rejoin]) == 0
        (directory,) = service.STATE.iterdir()
        installed = service.Service(directory.name)
        assert list(service.UNITS.glob("*.service")) == [installed.unit]
        keys.append(installed.key.read_text())
    assert keys[1] == keys[2]
    assert len(set(keys)) == 3


@pytest.mark.parametrize(
    "options", [("--app", "sohp"), ("--id", "shop-l"), ()], ids=["app", "id", "neither"]
)
def test_a_mistyped_deploy_publishes_nothing(
    platform: Platform, port: str, options: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"typo{''.join(options[:1])[1:]}"
    bearer = log_in(platform, tenants=[name])
    assert main(["host", "1", "--app", name, "--install", "--skip-checks"]) == 0
    capsys.readouterr()
    assert main(["host", port, *options, "--install"]) == 1
    errors = capsys.readouterr().err
    assert "nothing was published" in errors
    assert f"({name} at http://" in errors
    assert apps_of(platform, bearer) == [name]
    assert len(list(service.UNITS.glob("*.service"))) == 1

    assert main(["apps", "create", f"{name}-blog"]) == 0
    assert main(["host", port, "--app", f"{name}-blog", "--install"]) == 0
    assert len(list(service.UNITS.glob("*.service"))) == 2


def test_the_requests_of_a_mistyped_app_are_an_error(
    platform: Platform, capsys: pytest.CaptureFixture[str]
) -> None:
    log_in(platform)
    platform.call_ok("PUT", "apps/gallery", {})
    assert main(["requests", "--app", "gallery"]) == 0
    assert main(["requests", "--app", "galery"]) == 1
    assert "did you mean gallery?" in capsys.readouterr().err
    assert main(["requests", "--app", "zzz"]) == 1
    assert "see: smartgw apps list" in capsys.readouterr().err


@pytest.mark.parametrize("claims", [{}, {"tenants": ["guarded"]}], ids=["platform", "tenant"])
def test_a_refusal_to_expose_a_protected_app_creates_nothing(
    platform: Platform, port: str, claims: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    bearer = log_in(platform, **claims)
    name = f"exposed-{len(claims)}"
    wiki = neighbors.Neighbor("wiki-1", port, {"wiki": "private"})
    before = apps_of(platform, bearer)
    with patch.object(neighbors, "at_same_address", return_value=[wiki]):
        for options in (("--app", name), ()):
            with patch.object(terminal, "ask", return_value="n"):
                assert main(["host", port, *options]) == 1
            assert "might open it to anyone, so nothing was published" in capsys.readouterr().err
        assert apps_of(platform, bearer) == before
        assert enrolled(platform, name) == []
        with patch.object(terminal, "ask", return_value="y") as ask:
            assert main(["host", port, "--app", name, "--install"]) == 0
    assert ask.call_count == 1
    assert name in apps_of(platform, bearer)
