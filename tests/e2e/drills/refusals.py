"""Checks that the timing of a rejection does not reveal what was wrong with the credential.

`python -m tests.e2e.drills.refusals [--rounds 2000]` sends each kind of invalid credential to a
real gateway in rotation. It prints the spread of the median times, and exits with 1 if one differs
from the overall median by more than `MAX_TIMING_RATIO`.
"""

from __future__ import annotations

import argparse
import http.client
import statistics
import sys
import time
from collections.abc import Sequence

from tests.support.api import issuer as issuing
from tests.support.gateway import Cluster
from tests.support.servers import Nats

MAX_TIMING_RATIO = 1.1
PATH = "/api/v3/apps/none"


def medians(port: int, rounds: int) -> dict[str, float]:
    """Return the median rejection time in seconds for each kind of credential."""
    kinds = {
        kind: header_values
        for kind, header_values in issuing.forged_credentials().items()
        if len(header_values) < 2
    }
    durations: dict[str, list[float]] = {kind: [] for kind in kinds}
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    for _ in range(rounds):
        for kind, header_values in kinds.items():
            headers = {"Authorization": header_values[0]} if header_values else {}
            begun = time.perf_counter()
            connection.request("GET", PATH, headers=headers)
            response = connection.getresponse()
            response.read()
            durations[kind].append(time.perf_counter() - begun)
            assert response.status == 401, kind
    connection.close()
    return {kind: statistics.median(times) for kind, times in durations.items()}


def main(argv: Sequence[str]) -> int:
    """Run the drill."""
    parser = argparse.ArgumentParser("refusals", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=2000)
    args = parser.parse_args(argv)
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        gateway = cluster.gateway(issuing.settings(cluster.nats.folder))
        found = medians(gateway.internal_port, args.rounds)
    finally:
        cluster.stop()
        nats.stop()
    overall_median = statistics.median(found.values())
    for kind, seconds in sorted(found.items(), key=lambda pair: pair[1]):
        print(f"{seconds * 1e6:8.0f} us  {kind}")
    ratio = max(max(found.values()) / overall_median, overall_median / min(found.values()))
    print(
        f"the most distant kind takes {ratio:.2f} times the middle, {overall_median * 1e6:.0f} us"
    )
    return 0 if ratio <= MAX_TIMING_RATIO else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
