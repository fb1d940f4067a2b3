"""Black-box tests of the shared state, with `smartgw serve` and a real NATS server."""

import json
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.features.apps.records import app_key, register
from smartgw.features.hosts.records import enrollment_key
from smartgw.settings.scope import nest
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Host,
    Publisher,
    wait_until,
)
from tests.support.problems.app_status import reason, wait_reason
from tests.support.processes.resources import metrics
from tests.support.processes.servers import Nats
from tests.support.state.jetstream_api import restored_from_backup
from tests.support.state.state_stores import BUCKET, delete, put


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A per-test cluster whose NATS server has JetStream."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        yield cluster
    finally:
        cluster.stop()
        cluster.nats.stop()


def shared_state_gateway(cluster: Cluster, **changes: Any) -> Gateway:
    """Create a gateway that uses the shared state, without starting it."""
    state = {"bucket": BUCKET, **changes.pop("state", {})}
    return Gateway(cluster, {"state": state, **changes})


def readiness(gateway: Gateway) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(gateway.internal("/readyz")[1])
    return report


def test_app_registration_applies_on_every_gateway(cluster: Cluster) -> None:
    """Every gateway serves the registered names, or 503 if suspended or retired."""
    gateways = cluster.start(
        shared_state_gateway(cluster, processes={"workers": 2}), shared_state_gateway(cluster)
    )
    host = cluster.host(app="shop")
    names = ["shop", "store"]
    hostnames = [*(f"{name}.{BASE_DOMAIN}" for name in names), "www.shop.example"]
    for gateway in gateways:
        assert [reason(gateway, name) for name in hostnames] == ["", "unknown_host", "unknown_host"]
    put(cluster, register(app_id="shop", label="store", hostnames=["www.shop.example"]))
    wait_reason(gateways, hostnames[1], "")
    for gateway in gateways:
        assert [reason(gateway, name) for name in hostnames] == ["unknown_host", "", ""]
    # R04: names are registered in Unicode and requested as A-labels; raw UTF-8 is not a hostname.
    put(cluster, register(app_id="shop", label="store", hostnames=["münchen.example"]))
    wait_reason(gateways, "xn--mnchen-3ya.example", "")
    assert gateways[0].request("münchen.example".encode().decode("latin1")).status == 400
    for state in ("suspended", "retired"):
        put(cluster, register(app_id="shop", hostnames=["www.shop.example"], state=state))
        wait_reason(gateways, hostnames[0], f"app_{state}")
        for gateway in gateways:
            assert reason(gateway, hostnames[2]) == f"app_{state}"
            assert reason(gateway, hostnames[1]) == "unknown_host"
    put(cluster, register(app_id="shop"), register(app_id="other", hostnames=["other.example"]))
    wait_reason(gateways, hostnames[0], "")
    wait_reason(gateways, "other.example", "no_upstream")
    delete(cluster, app_key("shop"))
    wait_reason(gateways, hostnames[2], "unknown_host")
    wait_until(lambda: len({readiness(instance)["state"]["digest"] for instance in gateways}) == 1)
    host.stop()


def test_platform_enrollment_controls_routing(cluster: Cluster) -> None:
    """An enrolled host gets traffic, and unenrolling it ends routing and connections."""
    (gateway,) = cluster.start(shared_state_gateway(cluster))
    enrolled_host, other_host = Host(cluster, "late", ["shop"]), cluster.host(app="mail")
    cluster.hosts.append(enrolled_host)
    cluster.heartbeating.add(enrolled_host)
    enrolled_host.publish()
    put(
        cluster,
        Enrollment("late", enrolled_host.identity.public_key, cluster.cluster_id, ("shop",)),
    )
    cluster.wait_healthy(enrolled_host)
    assert reason(gateway, enrolled_host.hostname) == ""
    delete(cluster, enrollment_key(cluster.cluster_id, "late"))
    wait_until(lambda: gateway.state("late") != "healthy")
    wait_until(lambda: reason(gateway, enrolled_host.hostname) != "")
    assert reason(gateway, other_host.hostname) == ""


def test_only_registered_apps(cluster: Cluster) -> None:
    """An app that has hosts but was never registered follows the configured policy."""
    (gateway,) = cluster.start(shared_state_gateway(cluster, apps="registered"))
    host = cluster.host(app="shop")
    assert reason(gateway, host.hostname) == "unknown_host"
    put(cluster, register(app_id="shop"))
    wait_reason([gateway], host.hostname, "")


def test_traffic_continues_while_nats_is_down(cluster: Cluster) -> None:
    """The gateway keeps serving the last known state, and `/readyz` reports the outage."""
    (gateway,) = cluster.start(shared_state_gateway(cluster))
    put(cluster, register(app_id="shop", state="suspended"))
    host, other = cluster.host(app="shop"), cluster.host(app="mail")
    wait_reason([gateway], host.hostname, "app_suspended")
    cluster.nats.kill()
    wait_until(lambda: "nats_down" in str(readiness(gateway)["degraded"]))
    report = readiness(gateway)
    assert report["ready"]
    assert report["state"]["age_seconds"] >= 0
    assert reason(gateway, host.hostname) == "app_suspended"
    assert reason(gateway, other.hostname) == ""


def test_a_full_resync_under_load(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """R09: repeated full resyncs and a bucket restore cause no rejected requests."""
    gateway = shared_state_gateway(cluster)
    with_frequent_resyncs = (
        "from smartgw.cli.main import main\n"
        "from smartgw.state import comparison, service\n"
        "service.RESYNC_SECONDS = 0.2\n"
        "comparison.SMALL_BUCKET_KEYS = 1_000_000\n"
        f"main(['serve', '--config', '{gateway.config}'])"
    )
    monkeypatch.setattr(gateway, "command", lambda: [sys.executable, "-c", with_frequent_resyncs])
    cluster.start(gateway)
    host = cluster.host(app="shop")
    hostnames = [host.hostname, "www.shop.example"]
    put(cluster, register(app_id="shop", hostnames=[hostnames[1]]))
    put(cluster, *(register(app_id=f"app-{n}", hostnames=[f"a{n}.example"]) for n in range(3000)))
    wait_reason([gateway], "a2999.example", "no_upstream")
    wait_reason([gateway], hostnames[1], "")
    resyncs = metrics(gateway)["smartgw_state_resyncs_total"]
    stop, statuses = threading.Event(), Counter[int]()

    def send_requests() -> None:
        while not stop.is_set():
            for hostname in hostnames:
                statuses[gateway.request(hostname).status] += 1

    sender = threading.Thread(target=send_requests)
    sender.start()
    try:
        wait_until(lambda: metrics(gateway)["smartgw_state_resyncs_total"] >= resyncs + 3)
        with restored_from_backup(cluster.nats, BUCKET):
            put(cluster, *(register(app_id=f"app-{n}", label=f"b{n}") for n in range(500)))
            wait_reason([gateway], f"b499.{BASE_DOMAIN}", "no_upstream")
        wait_until(lambda: reason(gateway, f"b499.{BASE_DOMAIN}") == "unknown_host")
    finally:
        stop.set()
        sender.join()
    assert statuses.keys() == {200}
    assert statuses[200] > 100


def test_nothing_is_served_before_the_state_is_loaded() -> None:
    """A gateway without the shared state is not ready.

    It never responds with "unknown host" just because the state is missing, and never serves an app
    that might be suspended.
    """
    with Nats() as nats:
        cluster = Cluster(nats=nats)
        gateway = Gateway(cluster)
        # There is no bucket to store the settings in yet.
        settings = nest(gateway.shared_settings)
        gateway.shared_settings = {}
        try:
            gateway.spawn()
            host = cluster.host(app="shop", host_id="early", wait=False)
            wait_until(lambda: _is_responding(gateway))
            wait_until(lambda: "JetStream" in str(readiness(gateway)["missing"]))
            report = readiness(gateway)
            assert not report["ready"]
            assert "JetStream is not enabled" in str(report["missing"])
            assert reason(gateway, host.hostname) == "not_ready"
            # Once JetStream is available, the gateway recovers automatically.
            nats.enable_jetstream()
            nats.kill()
            nats.start()
            cluster.publisher.close()
            cluster.publisher = Publisher(nats.port)
            gateway.change_settings(settings)
            wait_until(lambda: readiness(gateway)["ready"])
            cluster.enroll(host.host_id)
            wait_until(lambda: reason(gateway, host.hostname) == "")
        finally:
            gateway.stop()
            cluster.stop()


def _is_responding(gateway: Gateway) -> bool:
    try:
        return gateway.internal("/healthz")[0] == 200
    except OSError:
        return False
