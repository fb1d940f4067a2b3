"""Measures how quickly gateways in three isolated clusters serve a verified domain.

In `python -m tests.e2e.drills.domain_clusters [--domains 20] [--gateways 2]`, each cluster is a
machine with NATS, Valkey, a resolver and gateways. A fourth machine runs the customers' DNS (Knot)
and web server. For each proof type, domains are claimed and fail their first check. The drill then
creates the requested record and checks again. It fails if a gateway serves a domain more than 2 s
after verification, or if a request to another app fails. Requires root, iproute2, Knot and BIND.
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
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file
from tests.support.networks import Machine, Network
from tests.support.paced_load import PacedTraffic
from tests.support.raw_peer import entry, write_list
from tests.support.resources import prioritize
from tests.support.servers import WAIT_TIMEOUT, Nats, Valkey, free_port

MAX_PROPAGATION_SECONDS = 2.0
CLUSTERS = {"eu": "10.18.0.1", "us": "10.18.0.2", "asia": "10.18.0.3"}
APP = "shop"
TENANTS = 4
"""The number of domains that are set up concurrently."""
POLL_INTERVAL = 0.1
"""Seconds between polls of the gateways. Measurements can be too high by this amount."""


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


class NamespacedGateway(Gateway):
    """A gateway in the network of the thread that starts it."""

    def command(self) -> list[str]:
        # A process forked from the nursery would inherit the nursery's network namespace.
        return ["env", *super().command()]


class ClusterSite:
    """One cluster on its machine."""

    def __init__(self, name: str, machine: Machine, nats: Nats, folder: Path, count: int) -> None:
        self.machine = machine
        self.cluster = Cluster(name, nats, enrolled=10)
        self.peer_addresses = [f"{CLUSTERS[name]}:{free_port()}" for _ in range(count)]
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

    def start(self) -> PacedTraffic:
        """Start the gateways and hosts, and return the background traffic to other apps."""
        instances = []
        for peer_address in self.peer_addresses:
            port = free_port()
            listen = {"http": [f"127.0.0.1:{port}", peer_address]}
            instances.append(NamespacedGateway(self.cluster, {**self._settings, "listen": listen}))
            instances[-1].port = port
        self.cluster.start(*instances)
        self.cluster.host(app=APP)
        for server in (*instances, *self._servers):
            prioritize(server.pid)
        return PacedTraffic(self.cluster, instances[0], rate=10)

    def stop(self) -> None:
        """Stop all servers."""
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
        nats_servers = {}
        for name, machine in machines.items():
            routes = ", ".join(
                f'"nats-route://{address}:6222"'
                for other, address in CLUSTERS.items()
                if other != name
            )
            with machine.inside():
                nats_servers[name] = Nats(
                    f"server_name: {name}\ncluster {{ name: all, "
                    f'listen: "{CLUSTERS[name]}:6222", routes: [{routes}] }}',
                    jetstream=True,
                )
                nats_servers[name].spawn()
        self.sites = []
        for name, machine in machines.items():
            with machine.inside():
                nats_servers[name].wait_ready()
                site = ClusterSite(name, machine, nats_servers[name], folder, gateways)
                self.stack.callback(site.stop)
                self.sites.append(site)
        write_list(
            folder / "clusters.json",
            *(
                entry(
                    s.cluster.cluster_id,
                    *(f"http://{peer_address}" for peer_address in s.peer_addresses),
                )
                for s in self.sites
            ),
        )
        self.others = []
        for site in self.sites:
            with site.machine.inside():
                self.others.append(site.start())
                self.stack.callback(self.others[-1].stop)
        self.gateways = [(s.machine, gateway) for s in self.sites for gateway in s.cluster.gateways]
        self.call_api(0, f"/api/v3/apps/{APP}", "PUT", {})
        wildcard = {"addresses": list(CLUSTERS.values())}
        self.call_api(0, "/api/v3/dns/app-wildcards", "PUT", wildcard)

    def call_api(self, number: int, path: str, method: str = "GET", body: object = None) -> Any:
        """Call a gateway's API."""
        machine, gateway = self.gateways[number % len(self.gateways)]
        with machine.inside():
            status, text = gateway.internal(path, method, body)
        assert status in (200, 201), text
        return json.loads(text)

    def count_not_serving(self, domain: str) -> int:
        """Return the number of gateways that do not serve a domain."""
        found = 0
        for machine, gateway in self.gateways:
            with machine.inside():
                found += gateway.request(domain).status != 200
        return found

    def set(self, record: Mapping[str, str], domain: str) -> None:
        """Create the record or file that a claim requires from the customer."""
        with self.customers.inside():
            if record["type"] == "file":
                self.web.files[record["name"].removeprefix("http://")] = record["value"]
                self.dns.change({}, {(domain, "A"): CUSTOMERS})
            else:
                value = record["value"] + "." * (record["type"] == "CNAME")
                self.dns.change({}, {(record["name"], record["type"]): value})

    def prove(self, proof: DomainProof, number: int) -> float:
        """Verify one domain and return the seconds until the last gateway serves it."""
        domain = f"{proof}-{number}.{ZONE}"
        path = f"/api/v3/apps/{APP}/domains/{domain}"
        claim = self.call_api(number, path, "PUT", {"mapped": True})
        poll(lambda: len(self.call_api(number, path)["checks"]) == len(CLUSTERS))
        assert self.count_not_serving(domain) == len(self.gateways)
        self.set(next(entry for entry in claim["expected"] if entry["proof"] == proof), domain)
        # Another gateway may verify the domain while this gateway is still checking it.
        checking = self.checks.submit(self.call_api, number + 1, f"{path}/check", "POST")
        poll(lambda: self.call_api(number, path)["served"])
        poll(lambda: not self.count_not_serving(domain))
        served = time.time()
        checking.result()
        return served - datetime.fromisoformat(self.call_api(number, path)["since"]).timestamp()


def poll(condition: Callable[[], object]) -> None:
    """Wait for a condition, polling slowly enough not to load the gateways."""
    until = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        assert time.monotonic() < until
        time.sleep(POLL_INTERVAL)


def drill(folder: Path, domains: int, gateways: int) -> bool:
    """Verify the domains and return whether all were served in time."""
    clusters = Clusters(folder, gateways)
    prioritize(os.getpid())
    good = 0
    with clusters.stack, ThreadPoolExecutor(TENANTS) as tenants:
        for other in clusters.others:
            other.phase()
        for proof in DomainProof:
            durations = sorted(tenants.map(partial(clusters.prove, proof), range(domains)))
            on_time = sum(seconds <= MAX_PROPAGATION_SECONDS for seconds in durations)
            good += on_time
            print(
                f"  {proof}: {on_time} of {domains} served by {len(clusters.gateways)} gateways "
                f"within {MAX_PROPAGATION_SECONDS:g} s, the slowest after {durations[-1]:.2f} s",
                flush=True,
            )
        phases = [other.phase() for other in clusters.others]
    for phase in phases:
        print(f"  other apps: {phase}")
    sent, lost = (sum(getattr(phase, name) for phase in phases) for name in ("sent", "lost"))
    expected = domains * len(DomainProof)
    print(f"{good} of {expected} domains in time, {lost} of {sent} requests of other apps failed")
    return good == expected and not lost


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if it passes."""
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
