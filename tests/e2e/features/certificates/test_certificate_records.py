"""Certificate records that were not written by a gateway."""

import json
import re
import ssl
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from smartgw.features.certificates.data.records import CertificateRecord, certificate_key, root_key
from smartgw_certs.local import new_local_ca
from tests.support.clients.tls import TlsDownstream
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    BROWSER_DOMAIN,
    Cluster,
    Gateway,
    seed_file,
    wait_until,
)
from tests.support.processes.servers import Nats, free_port

KEY = certificate_key(BASE_DOMAIN)


@pytest.fixture(scope="module")
def gateways(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[int, Gateway]]:
    """Two gateways that self-sign their certificates, keyed by HTTPS port."""
    folder = tmp_path_factory.mktemp("records")
    encryption = {"key_file": str(seed_file(folder / "vault.seed", "vault"))}
    with Nats(jetstream=True) as nats:
        cluster = Cluster("one", nats)

        def start_gateway(port: int) -> Gateway:
            changes = {
                "listen": {"https": [f"127.0.0.1:{port}"]},
                "acme": {"directories": ["local"]},
                "encryption": encryption,
                "state": {"dir": str(folder / str(port))},
            }
            return Gateway(cluster, changes)

        by_port = {port: start_gateway(port) for port in (free_port(), free_port())}
        cluster.start(*by_port.values())
        yield by_port
        cluster.stop()


def list_certificates(gateway: Gateway) -> dict[str, Any]:
    """Return the gateway's certificate list."""
    status, body = gateway.internal("/api/v3/certificates")
    assert status == 200, body
    listing: dict[str, Any] = json.loads(body)
    return listing


def has_all_certificates(gateway: Gateway) -> bool:
    """Return whether every base domain has a certificate."""
    states = {entry["name"]: entry["state"] for entry in list_certificates(gateway)["certificates"]}
    return states == {BASE_DOMAIN: "valid", BROWSER_DOMAIN: "valid"}


def order_counts(gateways: Mapping[int, Gateway]) -> Counter[str]:
    """Count the orders for each name across all gateways."""
    logs = "".join(gateway.log() for gateway in gateways.values())
    return Counter(re.findall(r"ordering a certificate for (\S+)", logs))


def test_a_wildcard_has_the_root_of_its_domain(gateways: dict[int, Gateway]) -> None:
    gateway = next(iter(gateways.values()))
    wait_until(lambda: has_all_certificates(gateway))
    status, body = gateway.internal(f"/api/v3/certificates?root_of=*.{BROWSER_DOMAIN}")
    assert status == 200, body
    assert json.loads(body)["roots"].keys() == {BROWSER_DOMAIN}


@pytest.mark.smoke
def test_gateways_share_one_order_and_ignore_unknown_names(gateways: dict[int, Gateway]) -> None:
    """Gateways order a shared certificate only once (traefik/traefik 2025, 8815).

    Probing ever longer names does not trigger any orders (caddyserver/caddy 6188).
    """
    wait_until(lambda: all(map(has_all_certificates, gateways.values())))
    before, probed_name = order_counts(gateways), BASE_DOMAIN
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    def presented_certificates() -> set[bytes | None]:
        listing = set()
        for port in gateways:
            with TlsDownstream(("127.0.0.1", port), BROWSER_DOMAIN, context=context) as client:
                listing.add(client.socket.getpeercert(binary_form=True))
        return listing

    (old,) = presented_certificates()
    for _ in range(3):
        probed_name = f"www.www.{probed_name}"
        for port in gateways:
            with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
                TlsDownstream(("127.0.0.1", port), probed_name, context=context)
    gateway = next(iter(gateways.values()))
    assert gateway.internal(f"/api/v3/certificates/{BROWSER_DOMAIN}/renew", "POST")[0] < 300
    wait_until(
        lambda: (
            old not in presented_certificates()
            and all(map(has_all_certificates, gateways.values()))
        )
    )
    assert len(presented_certificates()) == 1
    assert order_counts(gateways) - before == {BROWSER_DOMAIN: 1}


def test_forged_bucket_records_do_not_break_gateways(gateways: dict[int, Gateway]) -> None:
    """Foreign records are ignored, even after a restart.

    The overwritten certificate is ordered again, and clients only ever receive the gateways' own
    root.
    """
    gateway = next(iter(gateways.values()))
    wait_until(lambda: has_all_certificates(gateway))
    before = order_counts(gateways)
    foreign = new_local_ca("Foreign", "com", time.time()).root.decode()
    written = {
        "certificates.zz": b"{}",
        certificate_key("a.example.com"): b'{"v":1,"names":[],"answers":[]}',
        certificate_key(BROWSER_DOMAIN): b"{}",
        root_key(BASE_DOMAIN): json.dumps({"v": 1, "key": "", "root": foreign}).encode(),
    }
    for key, value in written.items():
        gateway.cluster.publisher.publish(f"$KV.smartgw-certs.{key}", value)
    wait_until(lambda: order_counts(gateways) > before and has_all_certificates(gateway))
    assert list_certificates(gateway)["roots"].keys() == {BROWSER_DOMAIN}
    gateway.terminate()
    gateway.start()
    wait_until(lambda: has_all_certificates(gateway))


VALID_RECORD = json.loads(CertificateRecord((BASE_DOMAIN,)).encode())


@pytest.mark.parametrize(
    "change",
    [
        {"names": []},
        {"names": ["other.example.com"]},
        {"names": BASE_DOMAIN},
        {"answers": [["token"]]},
        {"answers": [1]},
        {"not_after": "1"},
        {"not_before": 1 << 60},
        {"failures": -9},
        {"renewal_requested": 1},
        {"key": "A" * 6_000},
        {"window": [1]},
        {"recent_failures": ["1"]},
        {"more": 1},
        {"v": 2},
    ],
    ids=str,
)
def test_malformed_record_is_rejected(change: dict[str, Any]) -> None:
    """Decoding a malformed record only ever raises ValueError."""
    assert CertificateRecord.decode(KEY, json.dumps(VALID_RECORD).encode()).names == (BASE_DOMAIN,)
    with pytest.raises(ValueError, match=r"\w"):
        CertificateRecord.decode(KEY, json.dumps(VALID_RECORD | change).encode())
