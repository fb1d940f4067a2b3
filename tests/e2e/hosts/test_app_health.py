"""Frozen and failing apps behind a running sidecar or tunnel host."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from smartgw.settings.sections.upstream import UpstreamConfig
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Sidecar, wait_until
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.servers import Server

CHECK = ("--upstream-check", "/healthz")
WAIT_SECONDS = 45.0


class CheckedSidecar(Sidecar):
    def command(self) -> list[str]:
        return [*super().command(), *CHECK]


class App:
    """An app that can be frozen, or made to fail."""

    def __init__(self) -> None:
        self.running = threading.Event()
        self.running.set()
        self.status = "200 OK"
        self.received: list[bytes] = []
        self.server = Upstream(per_request(self._respond))

    def _respond(self, connection: Connection, request: Request) -> None:
        self.received.append(request.raw_target)
        self.running.wait()
        connection.reply(b"owner", self.status)

    def close(self) -> None:
        self.running.set()
        self.server.close()


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    settings = {"upstream": {"restart_timeout": UpstreamConfig().restart_timeout}}
    with Federation(tmp_path_factory.mktemp("health"), ("c1", "c2"), settings=settings) as instance:
        yield instance


def test_requests_wait_for_the_last_host_while_it_is_busy(clusters: Federation) -> None:
    owner, gateway = clusters.clusters["c1"], clusters.gateways["c1"]
    app_id, host_id = clusters.app("c1"), owner.new_host_id()
    hostname = f"{app_id}.{BASE_DOMAIN}"
    url = f"http://127.0.0.1:{gateway.port}"
    check = (*CHECK, "--upstream-check-timeout", "1s")
    with (
        ThreadPoolExecutor(5) as pool,
        closing(App()) as app,
        TunnelHostProcess(owner, app_id, host_id, app.server.port, url, *check),
    ):
        wait_until(lambda: gateway.request(hostname).body == b"owner")
        app.running.clear()
        visits = [pool.submit(gateway.request, hostname, "/report")]
        wait_until(lambda: gateway.reason(host_id) == "app_unresponsive", WAIT_SECONDS)
        waits = clusters.metric("c1", "smartgw_restart_waits_total")
        visits += [
            pool.submit(entry.request, hostname, "/", method)
            for entry in clusters.gateways.values()
            for method in ("GET", "POST")
        ]
        wait_until(
            lambda: (
                clusters.metric("c1", "smartgw_restart_waits_total") >= waits + 4
                or any(visit.done() for visit in visits)
            )
        )
        app.running.set()
        assert [visit.result().status for visit in visits] == [200] * 5


@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
def test_frozen_or_failing_app_is_removed_and_restored(clusters: Federation, kind: str) -> None:
    owner = clusters.clusters["c1"]
    gateway = clusters.gateways["c1"]
    app_id = clusters.app("c1")
    host_id = owner.new_host_id()
    standby = clusters.host(
        "c2", app_id, per_request(lambda connection, _: connection.reply(b"standby"))
    )
    hostname = standby.hostname

    def wait_for_reason(reason: str) -> None:
        wait_until(lambda: gateway.reason(host_id) == reason, WAIT_SECONDS, description=reason)
        wait_until(
            lambda: any(reason in problem["message"] for problem in gateway.problems().values()),
            WAIT_SECONDS,
            description=f"a problem that names {reason}",
        )

    with ThreadPoolExecutor(3) as pool, closing(App()) as app:
        host: Server
        if kind == "sidecar":
            host = CheckedSidecar(owner, host_id, [app_id], app.server.port, raw=False)
        else:
            url = f"http://127.0.0.1:{gateway.port}"
            host = TunnelHostProcess(owner, app_id, host_id, app.server.port, url, *CHECK)
        with host:
            wait_until(lambda: gateway.request(hostname).body == b"owner")
            app.running.clear()
            write = pool.submit(gateway.request, hostname, "/write", "POST")
            local = pool.submit(gateway.request, hostname, "/local")
            forwarded = pool.submit(clusters.gateways["c2"].request, hostname, "/forwarded")
            wait_until(lambda: {b"/write", b"/local", b"/forwarded"} <= set(app.received))
            assert local.result().body == b"standby"
            assert forwarded.result().body == b"standby"
            assert gateway.request(hostname).body == b"standby"
            wait_for_reason("app_unresponsive")

            app.status = "500 Broken"
            app.running.set()
            assert write.result().status == 500
            assert app.received.count(b"/write") == 1
            assert all(request.method == "GET" for request in standby.upstream.requests)
            wait_for_reason("app_unhealthy")
            assert gateway.request(hostname).body == b"standby"

            app.status = "200 OK"
            wait_until(lambda: gateway.request(hostname).body == b"owner", WAIT_SECONDS)
