"""Measures the impact of 10,000 hosts that announce at once and then send heartbeats.

`python -m tests.e2e.drills.hosts [--hosts 10000] [--seconds 30] [--workers 1] [--short]` prints the
time to verify all hosts, the memory and CPU used, and the request latency during that time. It
exits with 1 if a limit is exceeded.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence

from tests.e2e.drills.many_hosts import HEARTBEAT, HostSimulator
from tests.support.gateway import Cluster, wait_until
from tests.support.paced_load import PacedTraffic
from tests.support.resources import (
    Load,
    Meter,
    PeakMemory,
    format_change,
    metrics,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)

MAX_VERIFY_SECONDS = 30.0
MAX_GROWTH_MIB = 60.0
MAX_P99_RATIO = 2.0


def _format_load(load: Load) -> str:
    workers = f", workers {load.workers:.2f}" if load.workers else ""
    return f"control process {load.control:.2f} cores{workers}, all others {load.others:.2f}"


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    cluster = Cluster(enrolled=args.hosts + 2)
    paced = crowd = None
    try:
        changes = {"processes": {"workers": args.workers}} if args.workers > 1 else {}
        with pinned_gateway(cluster, changes) as gateway:
            paced = PacedTraffic(cluster, gateway, rate=args.rate)
            ids = [cluster.new_host_id() for _ in range(args.hosts)]
            rounds = int(args.seconds / HEARTBEAT) + 3
            paced.phase()
            crowd = HostSimulator(cluster, ids, rounds, ahead=args.before + 2.0)
            peak = PeakMemory(gateway)
            paced.phase()
            time.sleep(args.before)
            before = paced.phase()
            time.sleep(max(0.0, crowd.starts - time.time()))
            paced.phase()
            meter = Meter(gateway)
            seconds = crowd.wait_until_verified()
            storm = meter.read()
            peak.sample()
            print(
                f"before: {before}\nall challenged after {seconds} s: {_format_load(storm)}",
                flush=True,
            )
            meter = Meter(gateway)
            remaining = args.seconds - (time.time() - crowd.starts)
            for _ in range(int(remaining)):
                time.sleep(1.0)
                peak.sample()
            during = paced.phase()
            steady = meter.read()
            peak.sample()
            print(f"during: {during}\nheartbeats: {_format_load(steady)}", flush=True)
            healthy = args.hosts + len(paced.hosts)
            wait_until(
                lambda: metrics(gateway)['smartgw_hosts{state="healthy"}'] == healthy,
                description=f"{healthy} healthy hosts",
            )
            now = metrics(gateway)
            refused = sum(
                value
                for name, value in now.items()
                if name.startswith("smartgw_discovery_messages_rejected")
            )
            after = paced.during(5.0)
            drops, stalls = (
                now["smartgw_nats_messages_dropped_total"],
                now["smartgw_process_stalls_total"],
            )
            print(f"with them: {after}\nrefused {refused:g}, dropped {drops:g}, stalls {stalls:g}")
            good = (
                seconds <= MAX_VERIFY_SECONDS
                and peak.growth_mib <= MAX_GROWTH_MIB
                and unharmed(before, during, MAX_P99_RATIO)
            )
            return (
                f"{args.hosts} hosts verified in {seconds:.1f} s, memory {peak.growth_mib:+.1f} "
                "MiB, "
                f"control process {storm.control:.2f} cores then {steady.control:.2f}, "
                f"{format_change(before, during)}"
            ), good
    finally:
        for part in (crowd, paced):
            if part is not None:
                part.stop()
        cluster.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("hosts", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=30.0, help="from the announcement on")
    parser.add_argument("--before", type=float, default=10.0, help="seconds of traffic before")
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--short", action="store_true", help="2,000 hosts, 10 s")
    args = parser.parse_args(argv)
    if args.short:
        args.hosts = 2_000
        args.seconds = 10.0
        args.before = 4.0
    raise_file_limit()
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
