"""Three clusters with networks of their own: how soon does each gateway serve a proven domain?

`python -m tests.e2e.drills.domain_clusters [--domains 20] [--gateways 2]`. Each cluster is a
machine with a NATS server, a Valkey, a resolver and gateways. One more has the customers' DNS, by
Knot, and their web server. For each proof as many domains are claimed and found wanting. Then the
record is set as the claim shows it, and checked. Fails if a gateway serves one later than 2 s after
the verdict, or if a request to another app fails meanwhile. Needs root, iproute2, Knot and BIND.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from smartgw.features.domains.proofs import DomainProof
from tests.e2e.drills.customers_dns import CUSTOMERS, ZONE, CustomersDns, RecursiveDns
from tests.e2e.drills.machine import first
from tests.e2e.drills.networks import Machine, Network
from tests.e2e.drills.paced import Paced
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file
from tests.support.raw_peer import entry, write_list
from tests.support.servers import PATIENCE, Nats, Valkey, free_port

WITHIN = 2.0
CLUSTERS = {"eu": "10.18.0.1", "us": "10.18.0.2", "asia": "10.18.0.3"}
APP = "shop"
TENANTS = 4
"""Domains that are set up at the same time."""
EVERY = 0.1
"""Seconds between two looks at what gateways serve; so much more is measured."""


class CustomersWeb:
    """The customers' web server: `files` by hostname and path."""

    def __init__(self) -> None:
        files: dict[str, str] = {}

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                found = files.get(self.headers["Host"] + self.path)
                self.send_response(404 if found is None else 200)
                self.end_headers()
                self.wfile.write((found or "").encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        self.files = files
        self._server = ThreadingHTTPServer((CUSTOMERS, 80), Handler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()


class OwnGateway(Gateway):
    """A gateway in the network of the thread that starts it."""

    def command(self) -> list[str]:
        # A fork of the nursery would have the nursery's network.
        return ["env", *super().command()]


class Side:
    """One cluster on its machine."""

    def __init__(self, name: str, machine: Machine, nats: Nats, folder: Path, count: int) -> None:
        self.machine = machine
        self.cluster = Cluster(name, nats, enrolled=10)
        self.links = [f"{CLUSTERS[name]}:{free_port()}" for _ in range(count)]
        seed = seed_file(folder / f"{name}.seed", f"cluster {name}")
        resolver = RecursiveDns().start()
        self._servers = (resolver, Valkey().start(), nats)
        self._settings: dict[str, Any] = {
            "base_domains": [BASE_DOMAIN],
            "peers": {"file": str(folder / "clusters.json")},
            "identity": {"seed_file": str(seed)},
            "redis": {"servers": [self._servers[1].url]},
            "state": {"bucket": "smartgw", "replicas": len(CLUSTERS)},
            "dns": {"listen": [f"{CLUSTERS[name]}:53"]},
            "domains": {
                "resolvers": [f"127.0.0.1:{resolver.port}"],
                "private_networks": [Network.addresses],
            },
        }

    def start(self) -> Paced:
        """Start the gateways and hosts; returns the traffic of other apps."""
        made = []
        for link in self.links:
            port = free_port()
            listen = {"http": [f"127.0.0.1:{port}", link]}
            made.append(OwnGateway(self.cluster, {**self._settings, "listen": listen}))
            made[-1].port = port
        self.cluster.start(*made)
        self.cluster.host(app=APP)
        for server in (*made, *self._servers):
            first(server.pid)
        return Paced(self.cluster, made[0], rate=10)

    def stop(self) -> None:
        """End all."""
        self.cluster.stop()
        for server in self._servers:
            server.stop()


class Clusters:
    """All clusters, and the customers."""

    def __init__(self, folder: Path, gateways: int) -> None:
        self.stack = contextlib.ExitStack()
        self.checks = ThreadPoolExecutor(TENANTS)
        network = Network()
        self.customers = network.machine(CUSTOMERS)
        delegated = {BASE_DOMAIN: tuple(CLUSTERS.values())}
        with self.customers.inside():
            self.dns = self.stack.enter_context(CustomersDns(CUSTOMERS, delegated))
            self.web = CustomersWeb()
        machines = {name: network.machine(address) for name, address in CLUSTERS.items()}
        buses = {}
        for name, machine in machines.items():
            routes = ", ".join(
                f'"nats-route://{address}:6222"'
                for other, address in CLUSTERS.items()
                if other != name
            )
            with machine.inside():
                buses[name] = Nats(
                    f"server_name: {name}\ncluster {{ name: all, "
                    f'listen: "{CLUSTERS[name]}:6222", routes: [{routes}] }}',
                    jetstream=True,
                )
                buses[name].spawn()
        self.sides = []
        for name, machine in machines.items():
            with machine.inside():
                buses[name].wait_ready()
                side = Side(name, machine, buses[name], folder, gateways)
                self.stack.callback(side.stop)
                self.sides.append(side)
        write_list(
            folder / "clusters.json",
            *(
                entry(s.cluster.cluster_id, *(f"http://{link}" for link in s.links))
                for s in self.sides
            ),
        )
        self.others = []
        for side in self.sides:
            with side.machine.inside():
                self.others.append(side.start())
                self.stack.callback(self.others[-1].stop)
        self.gateways = [(s.machine, gateway) for s in self.sides for gateway in s.cluster.gateways]
        self.ask(0, f"/api/v3/apps/{APP}", "PUT", {})
        wildcard = {"addresses": list(CLUSTERS.values())}
        self.ask(0, "/api/v3/dns/app-wildcards", "PUT", wildcard)

    def ask(self, number: int, path: str, method: str = "GET", body: object = None) -> Any:
        """Ask the API of a gateway."""
        machine, gateway = self.gateways[number % len(self.gateways)]
        with machine.inside():
            status, text = gateway.internal(path, method, body)
        assert status in (200, 201), text
        return json.loads(text)

    def without(self, domain: str) -> int:
        """How many gateways do not serve a domain."""
        found = 0
        for machine, gateway in self.gateways:
            with machine.inside():
                found += gateway.ask(domain).status != 200
        return found

    def set(self, record: Mapping[str, str], domain: str) -> None:
        """Do what a claim asks its customer for."""
        with self.customers.inside():
            if record["type"] == "file":
                self.web.files[record["name"].removeprefix("http://")] = record["value"]
                self.dns.change({}, {(domain, "A"): CUSTOMERS})
            else:
                value = record["value"] + "." * (record["type"] == "CNAME")
                self.dns.change({}, {(record["name"], record["type"]): value})

    def prove(self, proof: DomainProof, number: int) -> float:
        """Bring one domain; returns the seconds from the verdict to the last gateway."""
        domain = f"{proof}-{number}.{ZONE}"
        path = f"/api/v3/apps/{APP}/domains/{domain}"
        claim = self.ask(number, path, "PUT", {"mapped": True})
        poll(lambda: len(self.ask(number, path)["checks"]) == len(CLUSTERS))
        assert self.without(domain) == len(self.gateways)
        self.set(next(one for one in claim["expected"] if one["proof"] == proof), domain)
        # The verdict may come by what another gateway sees while this one still looks.
        checking = self.checks.submit(self.ask, number + 1, f"{path}/check", "POST")
        poll(lambda: self.ask(number, path)["served"])
        poll(lambda: not self.without(domain))
        served = time.time()
        checking.result()
        return served - datetime.fromisoformat(self.ask(number, path)["since"]).timestamp()


def poll(condition: Callable[[], object]) -> None:
    """Wait for what gateways tell, and leave them the time to do it."""
    until = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < until
        time.sleep(EVERY)


def drill(folder: Path, domains: int, gateways: int) -> bool:
    """Bring the domains; tells whether all was in time."""
    clusters = Clusters(folder, gateways)
    first(os.getpid())
    good = 0
    with clusters.stack, ThreadPoolExecutor(TENANTS) as tenants:
        for other in clusters.others:
            other.phase()
        for proof in DomainProof:
            took = sorted(tenants.map(partial(clusters.prove, proof), range(domains)))
            within = sum(seconds <= WITHIN for seconds in took)
            good += within
            print(
                f"  {proof}: {within} of {domains} served by {len(clusters.gateways)} gateways "
                f"within {WITHIN:g} s, the slowest after {took[-1]:.2f} s",
                flush=True,
            )
        phases = [other.phase() for other in clusters.others]
    for phase in phases:
        print(f"  other apps: {phase}")
    sent, lost = (sum(getattr(phase, name) for phase in phases) for name in ("sent", "lost"))
    wanted = domains * len(DomainProof)
    print(f"{good} of {wanted} domains in time, {lost} of {sent} requests of other apps failed")
    return good == wanted and not lost


def main(argv: Sequence[str]) -> int:
    """Run it; 0 when all is as it must be."""
    parser = argparse.ArgumentParser(
        "domain_clusters", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--domains", type=int, default=20, help="for each proof")
    parser.add_argument("--gateways", type=int, default=2, help="of each cluster")
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as folder:
        return 0 if drill(Path(folder), args.domains, args.gateways) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
