"""End-to-end tests of remote gateways."""

import base64
import json
import re
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from infra.generate.api import openapi
from smartgw.cli.main import main
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.credentials.remote.certificate_proof import PROOF_HEADER, CertificateProver
from smartgw.features.credentials.tokens.records import digest_of
from smartgw.state.disk.bundle import BundleScope
from smartgw_certs.local import new_local_ca
from tests.support.api import issuer as issuing
from tests.support.api.services import reason
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, Sidecar, identity_of, wait_until
from tests.support.gateways.tenant_gateways import (
    SIGNER,
    FileSource,
    Platform,
    make_remote_gateway,
    run_platform,
)
from tests.support.paths import REPO
from tests.support.processes.servers import Server, find_binary

REMOTE_GATEWAYS_DOC = REPO / "docs/regions/remote-gateways.md"
BUNDLES_DOC = REPO / "docs/internals/bundles.md"
SHOP = f"shop.{BASE_DOMAIN}"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        apps = {"shop": {"tenant": "acme"}, "hidden": {"tenant": "beta", "callers": ["keys"]}}
        instance.call_ok("POST", "changes", {"apps": apps})
        instance.cluster.host(app=["shop", "hidden"])
        yield instance


@pytest.fixture(scope="module")
def edge(platform: Platform) -> Gateway:
    """A remote gateway whose first source is unreachable."""
    instance = platform.remote_gateway("edge-1", "acme", "http://127.0.0.1:9", platform.url)
    platform.cluster.start(instance)
    wait_until(lambda: instance.request(SHOP).status == 200 and platform.row("edge-1"))
    # The source shows the gateway's last report, which may date from before it was ready.
    wait_until(lambda: platform.row("edge-1")["state"] == "ready")
    return instance


def smartgw(platform: Platform, *words: object) -> int:
    return main([*map(str, words), "--endpoint", platform.url, "--token", issuing.token()])


@pytest.mark.smoke
def test_remote_gateway_serves_its_tenants_and_acknowledges_changes(
    platform: Platform, edge: Gateway
) -> None:
    """An ACK means the change is applied; other tenants' changes don't wait."""
    assert reason(edge.request(f"hidden.{BASE_DOMAIN}")) == "unknown_host"
    for state, expected in (("suspended", "app_suspended"), ("active", None)):
        written = platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "acme", "state": state})
        assert "c1/edge-1" in written["acked"]
        assert reason(edge.request(SHOP)) == expected
    assert "edge-1" not in str(platform.call_ok("PUT", "apps/hidden2?wait=30", {"tenant": "beta"}))
    wait_until(lambda: platform.row("edge-1")["status"] == "acked")
    assert "c1/edge-1" in platform.call_ok("PUT", "plugins?wait=30", {})["acked"]
    beta_change = platform.call_ok(
        "PUT", "apps/hidden3?wait=30", {}, issuing.token(tenants=["beta"])
    )
    assert "edge-1" not in str(beta_change)
    persisted = b"".join(path.read_bytes() for path in (edge.folder / "state").glob("desired.ch*"))
    assert b"suspended" in persisted
    assert b"hidden" not in persisted + (edge.folder / "state/desired").read_bytes()


def test_remote_gateway_has_no_control_api(edge: Gateway) -> None:
    """The API of a remote gateway is read-only, except for draining."""
    assert edge.internal("/api/v3/apps/shop", "PUT", {})[0] == 404
    for path in openapi(undocumented=True)["paths"].keys() - openapi()["paths"].keys():
        assert edge.internal(re.sub(r"{\w+}", "x", path), "POST", {})[0] == 404, path
    paths = json.loads(edge.internal("/api/v3/openapi.json")[1])["paths"]
    assert [path for path, methods in paths.items() if {*methods} != {"get"}] == ["/api/v3/drain"]
    for path in ("/metrics", "/api/v3/status", "/api/v3/problems", f"/api/v3/explain?host={SHOP}"):
        assert edge.internal(path)[0] == 200


def test_one_list_has_regular_and_remote_gateways(platform: Platform, edge: Gateway) -> None:
    own = f"gateway-{platform.gateway.port}"
    platform.call_ok("PUT", "gateways/idle", {"tenants": ["beta"]})
    rows = {row["gateway"]: row for row in platform.call_ok("GET", "gateways")["gateways"]}
    assert rows[own]["stats"]["hosts"] > 0
    assert (rows["edge-1"]["cluster"], rows["edge-1"]["config"]["mode"]) == ("c1", "live")
    assert (rows["idle"]["state"], rows["idle"]["config"]) == ("silent", None)
    assert platform.call_ok("GET", "gateways/idle") == rows["idle"]
    assert platform.call_ok("GET", f"gateways/{own}?cluster=c1")["state"] == "ready"
    assert platform.call("GET", f"gateways/{own}?cluster=c2").status == 404
    cursor = platform.call_ok("GET", "gateways?limit=1")["next_cursor"]
    assert platform.call_ok("GET", f"gateways?cursor={cursor}")["gateways"] == [rows["idle"]]

    tenant = issuing.token(tenants=["beta"])
    listed = platform.call_ok("GET", "gateways", token=tenant)
    assert listed["gateways"] == [rows["idle"]]
    assert (listed["answered_by"], listed["clusters"]) == (None, [])
    for name in (own, "edge-1"):
        assert platform.call("GET", f"gateways/{name}", token=tenant).status == 404
    platform.call_ok("DELETE", "gateways/idle")
    assert [
        row["gateway"] for row in json.loads(edge.internal("/api/v3/gateways")[1])["gateways"]
    ] == ["edge-1"]


def rules_with(secret: str) -> dict[str, object]:
    return {"plugins": [{"headers": {"request": {"set": {"X-Key": f"secret:{secret}"}}}}]}


def test_secrets_work_without_the_encryption_key(platform: Platform, edge: Gateway) -> None:
    def received_key() -> str:
        assert edge.request(SHOP).status == 200
        return platform.cluster.hosts[0].upstream.requests[-1].header("x-key")

    platform.call_ok("PUT", "secrets/s?tenant=acme", {"value": "first"})
    assert platform.call_ok("PUT", "apps/shop/rules?wait=30", rules_with("s"))["refused"] == []
    assert received_key() == "first"
    platform.call_ok("PUT", "secrets/s?tenant=acme&wait=30", {"value": "second"})
    assert received_key() == "second"
    platform.call_ok("DELETE", "apps/shop/rules?wait=30")


def test_a_platform_secret_is_withheld_and_reported(platform: Platform, edge: Gateway) -> None:
    platform.call_ok("PUT", "secrets/all?platform=true", {"value": "v"})
    written = platform.call_ok("PUT", "plugins?wait=30", rules_with("all"))
    assert [(one["gateway"], one["reason"]) for one in written["refused"]] == [
        ("c1/edge-1", "locked_secret")
    ]
    assert edge.request(SHOP).status == 503
    assert platform.call_ok("PUT", "plugins?wait=30", {})["refused"] == []


def test_only_a_new_token_can_replace_the_pinned_key(platform: Platform) -> None:
    own, other = (identity_of(name).public_key.text for name in ("own", "other"))

    def pinned_after(token: str, key: str) -> object:
        platform.call_ok("GET", f"gateways/robbed/bundle?public_key={key}", token=token)
        return platform.call_ok("PUT", "gateways/robbed", {"tenants": ["beta"]})["public_key"]

    old = platform.call_ok("PUT", "gateways/robbed", {"tenants": ["beta"]})["token"]
    weak = f"gateways/robbed/bundle?public_key={'00' * 32}"
    assert platform.call("GET", weak, token=old).status == 400
    assert [pinned_after(old, key) for key in (own, other, "")] == [own] * 3
    new = platform.call_ok("POST", "gateways/robbed/rotate")["token"]
    assert pinned_after(old, other) == own
    assert [pinned_after(new, key) for key in (other, own)] == [other] * 2
    platform.call_ok("DELETE", "gateways/robbed")


def test_a_pinned_host_serves_both_kinds_of_gateway(platform: Platform, edge: Gateway) -> None:
    cluster = platform.cluster
    platform.call_ok("PUT", "apps/pinned?wait=30", {"tenant": "acme"})
    remote_key = platform.call_ok("GET", "gateways/edge-1")["public_key"]
    options = ("--pin", SIGNER.public_key.text, "--remote-pin", remote_key)
    with (
        closing(Upstream(serve)) as app,
        Sidecar(
            cluster, cluster.new_host_id(), ["pinned"], app.port, raw=False, options=options
        ) as sidecar,
    ):
        for gateway in (platform.gateway, edge):
            assert gateway.request(f"pinned.{BASE_DOMAIN}").status == 200
        with Downstream(("127.0.0.1", sidecar.port)) as stranger:
            stranger.send(b"GET / HTTP/1.1\r\nHost: pinned\r\n\r\n")
            assert stranger.read_response().status == 403


def test_token_rotation_needs_no_restart(platform: Platform, edge: Gateway) -> None:
    """The old token stays valid until the new token is first used."""
    old = (edge.folder / "token").read_text().strip()
    lost, new = (platform.call_ok("POST", "gateways/edge-1/rotate")["token"] for _ in range(2))
    assert platform.call("GET", "gateways/edge-1/bundle", token=old).status == 200
    assert platform.call("GET", "gateways/edge-1/bundle", token=lost).status == 401
    (edge.folder / "token").write_text(new)
    platform.call_ok("PUT", "apps/wakes", {})
    wait_until(lambda: platform.call("GET", "gateways/edge-1/bundle", token=old).status == 401)
    assert "c1/edge-1" in platform.call_ok("PUT", "tenants/acme?wait=30", {})["acked"]
    assert new not in (platform.folder / "audit.jsonl").read_text() + edge.log()


def test_bundle_requires_matching_token_and_certificate(platform: Platform, edge: Gateway) -> None:
    """Requesting another gateway's bundle returns the same 401 as having no token."""
    registration = {"tenants": ["beta"], "cert_sha256": sha256(b"der").hexdigest()}
    token = platform.call_ok("PUT", "gateways/pinned", registration)["token"]
    cert_header = f":{base64.b64encode(b'der').decode()}:"
    unauthenticated = platform.call("GET", "gateways/pinned/bundle", token="none")
    assert unauthenticated.status == 401
    for name, bearer, certificate in (
        *(("edge-1", token, cert_header), ("missing", token, cert_header)),
        *(
            ("pinned", issuing.token(), cert_header),
            ("pinned", token, ":AAAA:"),
            ("pinned", token, ""),
        ),
    ):
        headers = {"Client-Cert": certificate}
        assert (
            platform.call("GET", f"gateways/{name}/bundle", None, bearer, headers)
            == unauthenticated
        )
    path = "/api/v3/gateways/pinned/bundle"
    assert platform.call("GET", path, None, token, {"Client-Cert": cert_header}).status == 200
    untrusted = (f"Authorization: Bearer {token}", f"Client-Cert: {cert_header}")
    assert platform.gateway.request(issuing.API, path, "GET", *untrusted).status == 401
    assert platform.call("GET", "apps", token=token).status == 401


def client_certificate(pem: Path, kind: str = "ed25519") -> str:
    """Write a certificate and its key to `pem`, and return the certificate's digest."""
    openssl = find_binary("openssl")
    pem.touch(0o600)
    request = f"req -x509 -subj /CN=edge -newkey {kind} -nodes -keyout -"
    pem.write_bytes(subprocess.check_output([openssl, *request.split()]))
    der = subprocess.check_output([openssl, "x509", "-in", pem, "-outform", "DER"])
    return sha256(der).hexdigest()


@pytest.mark.parametrize("kind", ["ed25519", "rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"])
def test_certificate_is_accepted_with_proof_of_key_possession(
    platform: Platform, tmp_path: Path, kind: str
) -> None:
    """No TLS terminator is needed. A proof is bound to one token and expires quickly."""
    own, other = tmp_path / "own.pem", tmp_path / "other.pem"
    client_certificate(other, kind)
    registration = {"tenants": ["beta"], "cert_sha256": client_certificate(own, kind)}
    path, now = f"/api/v3/gateways/signs-{kind[:2]}", time.time()
    token = platform.call_ok("PUT", f"gateways/signs-{kind[:2]}", registration)["token"]
    prover, other_prover = (CertificateProver(pem.read_bytes()) for pem in (own, other))
    good, foreign = (one.proof(digest_of(token), now) for one in (prover, other_prover))
    forged = f"{good.rpartition('.')[0]}.{foreign.rpartition('.')[2]}"
    mistimed_proofs = (prover.proof(digest_of(token), now + off) for off in (-3600, 3600))
    for proof in (good, foreign, forged, *mistimed_proofs, prover.proof("0", now), "e30.e30.", "x"):
        headers = f"Authorization: Bearer {token}", f"{PROOF_HEADER}: {proof}"
        answer = platform.gateway.request(issuing.API, f"{path}/bundle", "GET", *headers)
        assert answer.status == (200 if proof == good else 401)


class Terminator(Server):
    """The documented nginx setup in front of an internal listener, forwarding one header."""

    def __init__(self, url: str, forwarded_header: str) -> None:
        super().__init__()
        ca = new_local_ca("sources", "localhost", time.time())
        chain, key = ca.sign(["localhost"], time.time())
        (self.folder / "ca.pem").write_bytes(ca.root)
        (self.folder / "server.pem").write_bytes(chain + key)
        (expected_text,) = re.findall(
            r"```nginx\n(.*?)```", REMOTE_GATEWAYS_DOC.read_text(), re.DOTALL
        )
        if forwarded_header == PROOF_HEADER:
            expected_text = expected_text.replace("Client-Cert", "Unused")
        else:
            expected_text = expected_text.replace(
                "proxy_pass", f'proxy_set_header {PROOF_HEADER} ""; proxy_pass'
            )
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        (self.folder / "nginx.conf").write_text(
            "daemon off; master_process off; pid pid; events {} http { access_log off;"
            + "".join(f"{kind}_temp_path {kind};" for kind in kinds)
            + f"server {{ listen 127.0.0.1:{self.port} ssl;"
            + "ssl_certificate server.pem; ssl_certificate_key server.pem;"
            + f"{expected_text.replace('http://127.0.0.1:9080', url)} }} }}"
        )

    def command(self) -> list[str]:
        return ["nginx", "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr"]

    def ready(self) -> bool:
        return (self.folder / "pid").exists()


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("forwarded_header", ["Client-Cert", PROOF_HEADER])
def test_a_client_certificate_through_nginx(
    platform: Platform, tmp_path: Path, forwarded_header: str
) -> None:
    """Either the TLS terminator or the gateway presents the certificate.

    The remote gateway runs with workers and keeps working after a reload.
    """
    registration = {
        "tenants": ["acme"],
        "cert_sha256": client_certificate(pem := tmp_path / "edge.pem"),
    }
    instance = platform.call_ok("PUT", "gateways/edge-2", registration)
    with Terminator(platform.url, forwarded_header) as nginx:
        url = f"https://localhost:{nginx.port}"
        edge = make_remote_gateway(platform.cluster, instance, [url], processes={"workers": 2})
        files = f'[state]\ncert_file = "{pem}"\ntls_ca = "{nginx.folder}/ca.pem"'
        edge.config.write_text(edge.config.read_text().replace("[state]", files))
        with edge:
            edge.signal(signal.SIGHUP)
            wait_until(
                lambda: "configuration reloaded" in edge.log() and edge.request(SHOP).status == 200
            )
            assert reason(edge.request(f"hidden.{BASE_DOMAIN}")) == "unknown_host"
    platform.call_ok("DELETE", "gateways/edge-2")
    wait_until(lambda: not platform.row("edge-2"))


def test_long_poll_waits_for_relevant_records(platform: Platform) -> None:
    """The response contains only changed records. Removing the gateway ends the poll."""
    token = platform.call_ok("PUT", "gateways/polls", {"tenants": ["beta"]})["token"]
    path = "gateways/polls/bundle?have="

    def poll_path(bundle: bytes) -> str:
        return f"{path}{json.loads(bundle.splitlines()[1])['version']}"

    with ThreadPoolExecutor() as pool:
        full_bundle = platform.call_ok("GET", path + "0" * 24, token=token)
        waiting = pool.submit(platform.call, "GET", poll_path(full_bundle), token=token)
        platform.call_ok("PUT", "apps/not-its-own", {})
        platform.call_ok("PUT", "apps/own", {"tenant": "beta"})
        first, _, record = (difference := waiting.result().body).splitlines()
        assert first.startswith(b"smartgw-delta 1 ")
        assert b'"own"' in record
        waiting = pool.submit(platform.call, "GET", poll_path(difference), token=token)
        platform.call_ok("DELETE", "gateways/polls")
        assert waiting.result().status == 401


def test_report_affects_only_the_reporting_gateway(platform: Platform) -> None:
    """A remote gateway cannot change the shared state or block other tenants."""
    own = f"gateway-{platform.gateway.port}"
    assert platform.call("PUT", f"gateways/{own}", {"tenants": ["evil"]}).status == 409
    token = platform.call_ok("PUT", "gateways/liar", {"tenants": ["evil"]})["token"]
    report = {"gateway": own, "cluster": "c2", "version": "0", "revision": 1, "mode": "live"}
    report |= {"leaving": False, "problems": [], "reads": {}}
    report["dns"] = {"addresses": ["192.0.2.1"], "status": "ready"}
    sanitized_report = GatewayReport.model_validate(report).as_remote(
        BundleScope("c1", "liar", ("evil",)), ""
    )
    assert sanitized_report.dns is None
    platform.call_ok("POST", "gateways/liar/report", report, token)
    assert (platform.row("liar")["cluster"], platform.row("liar")["tenants"]) == ("c1", ["evil"])
    platform.call_ok("POST", "keys", {"apps": ["*"], "tenant": "beta"})
    held = platform.call("POST", "keys", {"apps": ["*"]}, issuing.token(tenants=["evil"]))
    assert held.outcome == (409, "gateway_too_old")
    platform.call_ok("POST", "keys", {"apps": ["*"], "tenant": "evil"})
    platform.call_ok("PUT", "tenants/evil", {"apps": 1})
    platform.call_ok("PUT", "apps/evil", {"tenant": "evil", "exposure": "internal"})
    change = {"rules": {"evil": {"literal_paths": True}}, "rollout": "immediate"}
    rollout = f"rollouts/{platform.call_ok('POST', 'changes', change)['rollout']['id']}"
    platform.call_ok("POST", f"{rollout}/start")
    wait_until(lambda: platform.call_ok("GET", rollout)["state"] == "complete")
    # The last report fits the request size limit only until its defaults are filled in.
    answers = [{"id": "", "step": 0}] * 2_000
    for invalid in ({"revision": 10**400}, {"revision": -1}, {"rollouts": answers}):
        assert platform.call("POST", "gateways/liar/report", report | invalid, token).status in (
            400,
            422,
        )
    assert b'smartgw_gateway_generation{reporter="c1/liar"} 0' in platform.call_ok(
        "GET", "/metrics"
    )
    platform.call_ok("DELETE", "gateways/liar")
    wait_until(lambda: not platform.row("liar"))


def test_registration_commands(platform: Platform, capsys: pytest.CaptureFixture[str]) -> None:
    assert smartgw(platform, "gateways", "create", "edge-9", "--tenant", "acme") == 0
    token, notes = capsys.readouterr()
    assert re.fullmatch(r"sgw_servicetoken_\S+\n", token)
    settings = tomllib.loads(notes.partition("settings:")[2])
    assert settings["state"]["public_keys"] == [SIGNER.public_key.text]
    assert smartgw(platform, "gateways", "create", "edge-9", "--tenant", "acme") == 1
    for line, expected_text in (
        ("gateways set edge-9 --tenant acme --tenant gamma", "acme, gamma"),
        ("gateways rotate-token edge-9", "sgw_servicetoken_"),
        ("gateways", "edge-9 is registered as a remote gateway but is not reporting"),
        ("gateways list", "edge-9"),
        ("gateways show edge-9", "acme, gamma"),
        ("gateways delete edge-9", "removed"),
    ):
        assert smartgw(platform, *line.split()) == 0
        assert " ".join(expected_text.split()) in " ".join(capsys.readouterr().out.split())


def test_documented_program_computes_the_version(
    platform: Platform, edge: Gateway, tmp_path: Path
) -> None:
    bundle = tmp_path / "bundle"
    bundle.write_bytes(platform.bundle_of(edge))
    (program,) = re.findall(r"```python\n(.*?)```", BUNDLES_DOC.read_text(), re.DOTALL)
    version = subprocess.check_output([sys.executable, "-I", "-c", program, bundle], text=True)
    assert version.strip() == json.loads(bundle.read_bytes().splitlines()[1])["version"]


def test_last_good_bundle_is_served_when_sources_are_missing_or_invalid(
    platform: Platform, edge: Gateway, capsys: pytest.CaptureFixture[str]
) -> None:
    """The last good bundle stays active; stale, foreign and forged ones are reported."""
    registration = platform.call_ok("PUT", "gateways/other", {"tenants": ["acme"]})
    foreign = platform.bundle("other", registration["token"])
    platform.call_ok("DELETE", "gateways/other")
    old = platform.bundle_of(edge)
    platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "acme", "hostnames": ["new.example"]})
    edge.kill()
    good = platform.bundle_of(edge)
    with FileSource(platform) as source:
        edge.config.write_text(
            re.sub("sources = .*", f'sources = ["{source.url}"]', edge.config.read_text())
        )
        edge.start()
        wait_until(lambda: edge.request("new.example").status == 200)
        wait_until(lambda: source.report.get("mode") == "last_good")
        for data, why in (
            (old, "rolled_back"),
            (foreign, "foreign_scope"),
            (good.replace(b"new.example", b"bad.example"), "bad_signature"),
        ):
            assert source.verdict(data) == why
            assert smartgw(platform, "gateways") == 1
            assert re.search(f"edge-1 rejected .*{why}", capsys.readouterr().out)
            assert edge.request("new.example").status == 200
        assert source.verdict(good) is None
        edge.terminate()
        assert not platform.row("edge-1")
        shutil.rmtree(edge.folder / "state")
        edge.spawn()
        wait_until(lambda: platform.row("edge-1"))
        assert reason(edge.request(SHOP)) == "not_ready"
        assert not edge.ready()
        edge.terminate()
