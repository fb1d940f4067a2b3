"""Measures the CPU cost of DNS queries over HTTP: `python -m tests.e2e.drills.resolve`.

The drill queries a single-process gateway over keep-alive connections with a session token, using
single queries, batches of ten, and wire format. It reports the CPU time per query, with a no-op API
call as the baseline. Rate limits are counted as usual but set too high to be reached.
"""

import argparse
import base64
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import dns.message

from smartgw.features.dns.records import ZoneHead
from smartgw_dns.zones.zone_storage import pack
from tests.support.api import issuer as issuing
from tests.support.dns.zones import zone
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.resources import cpu
from tests.support.servers import Nats
from tests.support.state_stores import put

QUERIES = 2_000
MAX_QUERY_MICROSECONDS = 1_500.0
"""The CPU limit for a single query, in microseconds. Exceeding it indicates a bug."""


def cost(gateway: Gateway, requests: Sequence[bytes], queries_per_request: int) -> float:
    """Return the gateway's CPU microseconds per query."""
    with gateway.downstream() as client:
        before = cpu(gateway)
        for request in requests:
            client.send(request)
            answer = client.read_response()
            assert answer.status == 200, answer.body
        return (cpu(gateway) - before) / (len(requests) * queries_per_request) * 1e6


def requests(kind: str, count: int) -> list[bytes]:
    """Return `count` requests of one kind, for names that have not been queried before."""
    token = issuing.token("session", exp=int(time.time()) + 3600)
    head = f"Host: {issuing.API}\r\nAuthorization: Bearer {token}\r\n"
    encoded = []
    for number in range(count):
        name = f"{kind}-{number}.apps.z"
        if kind == "batch":
            queries = [{"name": f"n{n}.{name}"} for n in range(10)]
            body = json.dumps({"queries": queries})
            line = "POST /api/v3/dns/resolve/batch HTTP/1.1\r\n"
            headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
            encoded.append(f"{line}{head}{headers}\r\n{body}".encode())
            continue
        path = f"/api/v3/dns/resolve?name={name}"
        if kind == "wire":
            packet = dns.message.make_query(name, "A", id=0).to_wire()
            path = "/dns-query?dns=" + base64.urlsafe_b64encode(packet).decode().rstrip("=")
        elif kind == "nothing":
            path = "/healthz"
        encoded.append(f"GET {path} HTTP/1.1\r\n{head}\r\n".encode())
    return encoded


def main(argv: Sequence[str]) -> int:
    """Run the measurement and return 0 if the cost per query is within the limit."""
    parser = argparse.ArgumentParser("resolve", description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--queries", type=int, default=QUERIES)
    args = parser.parse_args(argv)
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats, enrolled=1)
    try:
        with tempfile.TemporaryDirectory() as folder:
            names = ("api_requests", "dns_queries", "dns_queries_per_day")
            limits = dict.fromkeys(names, 1_000_000_000)
            gateway = cluster.gateway({**issuing.settings(Path(folder)), "rate_limits": limits})
            made = zone("*.apps A 192.0.2.2\n")
            packed = pack(made)
            put(cluster, ZoneHead(made.origin, made.serial, made.records, packed.size, packed.lead))
            wait_until(
                lambda: json.loads(gateway.internal("/api/v3/status")[1])["dns"]["zones"] == 1
            )
            costs = {}
            for kind, queries_per_request in (
                ("nothing", 1),
                ("single", 1),
                ("batch", 10),
                ("wire", 1),
            ):
                cost(gateway, requests(kind, 50), queries_per_request)
                costs[kind] = cost(
                    gateway,
                    requests(kind, args.queries // queries_per_request),
                    queries_per_request,
                )
    finally:
        cluster.stop()
        nats.stop()
    print(
        f"a query costs {costs['single']:.0f} us of CPU, in a batch of ten {costs['batch']:.0f}, "
        f"in wire format {costs['wire']:.0f}; a call that does nothing {costs['nothing']:.0f}"
    )
    return 0 if costs["single"] <= MAX_QUERY_MICROSECONDS else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
