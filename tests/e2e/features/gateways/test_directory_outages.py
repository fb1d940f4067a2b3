"""Directory failures of every kind under load, with a one-second grace period."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import pytest

from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import Cluster, Gateway, identity_of, seed_file, wait_until
from tests.support.processes.servers import Nats, free_port
from tests.support.services.directory_server import LiveValidator, chunked, http_response, list_text

IDS = ("c1", "c2")
APPS = tuple(f"app-{number}" for number in range(1, 9))
CLIENTS = 4
FAILURE_SECONDS = 0.5
GRACE_PERIOD = 1.0
POLL_INTERVAL = 0.2


class DirectoryScenario:
    """Two clusters under load and their validator. Records all failed requests."""

    def __init__(self, nats: Nats) -> None:
        self.validator = LiveValidator()
        self.requests = 0
        self.failures: list[str] = []
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self.clusters = [Cluster(cluster_id, nats) for cluster_id in IDS]
        self.gateways = [self._gateway(cluster) for cluster in self.clusters]
        for cluster in self.clusters:
            cluster.host(app=APPS)
        self._threads = [
            threading.Thread(target=self._load, args=(number,), daemon=True)
            for number in range(CLIENTS)
        ]

    def begin(self) -> None:
        """Publish the cluster list, then start the load."""
        self.validator.response = self.good()
        self.wait_for("fresh")
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        """Stop everything except NATS."""
        self._stopping.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(30)
        for cluster in self.clusters:
            cluster.stop()
        self.validator.close()

    def good(self, *extra_clusters: dict[str, Any]) -> bytes:
        """Return a valid directory response, optionally with extra clusters."""
        entries = [
            {
                "id": gateway.cluster.cluster_id,
                "gateways": [f"http://127.0.0.1:{gateway.port}"],
                "keys": [identity_of(gateway.cluster.cluster_id).public_key.text],
                "state": "active",
            }
            for gateway in self.gateways
        ]
        return http_response(list_text(*entries, *extra_clusters))

    def mode(self, gateway: Gateway) -> str:
        """Return the directory mode from a gateway's status."""
        return str(json.loads(gateway.internal("/api/v3/status")[1])["peers"]["mode"])

    def forwarded(self) -> int:
        """Return the number of requests forwarded between the gateways."""
        texts = [gateway.internal("/metrics")[1].decode() for gateway in self.gateways]
        counts = [
            re.search(r"^smartgw_forward_tokens_accepted_total (\S+)", text, re.MULTILINE)
            for text in texts
        ]
        return sum(int(float(count[1])) for count in counts if count is not None)

    def wait_for(self, *modes: str) -> None:
        """Wait until every gateway is in one of these modes."""
        within = GRACE_PERIOD + 3 * POLL_INTERVAL + 15
        for gateway in self.gateways:
            wait_until(partial(self._is_in, gateway, modes), within, str(modes))

    def _is_in(self, gateway: Gateway, modes: Sequence[str]) -> bool:
        return self.mode(gateway) in modes

    def _gateway(self, cluster: Cluster) -> Gateway:
        seed = seed_file(cluster.nats.folder / f"{cluster.cluster_id}.seed", cluster.cluster_id)
        peers = {
            "validators": [self.validator.url],
            "poll_interval": POLL_INTERVAL,
            "grace_period": GRACE_PERIOD,
        }
        # One gateway has workers, which get the directory from the control process.
        processes = {"workers": IDS.index(cluster.cluster_id) + 1}
        identity = {"seed_file": str(seed)}
        return cluster.gateway({"identity": identity, "peers": peers, "processes": processes})

    def _load(self, number: int) -> None:
        client: Downstream | None = None
        while not self._stopping.is_set():
            number += 1
            gateway = self.gateways[number // len(APPS) % 2]
            app = APPS[number % len(APPS)]
            try:
                if client is None or number % len(APPS) == 0:
                    if client is not None:
                        client.close()
                    client = gateway.downstream(timeout=35)
                host = f"{app}.smart-app.test"
                client.send(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                response = client.read_response()
                fault = (
                    "" if response.status == 200 else f"{response.status} {response.body[:200]!r}"
                )
            except Exception as error:
                client, fault = None, repr(error)
            with self._lock:
                self.requests += 1
                if fault:
                    self.failures.append(f"{app} at {gateway.cluster.cluster_id}: {fault}")
            time.sleep(0.002)
        if client is not None:
            client.close()


Failure = Callable[[DirectoryScenario], None]


def stopped(scenario: DirectoryScenario) -> None:
    """Refuse connections. The last list is used for the grace period, then owners are unknown."""
    scenario.validator.refuse()
    scenario.wait_for("grace", "unknown")
    time.sleep(FAILURE_SECONDS)
    scenario.wait_for("unknown")
    scenario.validator.listen()


def _answering(response_body: bytes | Sequence[bytes] | None) -> Failure:
    def fail(scenario: DirectoryScenario) -> None:
        scenario.validator.response = response_body
        scenario.wait_for("grace", "unknown")
        time.sleep(FAILURE_SECONDS)
        scenario.wait_for("unknown")

    return fail


def empty(scenario: DirectoryScenario) -> None:
    """Return a valid but empty list, which makes owners unknown immediately."""
    scenario.validator.response = http_response(list_text())
    scenario.wait_for("unknown")
    time.sleep(FAILURE_SECONDS / 4)


def changing(scenario: DirectoryScenario) -> None:
    """Change the list 100 times per second, sometimes including an unreachable cluster."""
    unreachable = {
        "id": "c3",
        "gateways": [f"http://127.0.0.1:{free_port()}"],
        "keys": [identity_of("c3").public_key.text],
        "state": "active",
    }
    lists = [
        scenario.good(),
        scenario.good(unreachable),
        scenario.good({**unreachable, "state": "gone"}),
    ]
    until, count = time.monotonic() + FAILURE_SECONDS, 0
    while time.monotonic() < until:
        scenario.validator.response = lists[count % len(lists)]
        count += 1
        time.sleep(0.01)


FAILURES: dict[str, Failure] = {
    "stopped": stopped,
    "silent": _answering(None),
    "brackets": _answering(http_response(b"[]")),
    "braces": _answering(http_response(b"{}")),
    "error-500": _answering(http_response(b"oops", 500)),
    "garbage": _answering(b"\x00\xffgarbage\r\n\r\n"),
    "ten-megabytes": _answering(chunked(10 << 20)),
    "empty": empty,
    "changing": changing,
}


@pytest.fixture(scope="module")
def scenario() -> Iterator[DirectoryScenario]:
    """Run two clusters under load."""
    nats = Nats(jetstream=True).start()
    try:
        scenario = DirectoryScenario(nats)
        try:
            scenario.begin()
            yield scenario
        finally:
            scenario.end()
    finally:
        nats.stop()


@pytest.mark.parametrize("name", FAILURES)
def test_directory_failure_fails_no_requests(scenario: DirectoryScenario, name: str) -> None:
    """A discovery failure never takes an app down.

    No request fails while the directory is stopped, changes 100 times a second, or returns [], {},
    a 500, garbage or 10 MB of data.
    """
    before = scenario.requests
    FAILURES[name](scenario)
    scenario.validator.response = scenario.good()
    scenario.wait_for("fresh")
    wait_until(lambda: scenario.requests > before)
    assert scenario.failures == []


def test_cluster_list_was_used_for_routing(scenario: DirectoryScenario) -> None:
    """While a list was available, requests went to each app's owner cluster."""
    assert scenario.forwarded() > 100
