"""Measures how deliberately slow clients and many idle connections affect other traffic.

In `python -m tests.e2e.drills.slow [--slow 400] [--idle 20000] [--seconds 80] [--workers 3]
[--short]`, slowhttptest sends slow heads and bodies and reads slowly, while connections from 40
addresses stay idle from the start or after one request. The drill prints how many outlived their
timeouts, the memory use and the latency of normal traffic, and exits with 1 if a limit is exceeded.

The attack also slows down the measuring client, so the baseline is taken while a different gateway
is attacked.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence

from smartgw.base.fair_share import connection_limits
from tests.support.client_swarm import ClientSwarm, addresses
from tests.support.gateway import Cluster, Gateway, Host
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.resources import (
    PeakMemory,
    choose_cores,
    format_change,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.support.servers import die_with, find_binary
from tests.support.upstreams import Connection

MAX_P99_RATIO = 1.2
IDLE_KIB = 6.0
"""Memory allowed per idle connection, excluding kernel buffers."""
SLOW_KIB = 384.0
"""Memory allowed per slow connection, for response data that cannot be written yet."""
_ADDRESSES = 40
_PIECES, _PIECE = 256, b"x" * (1 << 14)
_PIECE_SECONDS = 0.25
_MODES = {
    "slow heads": ("-H", "-i", "5", "-x", "24", "-p", "3"),
    "slow bodies": ("-B", "-i", "5", "-s", "65536", "-x", "10", "-t", "POST", "-p", "3"),
    "slow reads": ("-X", "-w", "512", "-y", "1024", "-n", "5", "-z", "32", "-k", "1", "-p", "3"),
}


def app(connection: Connection) -> None:
    """Read request bodies and stream an oversized response, paced to keep the load low."""
    while True:
        connection.read_body(connection.head())
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (_PIECES * len(_PIECE)))
        for _ in range(_PIECES):
            connection.send(_PIECE)
            time.sleep(_PIECE_SECONDS)


def attack(
    gateway: Gateway, host: Host, count: int, seconds: int
) -> dict[str, subprocess.Popen[str]]:
    """Start slowhttptest in each of its modes."""
    binary = find_binary("slowhttptest", "SMARTGW_SLOWHTTPTEST")
    parent = os.getpid()
    return {
        mode: subprocess.Popen(
            [
                *(binary, *options, "-c", str(count), "-r", "50", "-l", str(seconds), "-v", "1"),
                # With the gateway as its proxy, slowhttptest sends the app's hostname in an
                # absolute-form target.
                *("-u", f"http://{host.hostname}/", "-d", f"127.0.0.1:{gateway.port}"),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=lambda: die_with(parent),
        )
        for mode, options in _MODES.items()
    }


def measure_during_attack(
    gateway: Gateway,
    host: Host,
    swarm: ClientSwarm,
    paced: PacedTraffic,
    seconds: int,
    slow: int,
    peak: PeakMemory,
) -> Phase:
    """Attack a gateway and return the results of normal traffic during the attack."""
    paced.phase()
    attacks = attack(gateway, host, slow, seconds)
    try:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            swarm.poll(1.0)
            peak.sample()
        during = paced.phase()
        for mode, process in attacks.items():
            print(f"{mode}: {connection_summary(process.communicate(timeout=30)[0])}")
    finally:
        for process in attacks.values():
            process.kill()
            process.communicate()
    return during


def connection_summary(output: str) -> str:
    """Extract the final connection counts from slowhttptest's output."""
    plain = re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", output)
    found = re.findall(r"(?m)^\s*(pending|connected|error|closed):\s+(\d+)", plain)
    return " ".join(f"{name} {count}" for name, count in found[-4:]) or plain[-300:]


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    cluster = Cluster(enrolled=8)
    paced = swarm = None
    try:
        changes: dict[str, dict[str, object]] = {
            "limits": {"connections_per_address": 4 * args.slow},
            "timeouts": {"keepalive": args.keepalive},
        }
        if args.workers > 1:
            changes["processes"] = {"workers": args.workers}
        cores = os.sched_getaffinity(0) if args.workers > 1 else {choose_cores()[0]}
        with pinned_gateway(cluster, changes) as gateway:
            original_affinity = os.sched_getaffinity(0)
            os.sched_setaffinity(0, cores)
            other = cluster.gateway(changes)
            os.sched_setaffinity(0, original_affinity)
            host = cluster.host(app)
            paced = PacedTraffic(cluster, gateway, rate=args.rate, source="127.0.1.1")
            before = paced.during(args.before)
            print(f"before: {before}", flush=True)
            swarm, sources = ClientSwarm(gateway.port), addresses(_ADDRESSES)
            baseline = measure_during_attack(
                other, host, swarm, paced, args.seconds // 2, args.slow, PeakMemory(other)
            )
            print(f"beside an attack on another gateway: {baseline}", flush=True)
            other.stop()
            peak = PeakMemory(gateway)
            half = args.idle // 2
            request_bytes = f"GET / HTTP/1.1\r\nHost: {paced.hosts[0].hostname}\r\n\r\n".encode()
            paced.phase()
            swarm.add(half, sources, b"", args.idle / 10)
            swarm.add(half, sources, request_bytes, args.idle / 10)
            swarm.poll(0.3)
            peak.sample()
            idle, connect_phase = peak.growth_mib, paced.phase()
            print(
                f"{swarm.open} idle: {idle:+.1f} MiB, {dict(swarm.answers)}; {connect_phase}",
                flush=True,
            )
            during = measure_during_attack(
                gateway, host, swarm, paced, args.seconds, args.slow, peak
            )
            print(f"during: {during}; {swarm.open} idle ones are left", flush=True)
            after = paced.during(args.before)
            print(f"after: {after}; before + {peak.growth_mib:.1f} MiB at most")
            allowed = (args.idle * IDLE_KIB + 3 * args.slow * SLOW_KIB) / 1024
            silent = swarm.answers["200"] == half and swarm.open == 0
            good = (
                unharmed(baseline, connect_phase, MAX_P99_RATIO)
                and unharmed(baseline, during, MAX_P99_RATIO)
                and silent
                and peak.growth_mib <= allowed
            )
            return (
                f"{args.idle} idle ones {idle:+.1f} MiB, with 3 x {args.slow} slow ones "
                f"{peak.growth_mib:+.1f} MiB (at most {allowed:.0f}), {swarm.open} not closed in "
                "time, "
                f"others alone {before.p99:.2f} ms, beside the attackers and under attack "
                f"{format_change(baseline, max(connect_phase, during, key=lambda p: p.p99))}"
            ), good
    finally:
        if swarm is not None:
            swarm.close()
        if paced is not None:
            paced.stop()
        cluster.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("slow", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--slow", type=int, default=400, help="connections of each slow kind")
    parser.add_argument("--idle", type=int, default=20_000)
    parser.add_argument("--seconds", type=int, default=80, help="of slowness; deadlines are 75 s")
    parser.add_argument("--keepalive", type=float, default=75.0)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--before", type=float, default=10.0, help="seconds of traffic alone")
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second of others")
    parser.add_argument("--short", action="store_true", help="2,000 idle and 3 x 60 slow, 15 s")
    args = parser.parse_args(argv)
    if args.short:
        args.slow = 60
        args.idle = 2_000
        args.seconds = 15
        args.keepalive = 10.0
        args.before = 4.0
    files = raise_file_limit()
    # Each gateway process reserves half of its descriptors for clients, and this process has its
    # own limit.
    capacity = (connection_limits(files, files)[0] - 300) * args.workers - 3 * args.slow
    if (fits := min(args.idle, capacity, files - 600)) < args.idle:
        print(f"a process may have {files} descriptors: {fits} idle connections")
        args.idle = fits // 2 * 2
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
