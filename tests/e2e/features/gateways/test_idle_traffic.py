"""Idle gateways leave NATS alone, and resume their checks when a message is late."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw_hosts.nats_client.client import NatsClient
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import drain
from tests.support.state.nats_faults import (
    PartitionableNats,
    Traffic,
    degraded_servers,
    nats_status,
)
from tests.support.state.state_stores import BUCKET, until

REPLICATED = {"state": {"bucket": BUCKET, "replicas": 3}}
GATEWAYS = 2
PERIODS = 2
"""The number of intervals between two reports during which messages are counted."""
ALLOWED_PER_GATEWAY = {
    "report": PERIODS + 1,
    "test write": PERIODS + 1,
    "$JS.API.CONSUMER.MSG": 2,  # each watcher renews its request every 30 s
    "$JS.API.DIRECT.GET": 3,  # the usage bucket's flag, every 10 s
}
"""All that an idle gateway may publish. Measure `./run bench growth` before adding to this,
because NATS copies a request to the JetStream API, about 4 kB, to every server.
"""


@pytest.fixture
def nats() -> Iterator[PartitionableNats]:
    servers = PartitionableNats(advertise=False)
    try:
        yield servers.start()
    finally:
        servers.stop()


def replicas(gateway: Gateway) -> list[str]:
    buckets = nats_status(gateway)["buckets"]
    return sorted(replica["state"] for bucket in buckets for replica in bucket["replicas"])


def wait_for_replicas(gateway: Gateway) -> None:
    wait_until(lambda: replicas(gateway) == ["current"] * 4 + ["leader"] * 2)


def kind_of(subject: str) -> str:
    if subject.endswith(".report"):
        return "report"
    if subject == f"$KV.{BUCKET}.turn":
        return "test write"
    return ".".join(subject.split(".")[:4])


async def count_messages(url: str) -> Counter[str]:
    """Count what the gateways publish, from their next reports on."""
    counts: Counter[str] = Counter()
    listener = NatsClient([url], name="listener")
    for pattern in ("smartgw.>", "$KV.>", "$JS.API.>"):
        listener.subscribe(pattern, lambda subject, _: counts.update([kind_of(subject)]))
    await listener.start()
    try:
        await until(lambda: counts["report"] >= GATEWAYS)
        counts.clear()
        await until(lambda: counts["report"] >= GATEWAYS * PERIODS)
    finally:
        await listener.stop()
    return counts


def test_what_an_idle_gateway_sends(nats: PartitionableNats, tmp_path: Path) -> None:
    server = nats.servers[0]
    with Federation(tmp_path, ("c1", "c2"), settings=REPLICATED, nats=server) as federation:
        for gateway in federation.gateways.values():
            wait_for_replicas(gateway)
        assert drain(federation.gateways["c2"])[0] == 0  # a drained gateway still reports

        def excess() -> dict[str, int]:
            counts = asyncio.run(count_messages(server.url))
            assert counts["test write"], "the listener must see the gateways' requests"
            allowed = {kind: GATEWAYS * each for kind, each in ALLOWED_PER_GATEWAY.items()}
            return dict(counts - Counter(allowed))

        # A count may include the read that follows a start, or the checks of every minute.
        wait_until(lambda: not excess(), description=excess)


@pytest.mark.slow
def test_a_late_heartbeat_reveals_a_partition_before_the_lease_ends(
    nats: PartitionableNats,
) -> None:
    """The host publishes to n0. The only gateway knows just n1, so no report is late."""
    cluster = Cluster(nats=nats.servers[0])
    try:
        gateway = cluster.gateway({**REPLICATED, "nats": {"servers": [nats.servers[1].url]}})
        wait_for_replicas(gateway)
        host = cluster.host()
        assert len(nats_status(gateway)["servers"]) == 1
        with Traffic(gateway, host.hostname) as traffic:
            nats.isolate_first()
            time.sleep(20)  # longer than the lease; reading the status would check the replicas
        assert set(traffic.results) == {200}
        assert json.loads(gateway.internal("/api/v3/status")[1])["discovery"]["silent_hosts"] == 1
        wait_until(lambda: "n0" in degraded_servers(gateway))
    finally:
        cluster.stop()
