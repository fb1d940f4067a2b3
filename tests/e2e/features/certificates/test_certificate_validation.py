"""Certificate orders that depend on other name servers, with Pebble as the CA."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

import dns.flags
import dns.message
import dns.query
import pytest

from tests.support.certs.pebble import Pebble
from tests.support.dns.resolvers import Resolver
from tests.support.dns.servers import KEY_NAME, SECRET, DynamicKnot
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.processes.servers import Nats, free_port
from tests.support.state.shared_state import SecretReference

pytestmark = pytest.mark.slow

ORDERS_PER_NAME = 2
ORDER_TIMEOUT = 120.0
BY_OWN_ZONE = "base.example.com"
BY_DNS_UPDATE = "base.example.net"
BY_HTTP = "http.example.com"
BY_DELEGATION = "delegated.example.com"
NAMES = (BY_OWN_ZONE, BY_DNS_UPDATE, BY_HTTP, BY_DELEGATION)
KNOT = "127.0.0.77"
ZONE = f"""\
@ 60 SOA ns root 1 60 60 60 60
@ 60 NS ns
ns 60 A {KNOT}
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="listening on port 53 requires root")
def test_every_validation_method_issues_and_renews(tmp_path: Path) -> None:
    """No order fails, although the CA rejects nonces and reuses authorizations."""
    gateway_dns_port, web = free_port(), free_port()
    with (
        DynamicKnot({"example.net.": ZONE}) as knot,
        Nats(jetstream=True) as nats,
    ):

        def resolve(query: dns.message.Message) -> dns.message.Message:
            """Act as a resolver that knows both servers."""
            in_knot_zone = query.question[0].name.to_text().lower().endswith("example.net.")
            answer = dns.query.udp(
                query, "127.0.0.1", 2, knot.port if in_knot_zone else gateway_dns_port
            )
            answer.flags |= dns.flags.RA
            return answer

        resolvers = [Resolver(resolve), Resolver(resolve, (KNOT, 53))]
        pebble = Pebble(dns_port=resolvers[0].address[1])
        pebble.set_http01_port(web)
        pebble.start()
        changes = {
            "base_domains": [BASE_DOMAIN, BY_OWN_ZONE, BY_DNS_UPDATE],
            "acme": {
                "directories": [pebble.directory],
                "tls_ca": pebble.ca_file.read_text(),
                "http_port": web,
                "dns_updates": [
                    {
                        "zone": "example.net",
                        "server": f"127.0.0.1:{knot.port}",
                        "key_name": KEY_NAME,
                        "key": SecretReference.to("dns-update", SECRET),
                    }
                ],
            },
            "domains": {
                "private_networks": ["127.0.0.0/8"],
                "resolvers": ["{}:{}".format(*resolvers[0].address)],
            },
            "encryption": {"key_file": str(seed_file(tmp_path / "encryption.seed", "encryption"))},
        }
        cluster = Cluster(nats=nats)
        answering = {"http": [f"127.0.0.1:{web}"], "https": ["127.0.0.1:0"]}
        first = Gateway(
            cluster,
            {
                **changes,
                "listen": answering,
                "dns": {"listen": [f"127.0.0.1:{gateway_dns_port}"], "response_rate_limit": 0},
            },
        )
        try:
            second = Gateway(cluster, {**changes, "listen": {"https": ["127.0.0.1:0"]}})
            cluster.start(first, second)
            _claim(first)
            _order((first, second), pebble)
        finally:
            # The resolvers forward to the first gateway, so they must stop before it does.
            for resolver in resolvers:
                resolver.close()
            cluster.stop()
            pebble.stop()


def _call(gateway: Gateway, method: str, path: str, body: object = None) -> dict[str, object]:
    status, answer = gateway.internal(f"/api/v3/{path}", method, body)
    assert status < 300, answer
    found: dict[str, object] = json.loads(answer or b"{}")
    return found


def _claim(gateway: Gateway) -> None:
    """Create the zones and claim the apps' domains."""
    for zone in ("example.com", BASE_DOMAIN):
        _call(gateway, "PUT", f"dns/zones/{zone}", {"nameservers": [f"ns.{zone}."]})
    loopback_record = {"ttl": 60, "rdata": ["127.0.0.1"]}
    _call(gateway, "PUT", "dns/zones/example.com/rrsets/*.example.com/A", loopback_record)
    _call(gateway, "PUT", "apps/shop", {"hostnames": [BY_HTTP]})
    claim = _call(gateway, "PUT", f"apps/shop/domains/{BY_DELEGATION}", {})
    expected = claim["records"]
    assert isinstance(expected, list)
    record = next(entry for entry in expected if entry["proof"] == "delegation")
    alias = {"ttl": 60, "rdata": [f"{record['value']}."]}
    _call(gateway, "PUT", f"dns/zones/example.com/rrsets/{record['name']}/CNAME", alias)
    assert _call(gateway, "POST", f"apps/shop/domains/{BY_DELEGATION}/check")["state"] == "active"


def _order(gateways: Sequence[Gateway], pebble: Pebble) -> None:
    """Order every name repeatedly and check that no order failed."""
    signed = dict[str, str]()

    def count(name: str) -> int:
        for serial in pebble.issued():
            if serial not in signed:
                signed[serial] = pebble.hostname_for_serial(serial)
        return [*signed.values()].count(name)

    def pending_names() -> list[str]:
        listed = _call(gateways[0], "GET", "certificates")["certificates"]
        assert isinstance(listed, list)
        busy = [entry["name"] for entry in listed if entry["gateway"] or entry["state"] != "valid"]
        return busy + [name for name in NAMES if count(name) <= round_number]

    for round_number in range(ORDERS_PER_NAME):
        if round_number:
            for name in NAMES:
                _call(gateways[0], "POST", f"certificates/{name}/renew")
        wait_until(lambda: not pending_names(), ORDER_TIMEOUT, pending_names)
    logs = "".join(gateway.log() for gateway in gateways)
    for name in NAMES:
        assert f"cannot obtain a certificate for {name}:" not in logs
    assert pebble.orders() == 1 + len(NAMES) * ORDERS_PER_NAME  # one is for BASE_DOMAIN
