"""Checks that every domain validation method reliably produces a certificate.

In `python -m tests.e2e.drills.certificate_validation`, two gateways order from Pebble, which
rejects 15% of nonces, reuses half of the earlier authorizations, and queries the gateways' DNS.
Base domains are validated in a gateway zone and, through RFC 2136, in a Knot DNS zone. App domains
are validated by HTTP and by delegation. Each name is ordered four times. Requires root, because
name servers are queried on port 53.
"""

import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import dns.flags
import dns.message
import dns.query

from tests.support.certs.pebble import Pebble
from tests.support.dns.resolvers import Resolver
from tests.support.dns.servers import KEY_NAME, SECRET, DynamicKnot
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.servers import Nats, free_port

NAMES, TIMES = 5, 4
ORDER_TIMEOUT = 300.0
KNOT = "127.0.0.77"
ZONE = f"""\
@ 60 SOA ns root 1 60 60 60 60
@ 60 NS ns
ns 60 A {KNOT}
"""


def main() -> int:
    """Order all names repeatedly and return 0 if no order failed."""
    methods = {
        "base domains in our zone": [f"b{n}.example.com" for n in range(NAMES)],
        "base domains by RFC 2136": [f"u{n}.example.net" for n in range(NAMES)],
        "apps' domains by HTTP": [f"h{n}.example.com" for n in range(NAMES)],
        "apps' domains by delegation": [f"d{n}.example.com" for n in range(NAMES)],
    }
    gateway_dns_port, web = free_port(), free_port()
    with (
        tempfile.TemporaryDirectory(prefix="smartgw-ways-") as folder,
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
        secret = Path(folder, "update.key")
        secret.touch(0o600)
        secret.write_text(SECRET)
        changes = {
            "base_domains": [BASE_DOMAIN, *methods["base domains in our zone"]]
            + methods["base domains by RFC 2136"],
            "acme": {
                "directories": [pebble.directory],
                "ca_file": str(pebble.ca_file),
                "http_port": web,
                "dns_updates": [
                    {
                        "zone": "example.net",
                        "server": f"127.0.0.1:{knot.port}",
                        "key_name": KEY_NAME,
                        "key_file": str(secret),
                    }
                ],
            },
            "domains": {
                "private_networks": ["127.0.0.0/8"],
                "resolvers": ["{}:{}".format(*resolvers[0].address)],
            },
            "encryption": {"key_file": str(seed_file(Path(folder, "vault.seed"), "vault"))},
        }
        cluster = Cluster(nats=nats, enrolled=1)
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
            _claim(first, methods)
            good = _order((first, second), pebble, methods)
        finally:
            cluster.stop()
            pebble.stop()
            for resolver in resolvers:
                resolver.close()
    return 0 if good else 1


def _call(gateway: Gateway, method: str, path: str, body: object = None) -> dict[str, object]:
    status, answer = gateway.internal(f"/api/v3/{path}", method, body)
    assert status < 300, answer
    found: dict[str, object] = json.loads(answer or b"{}")
    return found


def _claim(gateway: Gateway, methods: Mapping[str, list[str]]) -> None:
    """Create the zones and claim the apps' domains."""
    for zone in ("example.com", BASE_DOMAIN):
        _call(gateway, "PUT", f"dns/zones/{zone}", {"nameservers": [f"ns.{zone}."]})
    loopback_record = {"ttl": 60, "rdata": ["127.0.0.1"]}
    _call(gateway, "PUT", "dns/zones/example.com/rrsets/*.example.com/A", loopback_record)
    _call(gateway, "PUT", "apps/shop", {"hostnames": methods["apps' domains by HTTP"]})
    for domain in methods["apps' domains by delegation"]:
        claim = _call(gateway, "PUT", f"apps/shop/domains/{domain}", {})
        expected = claim["expected"]
        assert isinstance(expected, list)
        record = next(entry for entry in expected if entry["proof"] == "delegation")
        alias = {"ttl": 60, "rdata": [f"{record['value']}."]}
        _call(gateway, "PUT", f"dns/zones/example.com/rrsets/{record['name']}/CNAME", alias)
        assert _call(gateway, "POST", f"apps/shop/domains/{domain}/check")["served"]


def _order(gateways: Sequence[Gateway], pebble: Pebble, methods: Mapping[str, list[str]]) -> bool:
    """Order every name repeatedly and report the success count of each validation method."""
    start, signed = time.monotonic(), dict[str, str]()

    def count(name: str) -> int:
        for serial in pebble.issued():
            if serial not in signed:
                signed[serial] = pebble.hostname_for_serial(serial)
        return [*signed.values()].count(name)

    def pending_names() -> list[str]:
        listed = _call(gateways[0], "GET", "certificates")["certificates"]
        assert isinstance(listed, list)
        busy = [entry["name"] for entry in listed if entry["gateway"] or entry["state"] != "valid"]
        return busy + [
            name for group in methods.values() for name in group if count(name) <= round_number
        ]

    for round_number in range(TIMES):
        for name in [name for group in methods.values() for name in group if round_number]:
            _call(gateways[0], "POST", f"certificates/{name}/renew")
        wait_until(lambda: not pending_names(), ORDER_TIMEOUT, pending_names)
    logs = "".join(gateway.log() for gateway in gateways)
    good = True
    for method_name, names in methods.items():
        failed = sum(
            logs.count(f"certificates: cannot obtain a certificate for {name}:") for name in names
        )
        good = good and not failed
        print(
            f"{method_name}: {sum(map(count, names))} of {NAMES * TIMES} certificates, {failed} "
            "failures"
        )
    orders, expected = pebble.orders(), 1 + len(methods) * NAMES * TIMES
    print(f"{orders} of {expected} orders within {time.monotonic() - start:.0f} s")
    return good and orders == expected


if __name__ == "__main__":
    sys.exit(main())
