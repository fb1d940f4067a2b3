"""Starting a gateway from its saved copy of the shared state while NATS is unavailable."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.apps.records import register
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.app_status import reason, wait_reason
from tests.support.gateway import Cluster, Host, wait_until
from tests.support.restarting_gateway import KeepingGateway, bus_back
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET, put


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A per-test cluster whose NATS server has JetStream and can be killed."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        yield cluster
    finally:
        cluster.stop()
        cluster.nats.stop()


def keeping(cluster: Cluster, folder: Path, **more: Any) -> KeepingGateway:
    """Create a gateway that uses the shared state and saves it to disk."""
    return KeepingGateway(cluster, folder, state={"dir": str(folder), "bucket": BUCKET}, **more)


@pytest.mark.parametrize("workers", [1, 2])
def test_it_serves_by_what_was_decided(cluster: Cluster, tmp_path: Path, workers: int) -> None:
    """11.2: without NATS, the gateway serves its last good snapshot and reports its age.

    The snapshot contains the shared state and the last healthy hosts.
    """
    gateway = keeping(
        cluster, tmp_path / "state", processes={"workers": workers, "drain_timeout": 1.0}
    )
    gateway.start()
    shop, mail = cluster.host(app="shop"), cluster.host(app="mail")
    late = Host(cluster, "late", ["late"])
    cluster.hosts.append(late)
    cluster.heartbeating.add(late)
    put(
        cluster,
        register(app_id="shop", label="store", hostnames=["www.shop.example"]),
        register(app_id="mail", state="suspended"),
        Enrollment("late", late.identity.public_key, cluster.cluster_id, ("late",)),
    )
    cluster.wait_healthy(late)
    wait_reason([gateway], "www.shop.example", "")
    before = gateway.readiness()["state"]
    gateway.terminate()
    cluster.nats.kill()
    gateway.start()
    found = gateway.readiness()
    assert found["missing"] == []
    wait_until(lambda: gateway.says("nats_down: NATS is down"))
    assert found["state"]["digest"] == before["digest"]
    assert found["state"]["age_seconds"] >= 0
    assert reason(gateway, "www.shop.example") == ""
    assert reason(gateway, "store.smart-app.test") == ""
    assert reason(gateway, mail.hostname) == "app_suspended"
    assert reason(gateway, late.hostname) == ""
    # As far as this gateway knows, the app could have been registered in the meantime.
    assert reason(gateway, "other.example") == "not_ready"
    assert reason(gateway, shop.hostname) == "not_ready"
    bus_back(cluster)
    wait_until(lambda: gateway.readiness()["degraded"] == [])
    put(cluster, register(app_id="mail"))
    wait_reason([gateway], mail.hostname, "")
    wait_reason([gateway], "other.example", "unknown_host")


def _cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-20])


def _alter(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data.replace(b'"suspended"', b'"active"   '))


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (_cut, "refused (truncated)"),
        (_alter, "refused (bad_signature)"),
        (Path.unlink, "no saved copy yet"),
    ],
)
def test_a_spoilt_state_is_never_served(
    cluster: Cluster, tmp_path: Path, spoil: Callable[[Path], None], why: str
) -> None:
    """11.2, control plane: a truncated or modified snapshot is never served.

    The gateway stays unready and reports the reason until it reloads the state from NATS.
    """
    folder = tmp_path / "state"
    gateway = keeping(cluster, folder)
    gateway.start()
    put(cluster, register(app_id="shop", state="suspended"))
    host = cluster.host(app="shop")
    wait_reason([gateway], host.hostname, "app_suspended")
    gateway.terminate()
    cluster.nats.kill()
    spoil(folder / "desired")
    gateway.spawn_and_wait()
    wait_until(lambda: gateway.state(host.host_id) == "healthy")
    assert not gateway.readiness()["ready"]
    assert why in str(gateway.readiness()["missing"])
    assert reason(gateway, host.hostname) == "not_ready"
    bus_back(cluster)
    wait_until(lambda: gateway.readiness()["ready"])
    assert reason(gateway, host.hostname) == "app_suspended"
    gateway.terminate()
    assert (folder / "desired").exists()
    shutil.rmtree(folder)
