"""Restarts every NATS server and gateway of three clusters, one at a time, under load.

`python -m tests.e2e.drills.restarts [--rounds 1] [--clients 2]` kills and restarts the NATS servers
and has the gateways hand over to new generations while writes continue. It prints how many requests
were lost, how many acknowledged writes survived, and whether all gateways have the same digest. It
exits with 1 if anything was lost.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import register
from smartgw.state import jetstream
from smartgw.state.interface import StateUnavailable
from smartgw.state.kinds import encode, key_of
from tests.e2e.drills.handover import start_load
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Host, Publisher, wait_until
from tests.support.generations import Successor, clean_up_gateways, exit_code, gateway_with_handover
from tests.support.state_stores import BUCKET, GatewayStore, NatsCluster

LABEL = "everywhere"


class Writer:
    """Continuously updates apps in the shared state from a thread, as a gateway would."""

    def __init__(self, servers: Sequence[str]) -> None:
        self._servers = servers
        self.stored: dict[str, int] = {}
        self.refused = 0
        self.digest = ""
        self._done = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))
        self._thread.start()

    def stop(self) -> None:
        """Stop writing and record the digest of the final state."""
        self._done.set()
        self._thread.join()

    async def _run(self) -> None:
        gateway = GatewayStore(self._servers, name="writer", replicas=3)
        await gateway.start()
        number = 0
        while not self._done.is_set():
            app_id = f"app-{number % 200}"
            try:
                await gateway.store.write(register(app_id=app_id, limit=number + 1))
            except StateUnavailable:
                self.refused += 1
                await asyncio.sleep(0.1)
            else:
                self.stored[app_id] = number + 1
                number += 1
            await asyncio.sleep(0.01)
        while not gateway.store.live:  # noqa: ASYNC110 - there is no event to wait on
            await asyncio.sleep(0.05)
        await asyncio.sleep(1.0)
        state = gateway.store.state
        self.digest = state.digest
        for app_id, limit in self.stored.items():
            app = get_app(state, app_id)
            # A write that timed out may have been stored anyway.
            assert app is not None, app_id
            assert app.limit is not None, app_id
            assert app.limit >= limit, app_id
        await gateway.stop()


class ClusterUnderLoad:
    """One cluster with its gateway generations, its host and its load generator."""

    def __init__(self, number: int, servers: NatsCluster, args: argparse.Namespace) -> None:
        self.cluster = Cluster(f"c{number}", servers.all[number])
        preferred = servers.servers[number:] + servers.servers[:number]
        changes: dict[str, dict[str, Any]] = {
            "nats": {"servers": preferred},
            "state": {"bucket": BUCKET, "replicas": 3},
            "processes": {"shutdown_delay": 0, "drain_timeout": 3.0},
        }
        self.generations: list[Gateway] = [gateway_with_handover(self.cluster, changes)]
        self.host = Host(self.cluster, self.cluster.new_host_id(), [f"app-of-{number}"])
        app = register(app_id=self.host.app, label=f"{LABEL}-{number}")
        self.cluster.publisher.publish(jetstream.subject(BUCKET, key_of(app)), encode(app))
        load_options = argparse.Namespace(handler_ms=0, clients=args.clients, keeping=args.clients)
        hostname = f"{LABEL}-{number}.{BASE_DOMAIN}"
        self.load = start_load(self.generations[0], self.host, load_options, hostname)
        self.cluster.gateways = [self.generations[0]]
        self.cluster.hosts.append(self.host)
        self.cluster.heartbeating.add(self.host)
        self.host.publish()
        self.cluster.wait_healthy(self.host)
        self.load.advance()
        self._report_reader = threading.Thread(target=self.load.read_reports)
        self._report_reader.start()

    @property
    def gateway(self) -> Gateway:
        """The generation that is currently serving."""
        return self.generations[-1]

    def readiness(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.gateway.internal("/readyz")[1])
        return found

    def hand_over(self) -> None:
        """Start the next generation and wait for the previous one to exit."""
        before = self.gateway
        self.generations.append(Successor(before).start())
        self.cluster.gateways = [self.gateway]
        assert exit_code(before, 30.0) == 0

    def finish(self) -> dict[str, Any]:
        """Stop the load and return its results."""
        self.load.advance()
        self._report_reader.join()
        return self.load.now

    def stop(self) -> None:
        """Stop all processes."""
        self.load.process.kill()
        self.load.process.communicate()
        self.cluster.gateways = []
        clean_up_gateways(*reversed(self.generations))
        self.cluster.stop()


@contextlib.contextmanager
def clusters(args: argparse.Namespace) -> Iterator[tuple[NatsCluster, list[ClusterUnderLoad]]]:
    """Run three gateway clusters on a three-server NATS cluster."""
    servers = NatsCluster()
    sites: list[ClusterUnderLoad] = []
    try:
        asyncio.run(servers.start())
        sites += (ClusterUnderLoad(number, servers, args) for number in range(3))
        yield servers, sites
    finally:
        for site in sites:
            site.stop()
        servers.stop()


def all_in_sync(sites: list[ClusterUnderLoad]) -> bool:
    """Return whether every gateway is receiving state changes."""
    return all(site.readiness()["degraded"] == [] for site in sites)


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether nothing was lost."""
    with clusters(args) as (servers, sites):
        writer = Writer(servers.servers)
        try:
            for _ in range(args.rounds):
                for number, (server, site) in enumerate(zip(servers.all, sites, strict=True)):
                    time.sleep(2.0)
                    server.kill()
                    time.sleep(2.0)
                    server.start()
                    site.cluster.publisher.close()
                    site.cluster.publisher = Publisher(server.port)
                    wait_until(
                        lambda: all_in_sync(sites), timeout=60.0, description="all follow again"
                    )
                    print(f"bus server {number} restarted", flush=True)
                for number, site in enumerate(sites):
                    time.sleep(1.0)
                    site.hand_over()
                    print(f"gateway {number} handed over", flush=True)
        finally:
            writer.stop()
        wait_until(
            lambda: all(site.readiness()["state"]["digest"] == writer.digest for site in sites),
            description="one digest",
        )
        results = [site.finish() for site in sites]
    lost = sum(result["lost"] for result in results)
    for result in results:
        if result["why"]:
            print(result["why"])
    total_requests = sum(result["answered"] for result in results) + lost
    return (
        f"{lost} of {total_requests} requests lost, {len(writer.stored)} apps as last acknowledged "
        f"({writer.refused} writes refused meanwhile), one digest at three gateways"
    ), not lost


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("restarts", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--clients", type=int, default=2, help="of each kind, for each gateway")
    figure, good = drill(parser.parse_args(argv))
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
