"""Checks that background writes by gateways do not delay hostname claims through the API.

In `python -m tests.e2e.drills.domain_claims [--claims 3000] [--checks 100]`, one gateway claims
names, alternately on an idle store and while other gateways write the given number of domain check
results per second. The drill prints the claim latency and fails if the p99 rises by more than 1.5x.
"""

import argparse
import asyncio
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

import nats

from smartgw.features.apps.api.apps import AppWrite
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import PROVEN, DomainProof
from smartgw.features.domains.records import ClusterCheck, DomainClaim
from smartgw.state import jetstream
from smartgw.state.kinds import encode, key_of
from tests.e2e.drills.domain_lifecycles import GONE, GatewayNode, Table
from tests.support.resources import prioritize
from tests.support.servers import Nats, die_with
from tests.support.state_stores import BUCKET, StoreGroup, until

MAX_P99_RATIO = 1.5
ROUNDS = 10
DOMAINS = 1_000
TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"


async def write_check_results(url: str, per_second: int) -> None:
    """Write check results continuously, as the gateways of another cluster would."""
    client = await nats.connect(url)
    due = time.monotonic()
    for number in itertools.count():
        finding = PROVEN if number // DOMAINS % 2 else GONE
        seen = (("us", ClusterCheck(time.time(), DomainProof.TXT, finding)),)
        claim = DomainClaim(
            f"{number % DOMAINS}.example.com",
            "shop",
            TOKEN,
            ClaimState.PROVEN,
            False,
            1.0,
            1.0,
            checks=seen,
        )
        await client.publish(jetstream.subject(BUCKET, key_of(claim)), encode(claim))
        # Do not catch up on writes that were missed while the process was paused.
        due = max(due + 1 / per_second, time.monotonic() - 0.02)
        await asyncio.sleep(due - time.monotonic())


class BackgroundWriter:
    """Simulates other gateways in a separate process that writes only inside `with`."""

    def __init__(self, url: str, per_second: int) -> None:
        parent = os.getpid()
        self._process = subprocess.Popen(
            [sys.executable, "-m", __spec__.name, "--write", url, "--checks", str(per_second)],
            preexec_fn=lambda: die_with(parent),
        )

    def __enter__(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def __exit__(self, *_: object) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def end(self) -> None:
        """Stop the process."""
        self._process.kill()
        self._process.wait()


async def claims(node: GatewayNode, first: int, count: int) -> list[float]:
    """Claim `count` names sequentially and return the duration of each claim in seconds."""
    durations = []
    for number in range(first, first + count):
        app = AppWrite(hostnames=[f"www.{number}.example.net"])
        began = time.perf_counter()
        status, _ = await node.call_api("put_app", f"app-{number}", body=app)
        durations.append(time.perf_counter() - began)
        assert status == 201
    return durations


async def drill(count: int, per_second: int) -> bool:
    """Measure both cases and return whether claims are unaffected by the check results."""
    server = Nats(jetstream=True).start()
    gateways = StoreGroup(server)
    gateway = await gateways.add()
    node = GatewayNode(gateway, Table(), "gw-1")
    # The gateway's own checks would exceed the intended write rate.
    gateway.on_change = lambda *_: None
    others = BackgroundWriter(server.url, per_second)
    for pid in (os.getpid(), server.pid):
        prioritize(pid)
    idle_durations, busy_durations, written = list[float](), list[float](), 0
    try:
        await until(lambda: gateway.store.state.revision > per_second)
        for round_number in range(ROUNDS):
            number = round_number * count // ROUNDS * 2
            with others:
                before = gateway.store.state.revision
                busy_durations += await claims(node, number, count // ROUNDS)
                written += gateway.store.state.revision - before - count // ROUNDS
            idle_durations += await claims(node, number + count // ROUNDS, count // ROUNDS)
    finally:
        others.end()
        await gateways.stop()
        server.stop()
    figures = []
    rate = written / sum(busy_durations)
    for name, durations in (
        ("alone", idle_durations),
        (f"beside {rate:.0f} checks a second", busy_durations),
    ):
        durations.sort()
        figures.append(durations[len(durations) * 99 // 100])
        middle = durations[len(durations) // 2]
        print(f"  {name}: {middle * 1e3:.1f} ms, p99 {figures[-1] * 1e3:.1f} ms", flush=True)
    ratio = figures[1] / figures[0]
    print(f"a claim's p99 is {ratio:.2f} times that of an idle state, {MAX_P99_RATIO} at most")
    return ratio <= MAX_P99_RATIO


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if the latency is within the limit."""
    parser = argparse.ArgumentParser(
        "domain_claims", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--claims", type=int, default=3_000)
    parser.add_argument("--checks", type=int, default=100)
    parser.add_argument("--write", help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if args.write:
        asyncio.run(write_check_results(args.write, args.checks))
    return 0 if asyncio.run(drill(args.claims, args.checks)) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
