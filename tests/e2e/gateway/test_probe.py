"""`smartgw probe` against a real gateway and against other servers (contract 16.18)."""

import json
import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from smartgw.features.probes.data.nonce import PATH, make_nonce
from tests.support.gateway import (
    BROWSER_DOMAIN,
    Cluster,
    Gateway,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.programs import run
from tests.support.rollout_gateways import acquainted, call, name_of
from tests.support.servers import Nats, free_port
from tests.support.tls import serving_https, write_certificate
from tests.support.upstreams import Connection, Upstream, serve

SHOP = "shop.smart-app.test"
BARE, COVERED = "bare.elsewhere.localhost", "covered.elsewhere.localhost"


@pytest.fixture(scope="module")
def seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return seed_file(tmp_path_factory.mktemp("probe") / "cluster.seed", "probed")


@pytest.fixture(scope="module")
def ours(seed: Path) -> Iterator[Gateway]:
    settings = {
        **serving_https(seed.parent)[1],
        "identity": {"seed_file": str(seed)},
        "domains": {"private_networks": ["127.0.0.0/8"]},
    }
    write_certificate(seed.parent, names=[SHOP, COVERED])
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway(settings)
            call(gateway, "PUT", "apps/shop", {"hostnames": [BARE, COVERED]})
            yield gateway
        finally:
            cluster.stop()


def probe(gateway: Gateway, place: str) -> dict[str, str]:
    """Run the probe and return the observation for each finding."""
    where = ("--address", "127.0.0.1", "--endpoint", f"127.0.0.1:{gateway.internal_port}")
    code, out, errors = run("probe", place, "--json", *where)
    assert out, errors
    found = {one["finding"]: one["observed"] for one in json.loads(out)["findings"]}
    assert code == bool(found)
    return found


def test_what_fits_is_verified(ours: Gateway) -> None:
    """16.18: the probe succeeds over HTTPS and through the address in DNS."""
    assert probe(ours, SHOP) == {}
    url = f"http://shop.{BROWSER_DOMAIN}:{ours.port}"
    out = run("probe", url, "--endpoint", f"127.0.0.1:{ours.internal_port}")[1]
    assert f"{url}: verified" in out
    assert name_of(ours) in out


def test_only_a_nonce_that_we_wait_for_is_answered(ours: Gateway) -> None:
    """16.18, 3.1: forged and expired nonces and those signed by another key are rejected."""

    def status(seconds: float, key: str) -> int:
        nonce = make_nonce(time.time() + seconds, bytes(16), identity_of(key) if key else None)
        return ours.request(SHOP, PATH + nonce).status

    assert status(600, "probed") == 200
    assert {status(600, ""), status(600, "other"), status(-1, "probed")} == {404}


def test_a_wrong_address(ours: Gateway) -> None:
    """16.18: the probe detects both a closed port and an unrelated server."""
    assert probe(ours, f"{SHOP}:{free_port()}") == {"unreachable": "connection refused"}
    with closing(Upstream(serve)) as other:
        assert [*probe(ours, f"http://{SHOP}:{other.port}")] == ["wrong_address"]


def test_a_cdn_with_another_certificate(ours: Gateway, tmp_path: Path) -> None:
    """16.18: the CDN terminates TLS itself and forwards the client address."""
    files, context = write_certificate(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["certificate"], files["key"])

    def relay(connection: Connection) -> None:
        with context.wrap_socket(connection.socket, server_side=True) as client:
            target = client.recv(4096).split()[1].decode()
            body = ours.request(SHOP, target, "GET", "X-Forwarded-For: 192.0.2.1").body
            client.sendall(b"HTTP/1.1 200 OK\r\nServer: cdn\r\n\r\n" + body)

    with closing(Upstream(relay)) as cdn:
        found = probe(ours, f"{SHOP}:{cdn.port}")
    assert [*found] == ["proxy_between", "other_certificate"]
    assert found["proxy_between"] == "Server: cdn, added request headers: x-forwarded-for"


def test_a_gateway_of_an_old_generation(ours: Gateway, seed: Path, tmp_path: Path) -> None:
    """16.18: the gateway has lost NATS and is serving the state saved on disk."""
    settings = {"identity": {"seed_file": str(seed)}, "state": {"dir": str(tmp_path / "state")}}
    with Gateway(ours.cluster, settings | {"processes": {"workers": 2}}) as old:
        acquainted([ours, old])
        assert probe(ours, f"http://{SHOP}:{old.port}") == {}
        old.kill()
        away = f"nats://127.0.0.1:{free_port()}"
        old.config.write_text(old.config.read_text().replace(ours.cluster.nats.url, away))
        call(ours, "PUT", "apps/later", {})
        old.spawn()
        place = f"http://{SHOP}:{old.port}"
        wait_until(lambda: name_of(old) in probe(ours, place).get("old_generation", ""))


def test_new_hostnames_are_probed_by_themselves(ours: Gateway) -> None:
    """16.18: registering a hostname is not enough to mark it as verified."""

    def states() -> dict[str, str]:
        found = call(ours, "GET", "probes")["probes"]
        return {one["hostname"]: one["state"] for one in found if one["observed"]}

    wait_until(lambda: states() == {BARE: "unverified", COVERED: "verified"}, description=states)
    assert "no_certificate" in run("probe", "--endpoint", f"127.0.0.1:{ours.internal_port}")[1]
