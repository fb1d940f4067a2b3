"""Overlapping changes on several gateways while NATS servers are killed."""

import asyncio
import json
import random
import threading
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from smartgw.state import jetstream
from tests.support.gateways.config_changes import (
    apply,
    gateway_reports,
    gateways_with_shared_state,
    respond_with,
)
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.state.jetstream_api import jetstream_request
from tests.support.state.state_stores import BUCKET, NatsCluster

pytestmark = pytest.mark.slow

APPS = [f"app-{number}" for number in range(200)]
Observations = list[tuple[str, int]]
"""One client's observations in order: an app and the number of the change that set its rules."""


class AtomicityCheck:
    """Writes numbered changes. Each puts its number in some rules and registers a marker app."""

    def __init__(self) -> None:
        self.written: dict[int, list[str]] = {0: APPS}
        self.answers: dict[int, int] = {}
        self.observations: list[Observations] = []
        self.ended = threading.Event()
        self._numbers = count(1)

    def write(self, gateway: Gateway) -> None:
        while not self.ended.wait(0.1):
            number = next(self._numbers)
            apps = self.written[number] = random.sample(APPS, random.choice((1, 10, 100, 200)))
            marker = {"label": APPS[0]} if number % 7 == 0 else {}
            change = {
                "apps": {f"mark-{number}": marker},
                "rules": dict.fromkeys(apps, respond_with(number)),
            }
            self.answers[number], _ = gateway.internal("/api/v3/changes", "POST", change)
            if self.answers[number] == 503:
                time.sleep(1)  # the Retry-After value

    def observe(self, gateway: Gateway) -> None:
        observations: Observations = []
        self.observations.append(observations)
        with gateway.downstream() as client:
            while not self.ended.is_set():
                app = random.choice(APPS)
                client.send(f"GET / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\n\r\n".encode())
                observations.append((app, int(client.read_response("GET").body)))

    def wait_for_accepted_changes(self) -> None:
        def accepted() -> int:
            return list(self.answers.values()).count(200)

        before = accepted()
        wait_until(lambda: accepted() >= before + 10, 90, lambda: self.answers)

    def stored(self, gateway: Gateway) -> dict[int, int]:
        """Return the revision of each stored change."""
        found = {0: 0}
        for number in self.answers:
            status, text = gateway.internal(f"/api/v3/apps/mark-{number}")
            if status == 200:
                found[number] = int(json.loads(text)["etag"].partition("-")[0])
        return found

    def count_partial_reads(self, stored: dict[int, int]) -> int:
        """Count the reads that miss a change which the same client had already partly seen."""
        revisions = defaultdict(list)
        for number in sorted(stored, key=stored.__getitem__):
            for app in self.written[number]:
                revisions[app].append(stored[number])
        found = 0
        for observations in self.observations:
            newest = 0
            for app, number in observations:
                revision = stored.get(number, -1)
                newest = max(newest, revision)
                found += revision != revisions[app][bisect_right(revisions[app], newest) - 1]
        return found


def wait_for_common_version(gateways: list[Gateway]) -> None:
    """Wait until all gateways have acknowledged one version."""

    def reported_versions() -> set[tuple[str, str, str]]:
        rows = (row for gateway in gateways for row in gateway_reports(gateway).values())
        return {(row["status"], row["mode"], row["version"]) for row in rows}

    wait_until(
        lambda: [item[:2] for item in reported_versions()] == [("acked", "live")],
        60,
        reported_versions,
    )


@pytest.fixture
def nats_cluster() -> Iterator[NatsCluster]:
    servers = NatsCluster()
    try:
        asyncio.run(servers.start())
        request = jetstream.create_bucket_request(BUCKET, 3)
        wait_until(lambda: "config" in jetstream_request(servers.all[0], *request))
        yield servers
    finally:
        servers.stop()


@pytest.fixture
def gateways(nats_cluster: NatsCluster, tmp_path: Path) -> Iterator[list[Gateway]]:
    settings = [
        {"nats": {"servers": nats_cluster.servers}, "processes": {"workers": workers}}
        for workers in (1, 2)
    ]
    with gateways_with_shared_state(tmp_path, *settings, nats=nats_cluster.all[0]) as gateways:
        yield gateways


def test_no_client_sees_a_partial_change(
    gateways: list[Gateway], nats_cluster: NatsCluster
) -> None:
    """In addition, accepted changes are stored and rejected changes are not."""
    apply(gateways[0], apps={app: {} for app in APPS})
    apply(gateways[0], rules=dict.fromkeys(APPS, respond_with(0)))
    check = AtomicityCheck()
    with ThreadPoolExecutor(2 * len(gateways)) as pool:
        clients = [pool.submit(check.write, gateway) for gateway in gateways]
        clients += [pool.submit(check.observe, gateway) for gateway in gateways]
        try:
            check.wait_for_accepted_changes()
            for server in nats_cluster.all:
                server.kill()
                check.wait_for_accepted_changes()
                server.start()
                check.wait_for_accepted_changes()
        finally:
            check.ended.set()
    for client in clients:
        client.result()
    wait_for_common_version(gateways)
    stored = check.stored(gateways[-1])
    assert all(check.observations)
    assert check.count_partial_reads(stored) == 0
    assert set(check.answers.values()) - {503} == {200, 409}
    for number, status in check.answers.items():
        if status != 503:
            assert (number in stored) == (status == 200), (number, status)
