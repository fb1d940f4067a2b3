"""Measures how quickly a write on any gateway is applied on all gateways in all clusters.

`python -m tests.e2e.drills.decisions [--writes 100]` suspends and resumes a demo app through each
gateway's API and polls every gateway until it reflects the change. It prints how many writes were
applied everywhere within two seconds, and the slowest time.
"""

from __future__ import annotations

import argparse
import http.client
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.demo import Demo

MAX_PROPAGATION_SECONDS = 2.0
_POLL_TIMEOUT = 20.0
APP = "shop"
Facts = dict[str, Any]


def write(cluster: Facts, token: str, state: str) -> int:
    """Set the app's state through a cluster's gateway and return the response status."""
    connection = http.client.HTTPConnection(cluster["internal"], timeout=10)
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    try:
        # The drill polls the app more often than the default caller limit allows.
        body = json.dumps({"state": state, "limit": 1_000_000})
        connection.request("PUT", f"/api/v3/apps/{APP}", body, headers)
        return connection.getresponse().status
    finally:
        connection.close()


def status(facts: Facts, cluster: Facts) -> int:
    """Return the status that a client gets for the app from a cluster's gateway."""
    connection = http.client.HTTPConnection(cluster["http"], timeout=10)
    try:
        connection.request("GET", "/echo", headers={"Host": f"{APP}.{facts['base_domain']}"})
        return connection.getresponse().status
    finally:
        connection.close()


def propagation_time(facts: Facts, expected: int) -> float:
    """Return the seconds until every gateway responds with the expected status."""
    begun = time.monotonic()
    waiting = list(facts["clusters"])
    while waiting and time.monotonic() < begun + _POLL_TIMEOUT:
        waiting = [cluster for cluster in waiting if status(facts, cluster) != expected]
        if waiting:
            time.sleep(0.005)
    return time.monotonic() - begun


def main(argv: Sequence[str]) -> int:
    """Run the drill."""
    parser = argparse.ArgumentParser("decisions", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--writes", type=int, default=100)
    parser.add_argument("--clusters", type=int, default=3)
    args = parser.parse_args(argv)
    durations: list[float] = []
    refused = 0
    with tempfile.TemporaryDirectory() as folder:
        options = ("--port", "0", "--hosts", "1", "--clusters", str(args.clusters))
        with Demo(Path(folder), *options) as demo:
            facts = demo.ready().manifest()
            clusters, token = facts["clusters"], facts["tokens"]["service"]
            for number in range(args.writes):
                state, expected = (("suspended", 503), ("active", 200))[number % 2]
                if write(clusters[number % len(clusters)], token, state) == 200:
                    durations.append(propagation_time(facts, expected))
                else:
                    refused += 1
            demo.process.terminate()
            demo.process.communicate(timeout=20)
    good = sum(seconds <= MAX_PROPAGATION_SECONDS for seconds in durations)
    slowest = max(durations, default=0.0)
    print(
        f"{good} of {args.writes} applied at all {args.clusters} gateways within "
        f"{MAX_PROPAGATION_SECONDS:g} s, "
        f"the slowest after {slowest:.2f} s, {refused} refused"
    )
    return 0 if good == args.writes else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
