"""Tunnel hosts find every gateway while NATS is down."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost, TunnelHostProcess
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET

SEARCH_SECONDS = 90.0


def url_of(gateway: Gateway) -> str:
    return f"http://127.0.0.1:{gateway.port}"


def wait_for_service(gateway: Gateway, hostname: str) -> None:
    def serves() -> bool:
        try:
            return gateway.request(hostname, "/", "POST").status == 200
        except OSError:
            return False

    wait_until(serves, SEARCH_SECONDS, description="a tunnel to the gateway")


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of two gateways that each have their own tunnel URL."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        folders = [tmp_path / "first", tmp_path / "second"]
        gateways = [
            Gateway(cluster, {"state": {"bucket": BUCKET, "dir": str(folder)}})
            for folder in folders
        ]
        for gateway in gateways:
            gateway.edit_config({"tunnels": {"url": url_of(gateway)}})
        for host_id in ("restarted", "new"):
            cluster.enroll(host_id)
        cluster.start(*gateways)
        for folder in folders:
            wait_until((folder / "desired").exists, description="the shared state on disk")
        yield cluster
    finally:
        cluster.stop()
        cluster.nats.stop()


def test_hosts_find_every_gateway_across_restarts(pair: Cluster) -> None:
    first, second = pair.gateways
    # Apps cannot be registered while NATS is down. A gateway confirms a write once it is on disk.
    for app_id in ("shop", "blog"):
        assert first.internal(f"/api/v3/apps/{app_id}?wait=30", "PUT", {})[0] == 201
    with (
        closing(Upstream(serve)) as app,
        TunnelHostProcess(pair, "shop", "restarted", app.port, url_of(first)) as host,
    ):
        stored = host.folder / "host.seed.gateways"
        wait_until(lambda: stored.exists() and url_of(second) in stored.read_text())
        pair.nats.kill()

        # After these restarts, only the host's file knows that the second gateway exists.
        for process in (host, first, second):
            process.kill()
        first.spawn()
        host.spawn()
        wait_for_service(first, host.hostname)
        wait_until(
            lambda: f"no tunnel to {url_of(second)}" in host.log(), description="the warning"
        )
        second.spawn()
        wait_for_service(second, host.hostname)

        # A host without that file, whose first connections all reach the same gateway.
        urls = [url_of(second), *[url_of(first)] * 5]
        new_host = TunneledHost(pair, "blog", "new", serve, urls)
        try:
            wait_for_service(first, new_host.hostname)
            wait_for_service(second, new_host.hostname)
        finally:
            new_host.stop()

        # The only gateway that the host was configured with is gone.
        first.kill()
        host.kill()
        before = second.host_record(host.host_id)["boot"]
        host.spawn()
        wait_until(lambda: second.host_record(host.host_id)["boot"] != before, SEARCH_SECONDS)
        wait_for_service(second, host.hostname)
        assert "Traceback" not in host.log() + first.log() + second.log()
