"""Real gateways apart, and the command for bundles (contract 16.5, 16.8, 16.9)."""

import base64
import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest

from smartgw.cli import main
from tests.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.smartgw.api import issuing
from tests.smartgw.api.services import reason
from tests.tenanted import SIGNER, FileSource, Platform, platform_of

SHOP = f"shop.{BASE_DOMAIN}"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with platform_of() as made:
        apps = {"shop": {"tenant": "acme"}, "hidden": {"tenant": "beta", "callers": ["keys"]}}
        made.done("POST", "changes", {"apps": apps})
        made.cluster.host(app=["shop", "hidden"])
        yield made


@pytest.fixture(scope="module")
def edge(platform: Platform) -> Gateway:
    """Its first source is away."""
    made = platform.apart("edge-1", "acme", "http://127.0.0.1:9", platform.url)
    platform.cluster.start(made)
    wait_until(lambda: made.ask(SHOP).status == 200 and platform.row("edge-1"))
    return made


def smartgw(platform: Platform, *words: object) -> int:
    return main([*map(str, words), "--endpoint", platform.url, "--token", issuing.token()])


def test_it_serves_its_own_tenants_and_acknowledges(platform: Platform, edge: Gateway) -> None:
    """16.9, 16.4: an ACK is true there too, and changes of others keep nobody waiting."""
    assert reason(edge.ask(f"hidden.{BASE_DOMAIN}")) == "unknown_host"
    for state, expected in (("suspended", "app_suspended"), ("active", None)):
        written = platform.done("PUT", "apps/shop?wait=30", {"tenant": "acme", "state": state})
        assert "c1/edge-1" in written["acked"]
        assert reason(edge.ask(SHOP)) == expected
    assert "c1/edge-1" in platform.done("PUT", "apps/hidden2?wait=30", {"tenant": "beta"})["acked"]
    of_beta = platform.done("PUT", "apps/hidden3?wait=30", {}, issuing.token(tenants=["beta"]))
    assert "edge-1" not in str(of_beta)
    kept = b"".join(path.read_bytes() for path in (edge.folder / "state").glob("desired.ch*"))
    assert b"suspended" in kept
    assert b"hidden" not in kept + (edge.folder / "state/desired").read_bytes()


def test_it_has_no_control_api(edge: Gateway) -> None:
    """16.9: its operator can look at it, and nothing more."""
    assert edge.internal("/api/v3/apps/shop", "PUT", {})[0] == 404
    assert edge.internal("/api/v3/bundle")[0] == 404
    paths = json.loads(edge.internal("/api/v3/openapi.json")[1])["paths"]
    assert [path for path, methods in paths.items() if {*methods} != {"get"}] == ["/api/v3/drain"]
    for path in ("/metrics", "/api/v3/status", "/api/v3/problems", f"/api/v3/explain?host={SHOP}"):
        assert edge.internal(path)[0] == 200


def test_a_secret_that_it_cannot_open_is_named(platform: Platform, edge: Gateway) -> None:
    """16.4, 16.17: a gateway without the vault's key gives no ACK."""
    written = platform.done("PUT", "secrets/s?tenant=acme&wait=30", {"value": "v"})
    assert [(one["gateway"], one["reason"]) for one in written["refused"]] == [
        ("c1/edge-1", "locked_secret")
    ]
    assert platform.done("DELETE", "secrets/s?tenant=acme&wait=30")["refused"] == []


def test_a_rotation_needs_no_restart(platform: Platform, edge: Gateway) -> None:
    """16.9: the old token works until the new one was used."""
    old = (edge.folder / "token").read_text().strip()
    lost, new = (platform.done("POST", "gateways/edge-1/rotate")["token"] for _ in range(2))
    assert platform.call("GET", "gateways/edge-1/bundle", token=old).status == 200
    assert platform.call("GET", "gateways/edge-1/bundle", token=lost).status == 401
    (edge.folder / "token").write_text(new)
    platform.done("PUT", "apps/wakes", {})
    wait_until(lambda: platform.call("GET", "gateways/edge-1/bundle", token=old).status == 401)
    assert "c1/edge-1" in platform.done("PUT", "apps/later?wait=30", {})["acked"]
    assert new not in (platform.folder / "audit.jsonl").read_text() + edge.log()


def test_only_its_own_token_and_certificate_count(platform: Platform, edge: Gateway) -> None:
    """16.9: for another gateway's bundle 401, as without a token."""
    wanted = {"tenants": ["beta"], "cert_sha256": sha256(b"der").hexdigest()}
    token = platform.done("PUT", "gateways/pinned", wanted)["token"]
    shown = f":{base64.b64encode(b'der').decode()}:"
    nobody = platform.call("GET", "gateways/pinned/bundle", token="none")
    assert nobody.status == 401
    for name, bearer, certificate in (
        *(("edge-1", token, shown), ("missing", token, shown)),
        *(("pinned", issuing.token(), shown), ("pinned", token, ":AAAA:"), ("pinned", token, "")),
    ):
        fields = {"Client-Cert": certificate}
        assert platform.call("GET", f"gateways/{name}/bundle", None, bearer, fields) == nobody
    path = "/api/v3/gateways/pinned/bundle"
    assert platform.call("GET", path, None, token, {"Client-Cert": shown}).status == 200
    untrusted = (f"Authorization: Bearer {token}", f"Client-Cert: {shown}")
    assert platform.gateway.ask(issuing.API, path, "GET", *untrusted).status == 401
    assert platform.call("GET", "apps", token=token).status == 401


def test_a_poll_waits_for_its_own_records(platform: Platform) -> None:
    """16.9: the answer has the records that differ. A removal ends the wait."""
    token = platform.done("PUT", "gateways/polls", {"tenants": ["beta"]})["token"]
    path = "gateways/polls/bundle?have="

    def after(bundle: bytes) -> str:
        return f"{path}{json.loads(bundle.splitlines()[1])['version']}"

    with ThreadPoolExecutor() as pool:
        whole = platform.done("GET", path + "0" * 24, token=token)
        waiting = pool.submit(platform.call, "GET", after(whole), token=token)
        platform.done("PUT", "apps/not-its-own", {})
        platform.done("PUT", "apps/own", {"tenant": "beta"})
        first, _, record = (difference := waiting.result().body).splitlines()
        assert first.startswith(b"smartgw-difference 1 ")
        assert b'"own"' in record
        waiting = pool.submit(platform.call, "GET", after(difference), token=token)
        platform.done("DELETE", "gateways/polls")
        assert waiting.result().status == 401


def test_a_report_speaks_for_its_own_gateway_only(platform: Platform) -> None:
    """16.9: a gateway apart cannot change the state, or hold up other tenants."""
    own = f"gateway-{platform.gateway.port}"
    assert platform.call("PUT", f"gateways/{own}", {"tenants": ["evil"]}).status == 409
    token = platform.done("PUT", "gateways/liar", {"tenants": ["evil"]})["token"]
    report = {"gateway": own, "cluster": "c2", "version": "0", "revision": 1, "mode": "live"}
    report |= {"leaving": False, "problems": [], "reads": {}}
    platform.done("POST", "gateways/liar/report", report, token)
    assert (platform.row("liar")["cluster"], platform.row("liar")["tenants"]) == ("c1", ["evil"])
    platform.done("POST", "keys", {"apps": ["*"], "tenant": "beta"})
    held = platform.call("POST", "keys", {"apps": ["*"], "tenant": "evil"})
    assert held.outcome == (409, "older_gateway")
    platform.done("DELETE", "gateways/liar")
    wait_until(lambda: not platform.row("liar"))


def test_commands(platform: Platform, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """16.5, 16.9: a bundle is made, checked and compared; the docs' program finds its version."""
    assert smartgw(platform, "gateways", "add", "edge-9", "--tenant", "acme") == 0
    settings = tomllib.loads(capsys.readouterr().out.partition("settings:")[2])
    assert settings["state"]["keys"] == [SIGNER.public_key.text]
    assert smartgw(platform, "gateways", "add", "edge-9", "--tenant", "acme") == 1
    whole, part = tmp_path / "whole", tmp_path / "part"
    for line, shown in (
        ("gateways set edge-9 --tenant acme --tenant gamma", "acme, gamma"),
        ("gateways rotate edge-9", "sgwa_"),
        ("gateways apart", "edge-9"),
        (f"bundle make {whole}", "tenants     all"),
        (f"bundle make {part} --gateway edge-9", "apps 1"),
        (f"bundle check {whole} --key {SIGNER.public_key.text}", "signed by this key"),
        (f"bundle check {whole}", "NOT checked"),
        (f"bundle diff {whole} --exit-code", "0 differences"),
        (f"bundle diff {whole} {part}", "- app hidden"),
        ("apps set shop --limit 99999", "shop"),
        (f"bundle diff {part}", "~ app shop limit: 99999"),
        ("gateways remove edge-9", "removed"),
    ):
        assert smartgw(platform, *line.split()) == 0
        assert " ".join(shown.split()) in " ".join(capsys.readouterr().out.split())
    page = (Path(__file__).parents[3] / "docs/bundles.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    version = subprocess.check_output([sys.executable, "-I", "-c", program, whole], text=True)
    assert version.strip() == json.loads(whole.read_bytes().splitlines()[1])["version"]


def test_without_sources_and_with_bad_ones(
    platform: Platform, edge: Gateway, capsys: pytest.CaptureFixture[str]
) -> None:
    """16.8: it serves its last good bundle. Old, foreign and forged ones are named."""
    old = platform.done("GET", "bundle?gateway=edge-1")
    platform.done("PUT", "apps/shop?wait=30", {"tenant": "acme", "hostnames": ["new.example"]})
    edge.kill()
    good = platform.done("GET", "bundle?gateway=edge-1")
    with FileSource(platform) as source:
        edge.config.write_text(
            re.sub("from = .*", f'from = ["{source.url}"]', edge.config.read_text())
        )
        edge.start()
        wait_until(lambda: edge.ask("new.example").status == 200)
        wait_until(lambda: source.report.get("mode") == "last_good")
        for data, why in (
            (old, "rolled_back"),
            (platform.done("GET", "bundle"), "foreign_scope"),
            (good.replace(b"new.example", b"bad.example"), "bad_signature"),
        ):
            assert source.verdict(data) == why
            assert smartgw(platform, "gateways") == 1
            assert re.search(f"edge-1 refuses .*{why}", capsys.readouterr().out)
            assert edge.ask("new.example").status == 200
        assert source.verdict(good) is None
        edge.terminate()
        assert not platform.row("edge-1")
        shutil.rmtree(edge.folder / "state")
        edge.spawn()
        wait_until(lambda: platform.row("edge-1"))
        assert reason(edge.ask(SHOP)) == "not_ready"
        assert not edge.ready()
        edge.terminate()
