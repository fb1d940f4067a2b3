"""API tokens and `smartgw login` against a real gateway."""

import json
import socket
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.client.contexts import contexts_file
from tests.support.api.issuer import token as jwt
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.stdin import piped
from tests.support.clients.tls import https_settings, shared_ca, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.smoke

API_HOSTNAME = "api.test"
Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Platform, str]]:
    """A gateway, and the HTTPS URL of its public API."""
    folder = tmp_path_factory.mktemp("tokens")
    certificate = write_certificate(folder, "api", [API_HOSTNAME])
    port, settings = https_settings(folder, files=[certificate])
    with run_platform(hostnames=[API_HOSTNAME], **settings) as instance:  # type: ignore[arg-type]
        yield instance, f"https://{API_HOSTNAME}:{port}"


@pytest.fixture
def platform(installation: tuple[Platform, str]) -> Platform:
    return installation[0]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run commands as a user without saved contexts, for whom every name resolves to loopback."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "smartgw.client.client._open_socket",
        lambda host, port, timeout: socket.create_connection(("127.0.0.1", port), timeout),
    )
    (tmp_path / "ca.pem").write_bytes(shared_ca().root)

    def run(line: str, stdin: str = "") -> tuple[int, str, str]:
        monkeypatch.setattr("sys.stdin", piped(stdin))
        code = main(line.split())
        out, err = capsys.readouterr()
        return code, out, " ".join(err.split())

    return run


def create(platform: Platform, name: str, **fields: Any) -> str:
    body = {"name": name, **fields}
    return str(platform.call_ok("POST", "tokens", body, platform.gateway.operator_token())["token"])


def revoke(platform: Platform, name: str) -> None:
    platform.call_ok("DELETE", f"tokens/{name}", token=platform.gateway.operator_token())


@pytest.mark.parametrize(
    ("path", "body", "lasts"),
    [
        ("tokens", {"name": "ingress", "permissions": ["read", "write", "controller"]}, True),
        ("tokens", {"name": "all", "permissions": ["read", "write", "controller", "admin"]}, False),
        ("join-tokens", {"apps": ["fleet"], "ephemeral": True}, True),
        ("join-tokens", {"apps": ["fleet"]}, False),
    ],
)
def test_only_tokens_that_services_depend_on_last_for_years(
    platform: Platform, path: str, body: dict[str, Any], lasts: bool
) -> None:
    operator = platform.gateway.operator_token()
    token = platform.call_ok("POST", path, body, operator)
    platform.call_ok("DELETE", f"{path}/{body.get('name') or token['token_id']}", token=operator)
    assert (int(token["expires"][:4]) > time.gmtime().tm_year + 2) == lasts


def test_log_in_over_https_and_revoke(installation: tuple[Platform, str], run: Run) -> None:
    platform, url = installation
    local = f"--endpoint {platform.url}"
    _, token, _ = run(f"tokens create laptop {local}")
    secret = token.split("_")[2]
    assert "already exists" in run(f"tokens create laptop {local}")[2]

    assert "--ca FILE" in run(f"login {url}", token)[2]
    assert "rejected the token" in run(f"login {url} --ca ca.pem", token.replace(secret, "0"))[2]
    assert not contexts_file().exists()
    assert run(f"login {url} --ca ca.pem --name prod", token)[::2] == (0, "")
    assert stat.S_IMODE(contexts_file().stat().st_mode) == 0o600

    assert run("apps create notes")[::2] == (0, f"Using context prod ({url}).")
    assert run("apps")[::2] == (0, "")
    assert "token:laptop" in run("history --json")[1]
    assert "--context local" in run("gateways drain")[2]
    for line in ("login list", "login list --json", f"tokens {local}", f"tokens --json {local}"):
        output = run(line)[1]
        assert "laptop" in output
        assert secret not in output
    assert secret not in platform.gateway.log()

    assert run(f"tokens revoke {token} {local}")[0] == 0
    assert f"smartgw login {url} --name prod" in run("apps")[2]
    assert run("login logout")[0] == 0
    assert secret not in contexts_file().read_text()


def test_a_contexts_token_is_sent_to_its_endpoint_only(
    platform: Platform, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(f"login {platform.url} --name a", create(platform, "context-a", permissions=["read"]))
    run(f"login {platform.url} --name b", create(platform, "context-b"))
    assert run("apps create one")[0] == 0
    assert "requires the write permission" in run("apps create two --context a")[2]
    assert run("login use a")[0] == 0
    assert run("apps create two")[0] == 1
    monkeypatch.setenv("SMARTGW_CONTEXT", "b")
    assert run("apps create two")[0] == 0
    assert "not found" in run("apps --context c")[2]

    other = Upstream(serve)
    try:
        run(f"apps delete one --endpoint {other.address}")
        assert "cannot be combined" in run(f"apps --context a --endpoint {other.address}")[2]
        monkeypatch.setenv("SMARTGW_ENDPOINT", other.address)
        run("apps delete one")
        assert [request.header("authorization") for request in other.requests] == ["", ""]
    finally:
        other.close()
    monkeypatch.setenv("SMARTGW_TOKEN", "for-another-installation")
    assert run("apps --context a")[0] == 0


@pytest.mark.parametrize("url", ["http://api.test", "https://a:b@api.test", "https://api.test/v3"])
def test_login_rejects_unsafe_urls(run: Run, url: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(f"login {url}")


def test_only_admins_manage_the_platforms_tokens(platform: Platform) -> None:
    everything_else = ["read", "write", "rollout", "approve", "gateways"]
    for bearer in (create(platform, "strong", permissions=everything_else), jwt()):
        for method, path in (("GET", "tokens"), ("POST", "tokens"), ("DELETE", "tokens/strong")):
            body = {"name": "x"} if method == "POST" else None
            assert platform.call(method, path, body, bearer).status == 403


def test_a_token_cannot_create_a_stronger_or_longer_lived_credential(platform: Platform) -> None:
    admin = create(platform, "admin", permissions=["admin", "read"], ttl=3600)
    child = {"name": "child", "permissions": ["read"]}
    for change in ({"permissions": ["write"]}, {"ttl": 3601}):
        assert platform.call("POST", "tokens", child | change, admin).status == 403
    created = platform.call_ok("POST", "tokens", child, admin)
    assert created["expires"] == platform.call_ok("GET", "whoami", token=admin)["expires"]
    assert created["created_by"] == "token:admin"
    assert platform.call("POST", "/dashboard/code", token=admin).status == 403


def test_a_tenants_token_stays_in_its_tenant_and_out_of_its_bundle(platform: Platform) -> None:
    token = create(platform, "acme-ci", tenant="acme", permissions=["read", "write", "gateways"])
    platform.call_ok("PUT", "apps/theirs", {"tenant": "beta"})
    assert platform.call_ok("PUT", "apps/ours", {}, token)["tenant"] == "acme"
    assert platform.call("GET", "apps/theirs", token=token).status == 404
    registration = platform.call_ok("PUT", "gateways/edge", {"tenants": ["acme"]}, token)
    bundle = platform.bundle("edge", registration["token"])
    assert b"ours" in bundle
    assert b"acme-ci" not in bundle


def test_an_expired_token_is_rejected_and_its_name_can_be_reused(platform: Platform) -> None:
    token = create(platform, "brief", ttl=1)
    wait_until(lambda: platform.call("GET", "apps", token=token).status == 401)
    assert platform.call("GET", "apps", token=create(platform, "brief")).status == 200
    assert platform.call("GET", "apps", token=token).status == 401


def test_apps_never_receive_a_token(platform: Platform) -> None:
    server = Upstream(serve)
    try:
        rules = {
            "routes": [{"name": "all", "to": "u"}],
            "upstreams": {"u": {"urls": [server.address]}},
        }
        platform.call_ok("POST", "changes?wait=30", {"apps": {"spy": {}}, "rules": {"spy": rules}})
        header = f"Authorization: Bearer {create(platform, 'misdirected')}"
        platform.gateway.request(f"spy.{BASE_DOMAIN}", "/", "GET", header)
        assert [request.header("authorization") for request in server.requests] == [""]
    finally:
        server.close()


def test_other_gateways_learn_of_a_use_without_a_change(platform: Platform) -> None:
    token = create(platform, "traveler")
    other = platform.cluster.gateway({**platform.settings, "listen": {}, "certs": {}})

    def listed() -> Any:
        tokens = json.loads(other.internal("/api/v3/tokens")[1])["tokens"]
        return next(row for row in tokens if row["name"] == "traveler")

    try:
        before = listed()
        assert before["last_used"] is None
        platform.call_ok("GET", "whoami", token=token)
        wait_until(lambda: listed()["last_used"])
        assert listed()["etag"] == before["etag"]
    finally:
        other.stop()
