"""NATS server failures do not remove working hosts and appear in status."""

import contextlib
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.state.nats_faults import (
    PartitionableNats,
    SidecarWithServers,
    Traffic,
    degraded_servers,
    fully_redundant,
    nats_status,
    status_output,
)
from tests.support.state.state_stores import BUCKET


@dataclass
class Installation:
    """The gateway lists only n0. The cluster's scripted hosts publish to n0 and never move."""

    nats: PartitionableNats
    cluster: Cluster
    gateway: Gateway


@pytest.fixture
def installation() -> Iterator[Installation]:
    with contextlib.ExitStack() as stack:
        nats = PartitionableNats()
        stack.callback(nats.stop)
        nats.start()
        cluster = Cluster(nats=nats.servers[0])
        stack.callback(cluster.stop)
        gateway = cluster.gateway({"state": {"bucket": BUCKET, "replicas": 3}})
        wait_until(lambda: fully_redundant(gateway), description=lambda: nats_status(gateway))
        yield Installation(nats, cluster, gateway)
        assert "Traceback" not in gateway.log()


def silent_hosts(gateway: Gateway) -> int:
    """Return the number of hosts that keep serving although their heartbeats are missing."""
    return int(json.loads(gateway.internal("/api/v3/status")[1])["discovery"]["silent_hosts"])


def test_a_frozen_server_fails_no_request(installation: Installation) -> None:
    cluster, gateway = installation.cluster, installation.gateway
    first = installation.nats.servers[0]
    stuck, dying, revoked = cluster.host(), cluster.host(), cluster.host()
    with (
        contextlib.closing(Upstream(serve)) as app,
        SidecarWithServers(cluster, "shop", app.port, [first.url]) as sidecar,
    ):
        with Traffic(gateway, stuck.hostname, f"shop.{BASE_DOMAIN}") as traffic:
            first.freeze()
            wait_until(lambda: "unreachable" in degraded_servers(gateway).get("n0", ""))
            wait_until(lambda: "nats: reconnected" in sidecar.log(), description=sidecar.log)
            wait_until(lambda: silent_hosts(gateway) >= 3)
            wait_until(lambda: "'offline'" in str(nats_status(gateway)["buckets"]))
            output = status_output(gateway)
        assert set(traffic.results) == {200}
        assert f"NATS server n0 (127.0.0.1:{first.port}) is unreachable" in output
        assert f"n0 (127.0.0.1:{first.port}) unreachable" in output
        assert f"cannot connect to 127.0.0.1:{first.port}" not in sidecar.log()
        assert f"bucket {BUCKET}: " in output

        sidecar.terminate()
        wait_until(lambda: gateway.reason(sidecar.host_id) == "left")
    cluster.unenroll(revoked.host_id)
    wait_until(lambda: gateway.reason(revoked.host_id) == "not_enrolled")
    dying.upstream.close()
    wait_until(lambda: gateway.reason(dying.host_id).startswith("verification"))
    assert gateway.state(stuck.host_id) == "healthy"


def test_a_partitioned_server_fails_no_request(installation: Installation) -> None:
    cluster, gateway = installation.cluster, installation.gateway
    host = cluster.host()
    with Traffic(gateway, host.hostname) as traffic:
        installation.nats.isolate_first()
        wait_until(
            lambda: "cut off from n1, n2" in degraded_servers(gateway).get("n0", ""),
            description=lambda: nats_status(gateway),
        )
        # The host still publishes to n0, so this also shows that the gateway has left n0.
        wait_until(lambda: silent_hosts(gateway) == 1)
    assert set(traffic.results) == {200}

    cluster.heartbeating.discard(host)
    installation.nats.heal()
    wait_until(
        lambda: not nats_status(gateway)["degraded"], description=lambda: nats_status(gateway)
    )
    wait_until(lambda: gateway.reason(host.host_id) == "lease_expired")
    wait_until(lambda: not silent_hosts(gateway))
    wait_until(lambda: not degraded_servers(gateway))


def test_a_working_host_stays_while_another_gateway_is_not_heard() -> None:
    """Both are missing if a partition separates this machine from the one that they use."""
    with contextlib.ExitStack() as stack:
        cluster = Cluster()
        stack.callback(cluster.stop)
        gateway, other = cluster.gateway(), cluster.gateway()
        host = cluster.host()
        wait_until(lambda: gateway.internal("/api/v3/gateways")[1].count(b'"ready"') >= 2)
        other.kill()
        wait_until(lambda: "gateway_not_reporting" in gateway.problems())
        with Traffic(gateway, host.hostname) as traffic:
            cluster.heartbeating.discard(host)
            wait_until(lambda: silent_hosts(gateway) == 1)
        assert set(traffic.results) == {200}
        host.upstream.close()
        wait_until(lambda: gateway.reason(host.host_id).startswith("verification"))


def test_heartbeats_queued_during_a_freeze_are_not_clock_skew() -> None:
    skew = 4.0
    with contextlib.ExitStack() as stack:
        cluster = Cluster()
        stack.callback(cluster.stop)
        gateway = cluster.gateway({"discovery": {"max_clock_skew": skew}})
        host = cluster.host()
        gateway.freeze()
        host.publish(MessageKind.HEARTBEAT)
        time.sleep(skew + 0.5)  # a longer sleep only makes the queued heartbeat older
        gateway.thaw()
        wait_until(lambda: "stale" in gateway.log(), description=gateway.log)
        # Once this later problem is reported, the gateway has also evaluated the clocks.
        cluster.host(host_id="unenrolled", wait=False)
        wait_until(lambda: "host_untrusted" in gateway.problems())
        assert "host_clock_skew" not in gateway.log()
        assert gateway.request(host.hostname).status == 200
