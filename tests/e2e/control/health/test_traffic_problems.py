"""The problems that a gateway reports about login services and Redis."""

import json
import time
from collections.abc import Iterator
from contextlib import closing

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from smartgw.cli.main import main
from smartgw_certs.local import new_local_ca
from tests.support.apps.upstreams import Upstream, per_request
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.gateway import Cluster, Gateway, Host, seed_file, wait_until
from tests.support.gateways.rollout_gateways import call
from tests.support.processes.servers import Nats, free_port

ISSUER = "https://login.example"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A gateway with two workers that orders certificates, and whose Redis and issuer are down."""
    folder = tmp_path_factory.mktemp("problems")
    issuer = {
        "issuer": ISSUER,
        "audience": "smartgw",
        "roles": ["session"],
        "jwks_url": f"http://127.0.0.1:{free_port()}/keys",
    }
    resolver = Resolver(respond_nxdomain)
    settings = {
        "processes": {"workers": 2},
        "listen": {"https": [f"127.0.0.1:{free_port()}"]},
        "acme": {"directories": ["local"]},
        "encryption": {"key_file": str(seed_file(folder / "vault.seed", "vault"))},
        "domains": {"resolvers": [f"127.0.0.1:{resolver.address[1]}"]},
        "redis": {"servers": [f"valkey://127.0.0.1:{free_port()}"]},
        "auth": {"issuer": [issuer]},
        "rate_limits": {"requests": 1_000_000},
    }
    with closing(resolver), Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster.gateway(settings)
        finally:
            cluster.stop()


def new_app(gateway: Gateway, **fields: object) -> Host:
    app_id = gateway.cluster.new_app()
    write(gateway, f"apps/{app_id}", {"plain_http": True, **fields})
    return gateway.cluster.host(app=app_id)


def write(gateway: Gateway, path: str, body: object) -> int:
    """Write a record, wait until every worker has applied it, and return its generation."""
    answer = call(gateway, "PUT", f"{path}?wait=30", body)
    assert answer.get("acked"), answer
    return int(answer["generation"])


def test_failing_login_service_is_reported(
    gateway: Gateway, capsys: pytest.CaptureFixture[str]
) -> None:
    """A login service's 5xx takes the app down, and the example request has the cause."""
    host = new_app(gateway)
    failing = per_request(lambda connection, _: connection.reply(b"", "500 Internal Server Error"))

    def is_down() -> bool:
        assert gateway.request(host.hostname).status == 500
        return "auth_unavailable" in gateway.problems().get("app_down", {}).get("message", "")

    with closing(Upstream(failing)) as service:
        rules = {"plugins": [{"forward_auth": {"url": f"{service.address}/verify"}}]}
        write(gateway, f"apps/{host.app}/rules", rules)
        wait_until(is_down, timeout=60, description=gateway.problems)
        options = ["--endpoint", f"127.0.0.1:{gateway.internal_port}"]
        assert main(["explain", host.hostname, *options, "--token", gateway.operator_token()]) == 0
        assert capsys.readouterr().out.startswith("critical")
    request_id = call(gateway, "GET", f"apps/{host.app}")["status"]["next_step"].split()[-1]
    found = call(gateway, "GET", f"requests?id={request_id}")
    assert "the login service responded with 500" in json.dumps(found)


def test_a_refusal_by_the_login_service_is_explained(gateway: Gateway) -> None:
    host = new_app(gateway)
    refusing = per_request(lambda connection, _: connection.reply(b"", "403 Forbidden"))
    with closing(Upstream(refusing)) as service:
        rules = {"plugins": [{"forward_auth": {"url": f"{service.address}/verify"}}]}
        write(gateway, f"apps/{host.app}/rules", rules)
        path = f"requests?id={gateway.request(host.hostname).header('x-request-id')}"
    wait_until(lambda: "the login service responded with 403" in str(call(gateway, "GET", path)))


def test_an_issuer_without_any_key_is_critical(gateway: Gateway) -> None:
    wait_until(lambda: "issuer_down" in gateway.problems())
    problem = gateway.problems()["issuer_down"]
    assert problem["severity"] == "critical"
    assert ISSUER in problem["effect"]


def test_redis_is_critical_only_when_clients_get_errors(gateway: Gateway) -> None:
    wait_until(lambda: "redis_down" in gateway.problems())
    assert gateway.problems()["redis_down"]["severity"] == "warning"
    host = new_app(gateway, budget={"app": 100})

    def critical() -> bool:
        answer = gateway.request(host.hostname)
        assert json.loads(answer.body)["error"]["reason"] == "redis_unavailable"
        return bool(gateway.problems()["redis_down"]["severity"] == "critical")

    wait_until(critical)


def test_a_custom_domain_causes_no_noise(gateway: Gateway) -> None:
    """The gateway's prober record is not listed as a user change and causes no traceback."""
    host = new_app(gateway)
    generation = write(gateway, f"apps/{host.app}/domains/shop.example.com", {})
    # The prober record is written before the first result of a check.
    wait_until(lambda: call(gateway, "GET", f"apps/{host.app}/domains/shop.example.com")["checks"])
    changes = call(gateway, "GET", "changes")["changes"]
    assert generation in [change["generation"] for change in changes]
    assert not [change for change in changes if "probers" in change["subject"]]


def test_the_audit_log_identifies_an_uploaded_certificate(gateway: Gateway) -> None:
    name = "upload.example.com"
    fingerprints = []
    for _ in range(2):
        chain, key = new_local_ca("operator", name, time.time()).sign([name], time.time())
        leaf = x509.load_pem_x509_certificate(chain)
        fingerprints.append(leaf.fingerprint(hashes.SHA256()).hex())
        body = {"certificate": chain.decode(), "key": key.decode()}
        assert call(gateway, "PUT", f"certificates/{name}?force=true", body)["source"] == "uploaded"
    request_id = call(gateway, "GET", f"changes?match={name}")["changes"][0]["request_id"]
    (change,) = call(gateway, "GET", f"changes/{request_id}")["changes"]
    assert [change["before"]["sha256"], change["after"]["sha256"]] == fingerprints
    assert "PRIVATE" not in json.dumps(change)
