"""Checks that an unresponsive app or a greedy caller does not slow down other apps.

`python -m tests.e2e.drills.fair_sharing [--waiting 1000] [--seconds 15] [--short]` first has 1,000
requests from many addresses wait on one slow app. It then repeats this from a single address that
also keeps opening more connections. The drill prints the latency of the other apps and exits with 1
if it increased.
"""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Sequence

from tests.support.client_swarm import ClientSwarm, addresses
from tests.support.gateway import Cluster, Gateway, Host
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.resources import (
    format_change,
    metrics,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.support.upstreams import Connection

MAX_P99_RATIO = 1.2
_EXTRA_CONNECTIONS_PER_SECOND = 200
"""Additional connection attempts per second from the greedy address."""


class BlockedApp:
    """An app that does not respond until it is released."""

    def __init__(self) -> None:
        self.answer = threading.Event()

    def __call__(self, connection: Connection) -> None:
        while True:
            connection.request()
            self.answer.wait(60)
            connection.reply()


def crowd(
    gateway: Gateway, host: Host, sources: Sequence[str], args: argparse.Namespace
) -> tuple[ClientSwarm, ClientSwarm]:
    """Open the waiting requests, then keep attempting more during the measurement."""
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    waiting, extra = ClientSwarm(gateway.port), ClientSwarm(gateway.port)
    waiting.add(args.waiting, sources, request, rate=1_000)
    until = time.monotonic() + args.seconds
    while time.monotonic() < until:
        if len(sources) == 1:
            extra.add(
                _EXTRA_CONNECTIONS_PER_SECOND, sources, request, rate=_EXTRA_CONNECTIONS_PER_SECOND
            )
            extra.poll()
        waiting.poll(0.2)
    extra.poll(0.5)
    return waiting, extra


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    cluster = Cluster(enrolled=8)
    paced = None
    try:
        with pinned_gateway(cluster) as gateway:
            paced = PacedTraffic(cluster, gateway, rate=args.rate, source="127.0.1.1")
            before = paced.during(args.seconds)
            print(f"before: {before}", flush=True)
            phases: list[Phase] = []
            failures: list[str] = []
            for label, sources in (("many addresses", addresses(20)), ("one", addresses(1, 99))):
                slow = BlockedApp()
                host = cluster.host(slow)
                paced.phase()
                waiting, extra = crowd(gateway, host, sources, args)
                phases.append(paced.phase())
                in_flight = metrics(gateway)["smartgw_requests_in_flight"]
                print(
                    f"{label}: {phases[-1]}; {waiting.open} wait, {in_flight:g} in flight, "
                    f"on top {extra.open} taken, {extra.ended} refused: {dict(extra.answers)}"
                )
                if in_flight < args.waiting * 0.9:
                    failures.append(f"only {in_flight:g} requests waited")
                if len(sources) == 1 and (extra.open or extra.answers["503"] != extra.retry_after):
                    failures.append(f"{extra.open} more than an address may have")
                slow.answer.set()
                waiting.poll(3.0)
                if waiting.answers["200"] < args.waiting * 0.9:
                    failures.append(f"the slow app's own: {dict(waiting.answers)}")
                waiting.close()
                extra.close()
                host.stop()
            after = paced.during(args.seconds / 2)
            print(f"after: {after}")
            for failure in failures:
                print(failure)
            baseline = max(before, after, key=lambda phase: phase.p99)
            good = not failures and all(
                unharmed(baseline, loaded_phase, MAX_P99_RATIO) for loaded_phase in phases
            )
            return (
                f"beside {args.waiting} waiting requests {format_change(baseline, phases[0])}; "
                f"of one greedy address {format_change(baseline, phases[1])}"
            ), good
    finally:
        if paced is not None:
            paced.stop()
        cluster.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("fair", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--waiting", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=15.0, help="of each part")
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second of others")
    parser.add_argument("--short", action="store_true", help="4 s each")
    args = parser.parse_args(argv)
    if args.short:
        args.seconds = 4.0
    raise_file_limit()
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
