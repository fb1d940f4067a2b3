"""Checks that a gateway short of memory or file descriptors sheds load and recovers.

`python -m tests.e2e.drills.resource_limits [--short]` runs three gateways, limited by
`limits.memory_mib` of 300, 300 MiB of address space (RLIMIT_AS), and 256 descriptors. Each is
flooded with partial request heads or idle connections while normal traffic continues on existing
connections. The drill exits with 1 if a gateway exits, logs excessively, rejects without
Retry-After, or does not recover.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support.client_swarm import ClientSwarm, addresses
from tests.support.gateway import Cluster, Config, Gateway, wait_until
from tests.support.paced_load import PacedTraffic, Phase
from tests.support.resources import (
    MIB,
    PeakMemory,
    descriptors,
    metrics,
    pinned_gateway,
    raise_file_limit,
    resident,
)

MEMORY_MIB = 300
DESCRIPTORS = 256
_LOG_BYTES = 4_000
"""The maximum log output of a gateway during one case."""
_NEVER = 1 << 30


@dataclass(frozen=True, slots=True)
class Case:
    """A prlimit(1) `limit`, and `count` connections that each send only a partial request."""

    name: str
    changes: Config
    limit: str
    count: int
    partial_request: bytes


def cases(seconds: float) -> list[Case]:
    """Return the resource shortages to test. Request heads time out after `seconds`."""
    # A head just under the size limit, with each line within the line limit.
    head = b"GET / HTTP/1.1\r\n" + (b"X-Filler: " + b"x" * 15_000 + b"\r\n") * 2
    timeouts = {"request_headers": seconds}
    open_to_all = {"connections_per_address": 2_000}
    return [
        Case(
            "memory_mib",
            {"limits": {**open_to_all, "memory_mib": MEMORY_MIB}, "timeouts": timeouts},
            "",
            12_000,
            head,
        ),
        Case(
            "address space",
            {"limits": open_to_all, "timeouts": timeouts},
            f"--as={MEMORY_MIB * MIB}",
            12_000,
            head,
        ),
        Case(
            "descriptors",
            {"limits": open_to_all, "timeouts": timeouts},
            f"--nofile={DESCRIPTORS}",
            600,
            b"",
        ),
    ]


class LimitedGateway(Gateway):
    """A gateway that runs under an operating system resource limit."""

    limit = ""

    def command(self) -> list[str]:
        return ["prlimit", self.limit, *super().command()] if self.limit else super().command()


def run(case: Case, args: argparse.Namespace) -> tuple[str, list[str]]:
    """Run one case and return a summary and its failures."""
    cluster = Cluster(enrolled=8)
    paced = swarm = None
    LimitedGateway.limit = case.limit
    try:
        with pinned_gateway(cluster, case.changes, LimitedGateway) as gateway:
            paced = PacedTraffic(
                cluster, gateway, rate=100, fresh=_NEVER, spare=8, source="127.0.1.1"
            )
            before = paced.during(2.0)
            held = _other_descriptors(gateway)
            peak, log = PeakMemory(gateway), len(gateway.log())
            paced.phase()
            swarm = ClientSwarm(gateway.port)
            until = time.monotonic() + args.seconds
            while time.monotonic() < until and swarm.open + swarm.ended < args.most:
                swarm.add(case.count // 10, addresses(40), case.partial_request, rate=3_000)
                swarm.poll(0.2)
                peak.sample()
            shedding = paced.phase()
            shed, peak_open = dict(swarm.answers), swarm.open
            swarm.close()
            time.sleep(args.head + 2.0)  # let all pending requests time out
            paced.phase()
            wait_until(lambda: _serves(gateway, paced.hosts[0].hostname), 10, "an answer again")
            after = paced.during(2.0)
            log_bytes = len(gateway.log()) - log
            failures = check_case(case, swarm, shedding, after, log_bytes)
            if not gateway.running:
                failures.append(f"{case.name}: the gateway ended")
            elif (remaining := _other_descriptors(gateway)) > held + 2:
                failures.append(f"{case.name}: {remaining} descriptors are left of {held}")
            print(
                f"{case.name}: before {before}\n  shedding {shedding}\n  after {after}\n"
                f"  {peak_open} held at most, {swarm.refused} not connected, answers {shed}, "
                f"{swarm.retry_after} with Retry-After\n  memory {peak.start / MIB:.0f} -> "
                f"{peak.highest / MIB:.0f} -> {resident(gateway) / MIB:.0f} MiB, log {log_bytes} "
                "bytes, "
                f"refused {metrics(gateway)['smartgw_connections_rejected_total']:g}\n"
                + gateway.log()[log:][-700:],
                flush=True,
            )
            return f"{case.name}: shed {swarm.answers['503']}", failures
    finally:
        if swarm is not None:
            swarm.close()
        if paced is not None:
            paced.stop()
        cluster.stop()


def check_case(
    case: Case, swarm: ClientSwarm, shedding: Phase, after: Phase, log_bytes: int
) -> list[str]:
    """Return the expectations that were violated."""
    failures = []
    if not swarm.answers["503"]:
        failures.append("nobody was shed")
    if swarm.answers["503"] != swarm.retry_after:
        failures.append(f"{swarm.retry_after} Retry-After for {swarm.answers['503']} refusals")
    if shedding.lost:
        failures.append(f"traffic on kept connections lost {shedding.failed}")
    if after.lost:
        failures.append(f"lost afterwards: {after.failed}")
    if log_bytes > _LOG_BYTES:
        failures.append(f"{log_bytes} bytes of log")
    return [f"{case.name}: {failure}" for failure in failures]


def _other_descriptors(gateway: Gateway) -> int:
    """Return the number of file descriptors that are not connections."""
    now = metrics(gateway)
    connections = now["smartgw_connections"] + now["smartgw_upstream_connections"]
    return descriptors(gateway) - int(connections)


def _serves(gateway: Gateway, hostname: str) -> bool:
    try:
        return gateway.request(hostname, timeout=2.0).status == 200
    except OSError:
        return False


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("scarce", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=20.0, help="of attack in each case")
    parser.add_argument("--head", type=float, default=10.0, help="deadline of a head")
    parser.add_argument("--most", type=int, default=60_000, help="connections in each case")
    parser.add_argument("--short", action="store_true", help="6 s each")
    args = parser.parse_args(argv)
    if args.short:
        args.seconds = 6.0
        args.head = 4.0
    raise_file_limit()
    results = [run(case, args) for case in cases(args.head)]
    failures = [failure for _, found in results for failure in found]
    for failure in failures:
        print(failure)
    print(
        "; ".join(figure for figure, _ in results)
        + f"; every gateway went on and recovered: {'no' if failures else 'yes'}"
    )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
