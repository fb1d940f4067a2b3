"""Loads one large zone and many small zones through two real gateways.

`python -m tests.e2e.drills.zone_loads` imports a zone of 100,000 records and 10,000 zones of 10
through one gateway's API. It reports the import time, the propagation time and CPU cost of a change
on the other gateway, and the time to reload everything after a restart. It fails if the limits
below are exceeded.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import dns.message
import dns.query

from tests.e2e.drills.zones import HEAD, addresses
from tests.support.api import issuer as issuing
from tests.support.api.services import Service
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.resources import cpu
from tests.support.servers import Nats, free_port

MAX_CHANGE_CPU_SECONDS = 0.1
"""The CPU seconds allowed per change, regardless of zone size."""
MAX_BYTES_PER_RECORD = 700.0
"""The bytes of memory allowed per record, including the state store's copy."""
MAX_APPLY_SECONDS = 2.0
CHANGES = 20


class GatewayPair:
    """Two gateways, the second of which serves DNS on `port`."""

    def __init__(self, cluster: Cluster, settings: dict[str, Any]) -> None:
        self.port = free_port()
        served = {"dns": {"listen": [f"127.0.0.1:{self.port}"], "response_rate_limit": 0}}
        self.gateways = [cluster.gateway(settings), cluster.gateway({**settings, **served})]
        self.service = Service(self.gateways[0])
        self.worst = {"latency": 0.0, "work": 0.0}

    def smartgw(self, *arguments: str) -> None:
        """Run a command against the first gateway."""
        environment = {**os.environ, "SMARTGW_TOKEN": self.service.token}
        endpoint = f"127.0.0.1:{self.gateways[0].internal_port}"
        command = [
            sys.executable,
            "-m",
            "smartgw",
            arguments[0],
            "--endpoint",
            endpoint,
            *arguments[1:],
        ]
        done = subprocess.run(command, stdout=subprocess.DEVNULL, env=environment)
        assert done.returncode == 0

    def status(self, gateway: Gateway) -> dict[str, Any]:
        """Return the DNS section of a gateway's status."""
        found: dict[str, Any] = json.loads(gateway.internal("/api/v3/status")[1])["dns"]
        return found

    def wait(self, zones: int, records: int) -> None:
        """Wait until both gateways have applied all zones."""
        for gateway in self.gateways:
            wait_until(
                lambda gateway=gateway: (  # type: ignore[misc]
                    (self.status(gateway)["zones"], self.status(gateway)["records"])
                    == (zones, records)
                ),
                timeout=120.0,
                description=f"{zones} zones, {records} records",
            )

    def change(self, host: str, zone: str) -> None:
        """Change an RRset repeatedly and record the worst latency and cost on the other gateway."""
        other = self.gateways[1]
        path = f"/api/v3/dns/zones/{zone}/rrsets/{host}.{zone}/A"
        query = dns.message.make_query(f"{host}.{zone}", "A")
        for number in range(CHANGES):
            expected = f"192.0.2.{number}"
            before, began = cpu(other), time.monotonic()
            answer = self.service.call("PUT", path, {"ttl": 60, "rdata": [expected]})
            assert answer.status == 200, answer.body
            wait_until(
                lambda expected=expected: (  # type: ignore[misc]
                    str(dns.query.udp(query, "127.0.0.1", 5, self.port).answer[0][0]) == expected
                )
            )
            self.worst["latency"] = max(self.worst["latency"], time.monotonic() - began)
            self.worst["work"] = max(self.worst["work"], cpu(other) - before)


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if all limits are met."""
    parser = argparse.ArgumentParser("zone_loads", description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--records", type=int, default=100_000, help="of the large zone")
    parser.add_argument("--zones", type=int, default=10_000, help="of ten records each")
    args = parser.parse_args(argv)
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats, enrolled=1)
    with tempfile.TemporaryDirectory() as folder:
        try:
            return drill(cluster, Path(folder), args.records, args.zones)
        finally:
            cluster.stop()
            nats.stop()


def drill(cluster: Cluster, folder: Path, records: int, zones: int) -> int:
    """Load the zones, change them and restart, printing the duration of each step."""
    pair = GatewayPair(cluster, issuing.settings(folder))
    before = [gateway.rss() for gateway in pair.gateways]
    large = folder / "large.test"
    large.write_text(HEAD + "".join(addresses(records - 2, 0)))
    began = time.monotonic()
    pair.smartgw("zones", "import", str(large))
    imported = time.monotonic() - began
    pair.wait(1, records)
    print(
        f"{records} records imported in {imported:.1f} s, everywhere after "
        f"{time.monotonic() - began:.1f} s",
        flush=True,
    )
    pair.change("host1", "large.test")
    print(
        f"one change: applied at the other gateway within {pair.worst['latency']:.3f} s, "
        f"{pair.worst['work'] * 1000:.0f} ms of its work",
        flush=True,
    )
    small = folder / "small"
    small.mkdir()
    for number in range(zones):
        (small / f"zone{number}.test").write_text(HEAD + "".join(addresses(8, number * 8)))
    began = time.monotonic()
    if zones:
        pair.smartgw("zones", "import", str(small))
        pair.wait(1 + zones, records + 10 * zones)
        print(f"{zones} zones imported in {time.monotonic() - began:.1f} s", flush=True)
        pair.change("host8", "zone1.test")
    total = records + 10 * zones
    octets = max(
        (gateway.rss() - rss_before) / total
        for gateway, rss_before in zip(pair.gateways, before, strict=True)
    )
    began = time.monotonic()
    for gateway in pair.gateways:
        gateway.terminate()
        gateway.start()
    pair.wait(1 + zones, total)
    print(f"both restarted and know all after {time.monotonic() - began:.1f} s", flush=True)
    good = (
        pair.worst["work"] <= MAX_CHANGE_CPU_SECONDS
        and pair.worst["latency"] <= MAX_APPLY_SECONDS
        and octets <= MAX_BYTES_PER_RECORD
    )
    print(
        f"{total} records: {octets:.0f} octets each; a change takes "
        f"{pair.worst['work'] * 1000:.0f} ms of work and is everywhere in "
        f"{pair.worst['latency']:.3f} s at worst"
    )
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
