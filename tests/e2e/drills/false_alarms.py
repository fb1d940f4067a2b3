"""Checks that routine deploys, restarts and scanner traffic raise no critical problems.

`python -m tests.e2e.drills.false_alarms [--minutes 15] [--short]` runs two clusters of two gateways
on a shared state. In 15 minutes it performs 100 deploys, each of which changes an app's record and
restarts its two hosts one at a time, every fourth without deregistering. Gateways restart
gracefully 20 times. Clients pick gateways as a load balancer would, and one client scans for
hostnames. The drill prints its result last and exits with 1 if a gateway listed a critical problem.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.federation import Federation
from tests.support.gateway import BASE_DOMAIN, Gateway, Host
from tests.support.generations import signal_and_wait
from tests.support.raw_http import InvalidResponse
from tests.support.servers import free_port
from tests.support.state_stores import BUCKET

CLUSTERS = ("c1", "c2")
APPS = 6
"""The number of apps per cluster."""
DEPLOY_SECONDS = 9.0
RESTART_SECONDS = 44.0
SETTINGS = {
    "state": {"bucket": BUCKET},
    "processes": {"shutdown_delay": 1.0, "drain_timeout": 5.0},
    "discovery": {"heartbeat_interval": 1.0, "max_missed_heartbeats": 15},
}


class RoutineActivity:
    """Simulates routine activity in threads until it is stopped."""

    def __init__(self, clusters: Federation) -> None:
        self._clusters = clusters
        self._up = [item for cluster in clusters.clusters.values() for item in cluster.gateways]
        self._hosts = {
            app: [clusters.host(cluster, app) for _ in range(2)]
            for cluster in CLUSTERS
            for app in [clusters.app(cluster) for _ in range(APPS)]
        }
        self._deploys = itertools.cycle(self._hosts)
        self.stopping = threading.Event()
        self.counts: Counter[str] = Counter()
        self.problems: dict[tuple[str, str], str] = {}
        """The message of every problem that was listed, keyed by severity and ID."""

    def run(self, seconds: float) -> None:
        """Run the simulation for the given number of seconds."""
        tasks = [
            (self._deploy, DEPLOY_SECONDS),
            (self._restart, RESTART_SECONDS),
            (self._visit, 0.05),
            (self._scan, 0.1),
            (self._collect_problems, 0.5),
        ]
        threads = [threading.Thread(target=self._repeat, args=task) for task in tasks]
        for thread in threads:
            thread.start()
        self.stopping.wait(seconds)
        self.stopping.set()
        for thread in threads:
            thread.join()
        self._collect_problems()

    def _repeat(self, task: Callable[[], None], interval: float) -> None:
        due = time.monotonic() + interval
        while not self.stopping.wait(max(0.0, due - time.monotonic())):
            due += interval
            task()

    # ---- operator actions ----

    def _deploy(self) -> None:
        """Restart both hosts of an app and update the app's record."""
        app = next(self._deploys)
        number = self.counts["deploys"]
        record = {"labels": {"release": f"{number}"}}
        with suppress(OSError):  # the gateway has just started to restart
            self._up[0].internal(f"/api/v3/apps/{app}", "PUT", record)
        for index, host in enumerate(self._hosts[app]):
            self.counts["hosts restarted"] += 1
            self._hosts[app][index] = self._restart_host(
                host, graceful=self.counts["hosts restarted"] % 4
            )
        self.counts["deploys"] += 1

    def _restart_host(self, host: Host, *, graceful: int) -> Host:
        cluster = host.cluster
        if graceful:
            host.stop()
        else:
            cluster.heartbeating.discard(host)
            host.upstream.close()
        cluster.hosts.remove(host)
        # Roughly the startup time of a small program.
        time.sleep(0.5)
        restarted = cluster.host(app=host.apps, host_id=host.host_id, wait=False)
        self.stopping.wait(2.0)
        return restarted

    def _restart(self) -> None:
        """Remove a gateway from the simulated load balancer and restart it gracefully."""
        gateway = self._up.pop(0)
        signal_and_wait(gateway)
        gateway.start()
        self._up.append(gateway)
        self.counts["gateways restarted"] += 1

    # ---- client actions ----

    def _visit(self) -> None:
        app = random.choice([*self._hosts])
        self.counts["requests"] += 1
        status = self._request(f"{app}.{BASE_DOMAIN}", "/")
        self.counts["failed requests"] += status != 200

    def _scan(self) -> None:
        name = f"{random.choice(('admin', 'vpn', 'mail', 'test'))}{random.randrange(10_000)}"
        target = random.choice(("/", "/wp-login.php", "/.env", "/a/../../etc/passwd"))
        self.counts["scans"] += 1
        self._request(f"{name}.{random.choice((BASE_DOMAIN, 'example.com'))}", target)

    def _request(self, hostname: str, target: str) -> int:
        with suppress(OSError, InvalidResponse):
            return random.choice(self._up[:3]).request(hostname, target).status
        return 0

    # ---- reported problems ----

    def _collect_problems(self) -> None:
        for gateway in self._up[:3]:
            with suppress(OSError):
                listed = json.loads(gateway.internal("/api/v3/problems")[1])["problems"]
                self.counts["polls"] += 1
                for item in listed:
                    self.problems.setdefault((item["severity"], item["id"]), item["message"])


def second_gateways(clusters: Federation) -> Sequence[Gateway]:
    """Start a second gateway in each cluster and list it in the directory."""
    ports = {item: free_port() for item in CLUSTERS}
    for item, port in ports.items():
        clusters.urls[item].append(clusters._url(item, port))
    clusters.update_directory()
    return [clusters.start(item, port) for item, port in ports.items()]


def main(argv: Sequence[str]) -> int:
    """Run the simulation and print the reported problems."""
    parser = argparse.ArgumentParser("noise", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=15.0)
    parser.add_argument("--short", action="store_true", help="for 2 minutes, at the same pace")
    args = parser.parse_args(argv)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="smartgw-noise-"))
        settings = {**SETTINGS}
        clusters = stack.enter_context(
            Federation(Path(folder), CLUSTERS, settings=settings, jetstream=True)
        )
        second_gateways(clusters)
        day = RoutineActivity(clusters)
        day.run(120.0 if args.short else 60 * args.minutes)
    for (severity, kind), message in sorted(day.problems.items()):
        print(f"{severity:<9} {kind}: {message}")
    critical = sum(severity == "critical" for severity, _ in day.problems)
    summary = ", ".join(f"{count:,} {label}" for label, count in day.counts.items())
    print(f"{critical} critical problems; {summary}")
    return 1 if critical else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
