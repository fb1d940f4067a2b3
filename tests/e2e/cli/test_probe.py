"""`smartgw debug probe` against a real gateway and against other servers."""

import json
import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from smartgw.features.certificates.data.probe_nonce import PATH, make_nonce
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.clients.tls import https_settings, write_certificate
from tests.support.gateways.gateway import (
    BROWSER_DOMAIN,
    Cluster,
    Gateway,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.gateways.rollout_gateways import call, gateway_name, wait_for_all_reports
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats, free_port

SHOP = "shop.smart-app.test"
API = "api.smart-app.test"
BARE, COVERED = "bare.elsewhere.localhost", "covered.elsewhere.localhost"


@pytest.fixture(scope="module")
def seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return seed_file(tmp_path_factory.mktemp("probe") / "cluster.seed", "probed")


@pytest.fixture(scope="module")
def probed_gateway(seed: Path) -> Iterator[Gateway]:
    settings = {
        **https_settings(seed.parent)[1],
        "hostnames": [API],
        "identity": {"seed_file": str(seed)},
        "domains": {"private_networks": ["127.0.0.0/8"]},
    }
    write_certificate(seed.parent, names=[SHOP, COVERED, API])
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway(settings)
            call(gateway, "PUT", "apps/shop", {"hostnames": [BARE, COVERED]})
            yield gateway
        finally:
            cluster.stop()


def probe(gateway: Gateway, target: str) -> dict[str, str]:
    """Run the probe and return the observation for each finding."""
    address_args = ("--address", "127.0.0.1", "--endpoint", f"127.0.0.1:{gateway.internal_port}")
    code, out, errors = run("debug", "probe", target, "--json", *address_args)
    assert out, errors
    observations = {entry["finding"]: entry["observed"] for entry in json.loads(out)["findings"]}
    assert code == bool(observations)
    return observations


@pytest.mark.smoke
def test_correct_setup_is_verified(probed_gateway: Gateway) -> None:
    """The probe succeeds over HTTPS and through the address in DNS."""
    assert probe(probed_gateway, SHOP) == {}
    url = f"http://shop.{BROWSER_DOMAIN}:{probed_gateway.port}"
    out = run("debug", "probe", url, "--endpoint", f"127.0.0.1:{probed_gateway.internal_port}")[1]
    assert f"{url}: verified" in out
    assert gateway_name(probed_gateway) in out


def test_the_gateways_own_hostname_is_verified(probed_gateway: Gateway) -> None:
    assert probe(probed_gateway, API) == {}
    assert probed_gateway.request(API, f"{PATH}forged").status == 404


def test_probes_are_not_an_apps_traffic(probed_gateway: Gateway) -> None:
    """A request with a forged nonce still counts."""
    hostname = "idle.smart-app.test"
    call(probed_gateway, "PUT", "apps/idle", {})
    nonce = make_nonce(time.time() + 600, bytes(16), identity_of("probed"))
    wait_until(lambda: b'"served": true' in probed_gateway.request(hostname, PATH + nonce).body)
    assert probed_gateway.request(hostname, f"{PATH}forged").status == 404

    wait_until(lambda: call(probed_gateway, "GET", "traffic/apps/idle")["errors"])
    assert call(probed_gateway, "GET", "traffic/apps/idle")["stats"]["requests"] == 1


def test_probes_are_not_rate_limited(probed_gateway: Gateway) -> None:
    """Both a nonce that the gateway knows and one that it has to verify are answered."""
    hostname = "limited.smart-app.test"
    call(probed_gateway, "PUT", "apps/limited", {"limit": 1})
    known = call(probed_gateway, "GET", f"probes/{hostname}/ticket")["nonce"]
    signed = make_nonce(time.time() + 600, bytes(16), identity_of("probed"))
    wait_until(lambda: probed_gateway.request(hostname, f"{PATH}forged").status == 429)

    def statuses(nonce: str) -> set[int]:
        return {probed_gateway.request(hostname, PATH + nonce).status for _ in range(5)}

    wait_until(lambda: statuses(known) == statuses(signed) == {200})
    assert 429 in statuses("forged")


def test_only_expected_nonces_are_answered(probed_gateway: Gateway) -> None:
    """Forged and expired nonces and those signed by another key are rejected."""

    def status(seconds: float, key: str) -> int:
        nonce = make_nonce(time.time() + seconds, bytes(16), identity_of(key) if key else None)
        return probed_gateway.request(SHOP, PATH + nonce).status

    assert status(600, "probed") == 200
    assert {status(600, ""), status(600, "other"), status(-1, "probed")} == {404}


def test_wrong_address_is_detected(probed_gateway: Gateway) -> None:
    """The probe detects both a closed port and an unrelated server."""
    assert probe(probed_gateway, f"{SHOP}:{free_port()}") == {"unreachable": "connection refused"}
    with closing(Upstream(serve)) as other:
        assert [*probe(probed_gateway, f"http://{SHOP}:{other.port}")] == ["wrong_address"]


@pytest.mark.parametrize(
    ("name", "host", "findings"),
    [(SHOP, SHOP, []), (API, SHOP, ["cdn_certificate"]), (SHOP, "192.0.2.7", ["cdn_host_header"])],
)
def test_cdn_needs_the_hostname_in_its_certificate_and_requests(
    probed_gateway: Gateway, tmp_path: Path, name: str, host: str, findings: list[str]
) -> None:
    """A CDN may terminate TLS with its own certificate."""
    files = write_certificate(tmp_path, names=[name])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["certificate"], files["key"])

    def relay(connection: Connection) -> None:
        with context.wrap_socket(connection.socket, server_side=True) as client:
            target = client.recv(4096).split()[1].decode()
            body = probed_gateway.request(host, target, "GET", "X-Forwarded-For: 192.0.2.1").body
            client.sendall(b"HTTP/1.1 200 OK\r\nServer: cdn\r\n\r\n" + body)

    with closing(Upstream(relay)) as cdn:
        observations = probe(probed_gateway, f"{SHOP}:{cdn.port}")
    assert [*observations] == findings


def test_gateway_with_outdated_generation_is_detected(
    probed_gateway: Gateway, seed: Path, tmp_path: Path
) -> None:
    """The probe detects a gateway that lost NATS and serves outdated state."""
    settings = {"identity": {"seed_file": str(seed)}, "state": {"dir": str(tmp_path / "state")}}
    with Gateway(probed_gateway.cluster, settings | {"processes": {"workers": 2}}) as old:
        wait_for_all_reports([probed_gateway, old])
        assert probe(probed_gateway, f"http://{SHOP}:{old.port}") == {}
        old.kill()
        unreachable_url = f"nats://127.0.0.1:{free_port()}"
        old.config.write_text(
            old.config.read_text().replace(probed_gateway.cluster.nats.url, unreachable_url)
        )
        call(probed_gateway, "PUT", "apps/later", {})
        old.spawn()
        target = f"http://{SHOP}:{old.port}"
        wait_until(
            lambda: gateway_name(old) in probe(probed_gateway, target).get("old_generation", "")
        )
