"""Counts the requests lost while a gateway under load hands over to new generations.

Run it with `python -m tests.e2e.drills.handover [--connections 100000] [--handovers 4]
[--handler-ms 0] [--workers 1] [--restart]`. With `--restart`, a service manager owns the sockets
and the gateway restarts instead of handing over. The drill prints its result last and exits with 1
if a request was lost.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.support.gateway import Cluster, Gateway, Host
from tests.support.generations import (
    SocketActivatedGateway,
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
)
from tests.support.servers import die_with, free_port

GRACE_SECONDS = 30.0


@dataclass
class Load:
    """The load generator process and its latest report."""

    process: subprocess.Popen[str]
    now: dict[str, Any] = field(default_factory=dict)

    def read_reports(self) -> None:
        """Read reports until the process exits."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.now = json.loads(line)
            if self.now["over"]:
                return

    def advance(self) -> None:
        """Signal the process to move on to its next phase."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()


def start_load(
    gateway: Gateway, host: Host, args: argparse.Namespace, hostname: str | None = None
) -> Load:
    """Start the load generator, which requests `hostname` and also acts as the host."""
    port = free_port()
    parent = os.getpid()
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "tests.support.load"),
            *("--cluster", host.cluster.cluster_id, "--host-id", host.host_id),
            *("--host-port", str(port), "--gateway-port", str(gateway.port)),
            *("--hostname", hostname or host.hostname, "--handler-ms", str(args.handler_ms)),
            *("--clients", str(args.clients), "--keeping", str(args.keeping)),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: die_with(parent),
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "host ready\n"
    host.address = f"http://127.0.0.1:{port}"
    return Load(process)


def drill(args: argparse.Namespace) -> dict[str, Any]:
    """Run the load and perform handovers at regular intervals."""
    cluster = Cluster(enrolled=4)
    changes = {
        "processes": {"shutdown_delay": 0, "drain_timeout": args.drain, "workers": args.workers},
        "limits": {"connections_per_address": 40_000},
    }
    generations: list[Gateway] = []
    load = None
    try:
        if args.restart:
            generations.append(SocketActivatedGateway(cluster, changes).start())
        else:
            generations.append(gateway_with_handover(cluster, changes))
        host = Host(cluster, cluster.new_host_id(), [cluster.new_app()])
        load = start_load(generations[0], host, args)
        cluster.gateways = [generations[0]]
        cluster.hosts.append(host)
        cluster.heartbeating.add(host)
        host.publish()
        cluster.wait_healthy(host)
        load.advance()
        started = time.monotonic()
        report_reader = threading.Thread(target=load.read_reports)
        report_reader.start()
        for number in range(1, args.handovers + 1):
            due = args.connections * number // (args.handovers + 1)
            while load.now.get("opened", 0) < due and report_reader.is_alive():
                time.sleep(0.02)
            if args.restart:
                assert signal_and_wait(generations[0], timeout=GRACE_SECONDS) == 0
                generations[0].start()
            else:
                generations.append(Successor(generations[-1]).start())
            cluster.gateways = [generations[-1]]
        while load.now.get("opened", 0) < args.connections and report_reader.is_alive():
            time.sleep(0.02)
        load.advance()
        report_reader.join()
        if not args.restart:
            codes = [exit_code(gateway, GRACE_SECONDS) for gateway in generations[:-1]]
            assert codes == [0] * args.handovers, codes
        return {**load.now, "seconds": time.monotonic() - started, "handovers": args.handovers}
    finally:
        if load is not None:
            load.process.kill()
            load.process.communicate()
        cluster.gateways = []
        clean_up_gateways(*reversed(generations))
        cluster.stop()


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command-line options."""
    parser = argparse.ArgumentParser("handover", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=100_000, help="new ones, at least")
    parser.add_argument("--handovers", type=int, default=4)
    parser.add_argument("--handler-ms", type=float, default=0.0)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--keeping", type=int, default=8)
    parser.add_argument("--drain", type=float, default=3.0)
    parser.add_argument("--restart", action="store_true", help="end and start it instead")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    """Run one drill and print the result."""
    result = drill(parse(argv))
    if result["why"]:
        print(result["why"])
    print(
        f"{result['lost']} of {result['opened']} new connections and {result['kept']} requests on "
        f"kept ones lost over {result['handovers']} generations, in {result['seconds']:.0f} s"
    )
    return 1 if result["lost"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
