"""Starting a gateway from its saved copy of the shared state while NATS is unavailable."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.apps.records import register
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import Cluster, Host, wait_until
from tests.support.gateways.restarting_gateway import PersistentGateway, restart_nats
from tests.support.problems.app_status import reason, wait_reason
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET, put


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A per-test cluster whose NATS server has JetStream and can be killed."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        yield cluster
    finally:
        cluster.stop()
        cluster.nats.stop()


def persistent_gateway(cluster: Cluster, folder: Path, **overrides: Any) -> PersistentGateway:
    """Create a gateway that uses the shared state and saves it to disk."""
    return PersistentGateway(
        cluster, folder, state={"dir": str(folder), "bucket": BUCKET}, **overrides
    )


def test_saved_state_is_served_without_nats(cluster: Cluster, tmp_path: Path) -> None:
    """Without NATS, the gateway serves its last good snapshot and reports its age.

    The snapshot contains the shared state and the last healthy hosts.
    """
    gateway = persistent_gateway(
        cluster, tmp_path / "state", processes={"workers": 2, "drain_timeout": 1.0}
    )
    gateway.start()
    shop, mail = cluster.host(app="shop"), cluster.host(app="mail")
    late_host = Host(cluster, "late", ["late"])
    cluster.hosts.append(late_host)
    cluster.heartbeating.add(late_host)
    put(
        cluster,
        register(app_id="shop", label="store", hostnames=["www.shop.example"]),
        register(app_id="mail", state="suspended"),
        Enrollment("late", late_host.identity.public_key, cluster.cluster_id, ("late",)),
    )
    cluster.wait_healthy(late_host)
    wait_reason([gateway], "www.shop.example", "")
    before = gateway.readiness()["state"]
    gateway.terminate()
    cluster.nats.kill()
    gateway.start()
    readiness_report = gateway.readiness()
    assert readiness_report["missing"] == []
    wait_until(lambda: gateway.readiness_mentions("nats_down: NATS is down"))
    assert readiness_report["state"]["digest"] == before["digest"]
    assert readiness_report["state"]["age_seconds"] >= 0
    assert reason(gateway, "www.shop.example") == ""
    assert reason(gateway, "store.smart-app.test") == ""
    assert reason(gateway, mail.hostname) == "app_suspended"
    assert reason(gateway, late_host.hostname) == ""
    # As far as this gateway knows, the app could have been registered in the meantime.
    assert reason(gateway, "other.example") == "not_ready"
    assert reason(gateway, shop.hostname) == "not_ready"
    restart_nats(cluster)
    wait_until(lambda: gateway.readiness()["degraded"] == [])
    put(cluster, register(app_id="mail"))
    wait_reason([gateway], mail.hostname, "")
    wait_reason([gateway], "other.example", "unknown_host")


def _truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-20])


def _alter(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data.replace(b'"suspended"', b'"active"   '))


@pytest.mark.parametrize(
    ("corrupt", "why"),
    [
        (_truncate, "refused (truncated)"),
        (_alter, "refused (bad_signature)"),
        (Path.unlink, "no saved copy yet"),
    ],
)
def test_corrupt_state_is_never_served(
    cluster: Cluster, tmp_path: Path, corrupt: Callable[[Path], None], why: str
) -> None:
    """A truncated or modified snapshot is never served.

    The gateway stays unready and reports the reason until it reloads the state from NATS.
    """
    folder = tmp_path / "state"
    gateway = persistent_gateway(cluster, folder)
    gateway.start()
    put(cluster, register(app_id="shop", state="suspended"))
    host = cluster.host(app="shop")
    wait_reason([gateway], host.hostname, "app_suspended")
    gateway.terminate()
    cluster.nats.kill()
    corrupt(folder / "desired")
    gateway.spawn_and_wait()
    wait_until(lambda: why in str(gateway.readiness()["missing"]))
    assert not gateway.readiness()["ready"]
    assert reason(gateway, host.hostname) == "not_ready"
    restart_nats(cluster)
    wait_until(lambda: gateway.readiness()["ready"])
    assert reason(gateway, host.hostname) == "app_suspended"
    gateway.terminate()
    assert (folder / "desired").exists()
    shutil.rmtree(folder)
