"""Sleep and wake across clusters, and at a remote gateway."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.sleeping_apps import Backend, read_app, running_backend, wait_for_state
from tests.support.gateways.tenant_gateways import run_platform

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("clusters"), ("c1", "c2")) as running:
        yield running


@pytest.fixture(scope="module")
def backend(federation: Federation) -> Iterator[Backend]:
    with running_backend(federation.gateways["c1"]) as running:
        yield running


@pytest.mark.parametrize(("owner", "upload"), [("c2", 200_000), ("any", 10)])
def test_requests_at_one_cluster_wake_an_app_in_another(
    federation: Federation, backend: Backend, owner: str, upload: int
) -> None:
    app = federation.app("c2", sleep_after=3_600, owner=owner)
    hostname, gateway = federation.hostname(app), federation.gateways["c1"]
    host_id = federation.clusters["c2"].new_host_id()
    page = gateway.request(hostname, "/", "GET", "Accept: text/html", "Sec-Fetch-Mode: navigate")
    assert (page.status, page.header("refresh")) == (503, "1")
    with ThreadPoolExecutor() as threads:
        read = threads.submit(gateway.request, hostname)
        write = threads.submit(gateway.request, hostname, "/", "POST", body=b"x" * upload)
        wait_until(lambda: backend.events(app))
        federation.host("c2", app, host_id=host_id)
    assert (read.result().status, write.result().status) == (200, 200)
    assert backend.events(app) == ["app.wanted"]
    assert backend.received[-1][1]["data"]["owner"] == (None if owner == "any" else owner)
    wait_for_state(gateway, app, "live")


def test_a_remote_gateway_wakes_an_app_and_reports_its_visits() -> None:
    with run_platform() as platform, running_backend(platform.gateway) as backend:
        cluster = platform.cluster
        platform.call_ok("PUT", "tenants/acme", {})
        platform.call_ok("PUT", "apps/shop", {"tenant": "acme", "sleep_after": 1})
        (remote,) = cluster.start(platform.remote_gateway("edge-1", "acme"))
        host_id = cluster.new_host_id()
        backend.on["app.wanted", "shop"] = lambda: cluster.host(
            app="shop", host_id=host_id, wait=False
        )
        assert remote.request(f"shop.{BASE_DOMAIN}").status == 200
        wait_until(lambda: read_app(platform.gateway, "shop")["last_visited_at"])
        wait_until(lambda: backend.events("shop") == ["app.wanted", "app.idle"])
