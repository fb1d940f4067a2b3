"""Hosts reject writes that their cluster does not own, with real sidecars."""

import json
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

from smartgw_hosts.ownership.clusters import directory_hash, owner
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clients.raw_peer import entry, write_list
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Sidecar,
    seed_file,
    wait_until,
)
from tests.support.processes.servers import WAIT_TIMEOUT

IDS = ("c1", "c2")
PREVIOUS_CLUSTER_IDS = ("c1", "c2", "c3")
"""The cluster IDs in an outdated list."""
C2_APP = next(
    app
    for app in (f"shop-{n}" for n in range(100))
    if owner(app, IDS) == "c2" and owner(app, PREVIOUS_CLUSTER_IDS) == "c1"
)
"""An app that c1 used to own and c2 owns now. Both clusters have a host for it."""
HOSTNAME = f"{C2_APP}.{BASE_DOMAIN}"


class GuardedSidecar(Sidecar):
    """A `smartgw host` process that fetches the cluster list from the given gateway."""

    def __init__(self, cluster: Cluster, to_port: int, directory_gateway: Gateway) -> None:
        super().__init__(cluster, cluster.new_host_id(), [C2_APP], to_port)
        self.directory_gateway = directory_gateway

    def command(self) -> list[str]:
        words = [word for word in super().command() if word != "--raw"]
        return [*words, "--gateway", f"http://127.0.0.1:{self.directory_gateway.internal_port}"]

    def write(self) -> RawResponse:
        """Send a write directly to the sidecar and return the response."""
        with Downstream(("127.0.0.1", self.port)) as client:
            client.send(
                f"POST /w HTTP/1.1\r\nHost: {HOSTNAME}\r\nContent-Length: 0\r\n\r\n".encode()
            )
            return client.read_response("POST")


class TwoClusters:
    """Clusters c1 and c2, each with one host.

    Every gateway has its own directory file, so c1's two gateways can disagree. The c1 host gets
    its list from `up_to_date`, not from `stale`.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.c1 = Cluster("c1")
        self.c2 = Cluster("c2", self.c1.nats)
        self.c2_gateway = self.gateway(self.c2, "theirs")
        self.up_to_date = self.gateway(self.c1, "knowing")
        self.stale = self.gateway(self.c1, "stale")
        self.apps = {name: Upstream(serve) for name in IDS}
        self.hosts = {
            "c1": GuardedSidecar(self.c1, self.apps["c1"].port, self.up_to_date),
            "c2": GuardedSidecar(self.c2, self.apps["c2"].port, self.c2_gateway),
        }

    def gateway(self, cluster: Cluster, name: str) -> Gateway:
        """Start a gateway whose list initially contains only its own cluster."""
        cluster_id = cluster.cluster_id
        peers = write_list(self.folder / f"{name}.json", entry(cluster_id, "http://127.0.0.1:1"))
        seed = seed_file(self.folder / f"{name}.seed", f"cluster {cluster_id}")
        return cluster.gateway(
            {"peers": {"file": str(peers)}, "identity": {"seed_file": str(seed)}}
        )

    def set_cluster_list(self, name: str, ids: Sequence[str] = IDS) -> None:
        """Give a gateway a list of these clusters. Nothing listens at c3's address."""
        clusters = (
            entry("c1", f"http://127.0.0.1:{self.up_to_date.port}"),
            entry("c2", f"http://127.0.0.1:{self.c2_gateway.port}"),
            entry("c3", "http://127.0.0.1:1"),
        )
        chosen = [cluster for cluster in clusters if cluster["id"] in ids]
        write_list(self.folder / f"{name}.json", *chosen)

    def take_writes(self) -> list[str]:
        """Return the clusters that have handled writes since the last call."""
        cluster_ids = [name for name in IDS for _ in self.apps[name].requests]
        for app in self.apps.values():
            app.requests.clear()
        return cluster_ids

    def stop(self) -> None:
        for host in self.hosts.values():
            host.stop()
        for app in self.apps.values():
            app.close()
        self.c2.stop()
        self.c1.stop()


@pytest.fixture(scope="module")
def shared_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoClusters]:
    """The two clusters, shared by all tests."""
    instance = TwoClusters(tmp_path_factory.mktemp("two"))
    try:
        instance.set_cluster_list("theirs")
        instance.set_cluster_list("knowing")
        for gateway in (instance.c2_gateway, instance.up_to_date):
            wait_until(partial(has_cluster_list, gateway, IDS), description="the full list to load")
        for host in instance.hosts.values():
            host.start()
        yield instance
    finally:
        instance.stop()


@pytest.fixture
def two_clusters(shared_clusters: TwoClusters) -> TwoClusters:
    """Reset the clusters so that the c1 host and all gateways but `stale` know the owner."""
    shared_clusters.set_cluster_list("stale", PREVIOUS_CLUSTER_IDS)
    wait_until(
        partial(has_cluster_list, shared_clusters.stale, PREVIOUS_CLUSTER_IDS),
        description="the stale list to load",
    )
    wait_until(
        lambda: shared_clusters.hosts["c1"].write().status == 421,
        description="the host has the list",
    )
    shared_clusters.take_writes()
    return shared_clusters


def has_cluster_list(gateway: Gateway, ids: Sequence[str]) -> bool:
    """Return whether the gateway's list contains these clusters."""
    status, body = gateway.internal("/api/v3/discovery/clusters")
    return status == 200 and json.loads(body)["directory_hash"] == directory_hash(ids)


def test_host_rejects_writes_based_on_its_gateways_list(two_clusters: TwoClusters) -> None:
    """A host outside the owner cluster responds with 421 and does not run the write."""
    answer = two_clusters.hosts["c1"].write()
    assert answer.status == 421
    assert answer.header("x-smartgw-owner") == f"c2; directory={directory_hash(IDS)}"
    assert two_clusters.hosts["c2"].write().status == 200
    assert two_clusters.take_writes() == ["c2"]


def test_a_write_follows_the_421_to_the_owner(two_clusters: TwoClusters) -> None:
    """On a marked 421, the gateway refreshes its list and retries once at the owner."""
    answers: list[RawResponse] = []

    def write() -> None:
        answers.append(two_clusters.stale.request(HOSTNAME, "/w", "POST", body=b"once"))

    writer = threading.Thread(target=write)
    writer.start()
    time.sleep(0.3)  # by now the host has rejected the write and the gateway is polling
    two_clusters.set_cluster_list("stale")
    writer.join(WAIT_TIMEOUT)
    (answer,) = answers
    assert answer.status == 200
    assert answer.header_values("x-smartgw-owner") == []
    assert two_clusters.take_writes() == ["c2"]


def test_421_without_a_newer_list_becomes_503(two_clusters: TwoClusters) -> None:
    """Without a newer list the client gets 503, and the write runs nowhere."""
    answer = two_clusters.stale.request(HOSTNAME, "/w", "POST", body=b"once")
    assert answer.status == 503
    assert json.loads(answer.body)["error"]["reason"] == "owner_mismatch"
    assert answer.header_values("x-smartgw-owner") == []
    assert two_clusters.take_writes() == []


def test_reads_are_served_anywhere(two_clusters: TwoClusters) -> None:
    """Only writes are guarded, so a gateway with a stale list still serves reads."""
    assert two_clusters.stale.request(HOSTNAME).status == 200
    assert two_clusters.take_writes() == ["c1"]
