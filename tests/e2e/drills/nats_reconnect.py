"""Checks that 1,000 hosts recover after they all lose their NATS connection at once.

`python -m tests.e2e.drills.nats_reconnect [--hosts 1000] [--outages 0 10] [--short]` runs SDK hosts
in a few processes, each host with its own NATS connection. It prints how quickly they reconnected,
and exits with 1 if a host did not reconnect, a host was removed from routing, or a request failed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import uvloop

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.protocol.challenge import ChallengeResponder
from tests.bench.signer import Signer
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, identity_of, wait_until
from tests.support.paced_load import raise_priority
from tests.support.resources import metrics, pinned_gateway, raise_file_limit
from tests.support.servers import die_with, free_port

HEARTBEAT = 5.0
LEASE_SECONDS = 3 * HEARTBEAT
RECONNECT_TIMEOUT = 60.0
"""A generous timeout. The output reports the actual time."""
CLIENTS = 4
HEALTHY = 'smartgw_hosts{state="healthy"}'


class HostProcess:
    """A subprocess that runs either the apps of all hosts or the agents of some hosts."""

    def __init__(self, cluster: Cluster, ids: Sequence[str], port: int, *, agents: bool) -> None:
        plan = {
            "cluster": cluster.cluster_id,
            "bus": cluster.nats.url,
            "address": f"http://127.0.0.1:{port}",
            "ids": ids,
            "agents": agents,
        }
        parent = os.getpid()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.e2e.drills.nats_reconnect", "--part", json.dumps(plan)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: die_with(parent),
        )

    def reconnects(self) -> tuple[int, list[float]]:
        """Return the number of connected agents and the reconnect times since the last call."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        connected, times = json.loads(self._process.stdout.readline())
        return connected, times

    def stop(self) -> None:
        """Stop the process."""
        self._process.kill()
        self._process.communicate()


class Clients:
    """Sends requests to random apps on new connections, and monitors the hosts.

    Attributes:
        answers: the number of responses for each status.
        lost: the reason why each affected host was not routable when it was checked.
    """

    def __init__(self, gateway: Gateway, apps: Sequence[str]) -> None:
        self.answers: Counter[str] = Counter()
        self.lost: dict[str, str] = {}
        self._gateway = gateway
        self._apps = apps
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._send_requests, daemon=True) for _ in range(CLIENTS)
        ]
        self._threads.append(threading.Thread(target=self._monitor_hosts, daemon=True))
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop the clients after their current requests complete."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _send_requests(self) -> None:
        while not self._stopping.wait(0.02):
            try:
                answer = self._gateway.request(f"{random.choice(self._apps)}.{BASE_DOMAIN}")
                self.answers[str(answer.status)] += 1
            except Exception as error:
                self.answers[type(error).__name__] += 1

    def _monitor_hosts(self) -> None:
        while not self._stopping.wait(0.5):
            if metrics(self._gateway)[HEALTHY] < len(self._apps):
                for host_id, host in self._gateway.hosts().items():
                    if host["state"] != "healthy":
                        self.lost[host_id] = f"{host['reason']} {host['detail']}"


def run_outage(cluster: Cluster, crowd: Sequence[HostProcess], hosts: int, outage: float) -> str:
    """Restart NATS and summarize the reconnects. Raises TimeoutError if any are missing."""
    cluster.nats.kill()
    time.sleep(outage)
    cluster.nats.start()
    began, times = time.time(), list[float]()
    connected = 0

    def all_reconnected() -> bool:
        nonlocal connected
        connected = 0
        for agents in crowd:
            now, new_times = agents.reconnects()
            connected += now
            times.extend(new_times)
        return connected == hosts and len(times) >= hosts

    wait_until(all_reconnected, RECONNECT_TIMEOUT, lambda: f"all are back: {connected} of {hosts}")
    tenths = Counter(int(10 * (at - began)) for at in times)
    return (
        f"{outage:g} s without the bus: {hosts} back within {max(times) - began:.1f} s, "
        f"at most {max(tenths.values())} in 0.1 s"
    )


def drill(args: argparse.Namespace) -> bool:
    """Print the results and return whether the drill passed."""
    cluster = Cluster(enrolled=args.hosts)
    parts: list[HostProcess] = []
    clients = None
    try:
        with pinned_gateway(
            cluster, {"discovery": {"heartbeat_interval": HEARTBEAT, "max_missed_heartbeats": 3}}
        ) as gateway:
            ids = [cluster.new_host_id() for _ in range(args.hosts)]
            port, process_count = free_port(), args.processes
            parts.append(HostProcess(cluster, ids, port, agents=False))
            crowd = [
                HostProcess(cluster, ids[n::process_count], port, agents=True)
                for n in range(process_count)
            ]
            parts += crowd
            wait_until(
                lambda: metrics(gateway)[HEALTHY] == args.hosts,
                120,
                lambda: f"{args.hosts} hosts: {metrics(gateway)[HEALTHY]:g} are healthy",
            )
            for agents in crowd:
                agents.reconnects()
            clients = Clients(gateway, ids)
            for outage in args.outages:
                print(run_outage(cluster, crowd, args.hosts, outage), flush=True)
                time.sleep(
                    1.2 * LEASE_SECONDS
                )  # any host that has not sent a heartbeat has expired by now
            clients.stop()
        for reason, count in Counter(clients.lost.values()).items():
            print(f"{count} hosts: {reason}")
        failed = {key: count for key, count in clients.answers.items() if key != "200"}
        print(
            f"{len(clients.lost)} of {args.hosts} hosts lost their place, "
            f"{sum(failed.values())} of {clients.answers.total()} requests failed {failed or ''}"
        )
        return not clients.lost and not failed
    finally:
        if clients is not None:
            clients.stop()
        for part in parts:
            part.stop()
        cluster.stop()


# ---- subprocesses ----


class _App(Signer):
    """Answers challenges for all hosts, and every other request with 200."""

    def _respond(self, status: int, body: bytes) -> None:
        super()._respond(200 if status == 404 else status, body)


class _ReconnectRecorder(logging.Handler):
    """Records the time of each NATS reconnect from the SDK's log."""

    def __init__(self) -> None:
        super().__init__()
        self.times: list[float] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "nats: reconnected" in record.getMessage():
            self.times.append(record.created)


async def _run_apps(plan: dict[str, Any]) -> None:
    """Serve all apps and answer challenges as fast as separate machines would."""
    raise_priority()
    responders = {
        f"{plan['cluster']} {host_id}": ChallengeResponder(
            identity_of(host_id), host_id, plan["cluster"], {plan["address"]}.copy
        )
        for host_id in plan["ids"]
    }
    port = int(plan["address"].rpartition(":")[2])
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: _App(responders), "127.0.0.1", port, backlog=4096)
    await asyncio.Event().wait()


async def _run_agents(plan: dict[str, Any]) -> None:
    recorder = _ReconnectRecorder()
    logging.getLogger("smartgw_hosts").addHandler(recorder)
    logging.getLogger("smartgw_hosts").setLevel(logging.INFO)
    async with contextlib.AsyncExitStack() as stack:
        agents = [
            await stack.enter_async_context(
                HostAgent(
                    cluster=plan["cluster"],
                    host_id=host_id,
                    identity=identity_of(host_id),
                    address=plan["address"],
                    apps=[host_id],
                    nats_servers=[plan["bus"]],
                )
            )
            for host_id in plan["ids"]
        ]
        while await asyncio.to_thread(sys.stdin.readline):
            times, recorder.times = recorder.times, []
            connected = sum(agent.nats_connected for agent in agents)
            print(json.dumps([connected, times]), flush=True)


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("returning", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=1_000)
    parser.add_argument("--processes", type=int, default=4, help="that the hosts are in")
    parser.add_argument(
        "--outages", type=float, nargs="+", default=[0.0, 10.0], help="seconds, one after another"
    )
    parser.add_argument("--short", action="store_true", help="200 hosts, one restart")
    parser.add_argument("--part", help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if args.part:
        plan = json.loads(args.part)
        uvloop.run(_run_agents(plan) if plan["agents"] else _run_apps(plan))
        return 0
    if args.short:
        args.hosts = 200
        args.outages = [0.0]
    raise_file_limit()
    try:
        return 0 if drill(args) else 1
    except TimeoutError as error:
        print(f"FAILED: {error}")
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
