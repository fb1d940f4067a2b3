"""A gateway without a tunnel to an app's hosts forwards to a sibling."""

import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from websockets.sync.client import connect

from tests.support.apps.upstreams import Connection, Request, accept_websocket, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Config, Gateway, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost, TunnelHostProcess, tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT, Valkey, free_port
from tests.support.services.relays import Relay

TEXT_FRAME = b"\x81\x02hi"


class Site:
    """Cluster c1, whose gateways have only the tunnels that a host is told to open, and c2."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self.cluster = federation.clusters["c1"]
        self.sibling = federation.gateways["c1"]
        self.entry = self.add_gateway(processes={"workers": 2})

    def add_gateway(self, **settings: Any) -> Gateway:
        port = free_port()
        self.federation.urls["c1"].append(f"http://127.0.0.1:{port}")
        self.federation.update_directory()
        return self.federation.start("c1", port, **settings)

    def roles(self, hostname: str) -> list[str]:
        """Return where the entry gateway would send a write."""
        body = self.entry.internal(f"/api/v3/explain?host={hostname}&method=POST")[1]
        return [attempt["role"] for attempt in json.loads(body)["attempts"]]

    def wait_for_sibling(self, hostname: str) -> None:
        wait_until(lambda: self.roles(hostname) == ["sibling"])
        self.entry.wait_for_routing_table()

    @contextmanager
    def host(self, **fields: object) -> Iterator[TunneledHost]:
        """Run a host that the entry gateway never sees, for a new app with these fields."""
        app = self.federation.app("c1", **fields)
        with tunneled_host(self.cluster, self.sibling, app=app, script=per_request(answer)) as host:
            self.wait_for_sibling(host.hostname)
            yield host

    def put(self, path: str, body: object) -> None:
        status, text = self.entry.internal(f"/api/v3/{path}", "PUT", body)
        assert status < 300, text
        self.entry.wait_for_routing_table()


def answer(connection: Connection, request: Request) -> None:
    if request.header_values("upgrade"):
        accept_websocket(connection, request, TEXT_FRAME)
        connection.receive()
        connection.close()
    else:
        connection.read_body(request)
        usage = b'{"usage": {"prompt_tokens": 60, "completion_tokens": 40}}'
        connection.reply(usage, "200 OK", "Content-Type: application/json")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Valkey() as valkey:
        settings: Config = {
            "redis": {"servers": [valkey.url], "timeout": 1},
            "upstream": {"restart_timeout": 20},
        }
        folder = tmp_path_factory.mktemp("siblings")
        with Federation(folder, ("c1", "c2"), settings=settings) as federation:
            yield Site(federation)


def test_reads_writes_and_websockets_arrive_once(site: Site) -> None:
    with site.host() as host:
        bodies = [bytes([number]) * size for number in range(8) for size in (200_000, 1)]
        for body in bodies:
            response = site.entry.request(host.hostname, "/", "POST", body=body)
            assert response.status == 200
        assert [request.body for request in host.upstream.requests] == bodies
        assert site.entry.request(host.hostname).status == 200
        sock = socket.create_connection(site.entry.public, source_address=("127.0.0.9", 0))
        with connect(f"ws://{host.hostname}/", sock=sock) as websocket:
            assert websocket.recv(WAIT_TIMEOUT) == "hi"
        assert host.upstream.requests[-1].header("x-forwarded-for") == "127.0.0.9"


def test_the_rate_limit_of_a_tenants_app_is_charged_once(site: Site) -> None:
    site.put("tenants/acme", {})
    app = site.federation.app("c1", tenant="acme", limit=4)
    site.cluster.enroll("acme-1", [app])
    with tunneled_host(site.cluster, site.sibling, app=app, host_id="acme-1") as host:
        site.wait_for_sibling(host.hostname)
        responses = [site.entry.request(host.hostname) for _ in range(5)]
    assert [response.status for response in responses] == [200] * 4 + [429]
    assert [response.header("x-ratelimit-remaining") for response in responses] == [*"32100"]


def test_a_route_reaches_another_app_and_runs_its_plugins_once(site: Site) -> None:
    with site.host() as host:
        front = site.federation.app("c1")
        changes = {"add": {"X-Seen": "once"}, "set": {"X-Forwarded-Proto": "https"}}
        rules = {
            "routes": [{"name": "all", "to": "back"}],
            "upstreams": {"back": {"app": host.app}},
            "plugins": [{"headers": {"request": changes}}],
        }
        site.put(f"apps/{front}/rules", rules)
        hostname = site.federation.hostname(front)
        wait_until(lambda: site.entry.request(hostname, "/", "POST", body=b"x").status == 200)
        assert host.upstream.requests[-1].header_values("x-seen") == [b"once"]
        assert host.upstream.requests[-1].header_values("x-forwarded-proto") == [b"https"]


def test_a_model_call_is_charged_once(site: Site) -> None:
    with site.host() as host:
        catalog = {"models": {"m": [{"id": "only", "app": host.app}]}}
        app = site.federation.app("c1", catalog=catalog, budget={"day": 100_000})

        def remaining(gateway: Gateway) -> int:
            body = b'{"model": "m", "max_tokens": 50}'
            hostname = site.federation.hostname(app)
            response = gateway.request(hostname, "/v1/chat/completions", "POST", body=body)
            assert response.status == 200, response.body
            return int(response.header("ratelimit").partition('day";r=')[2].partition(";")[0])

        assert remaining(site.entry) - remaining(site.sibling) == 100


def test_grpc_streams_in_both_directions(site: Site) -> None:
    echo = {"Echo": grpc.stream_stream_rpc_method_handler(lambda messages, _: messages)}
    app, host_id = site.federation.app("c1"), site.cluster.new_host_id()
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(2))
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("Test", echo)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(server.stop, None)
        url = f"http://127.0.0.1:{site.sibling.port}"
        host = TunnelHostProcess(site.cluster, app, host_id, port, url, "--http2")
        host.spawn()
        stack.callback(host.stop)
        site.wait_for_sibling(host.hostname)
        options = [("grpc.default_authority", host.hostname), ("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"127.0.0.1:{site.entry.port}", options) as channel:
            call = channel.stream_stream("/Test/Echo")(iter([b"a", b"b"]), timeout=WAIT_TIMEOUT)
            assert list(call) == [b"a", b"b"]


def test_a_request_from_another_cluster_makes_no_second_hop(site: Site) -> None:
    received = 'smartgw_peer_requests_received_total{kind="sibling"}'
    other = site.federation.gateways["c2"]
    with site.host() as host, ThreadPoolExecutor(8) as threads:
        before = site.federation.metric("c1", received)
        writes = threads.map(lambda _: other.request(host.hostname, "/", "POST"), range(40))
        assert {response.status for response in writes} == {200}
        assert len(host.upstream.requests) == 40
        assert site.federation.metric("c1", received) == before


def test_a_write_waits_for_a_siblings_host_to_restart(site: Site) -> None:
    with site.host() as host:
        pass
    wait_until(lambda: not site.roles(host.hostname))
    with ThreadPoolExecutor(1) as thread:
        write = thread.submit(site.entry.request, host.hostname, "/", "POST", body=b"once")
        with tunneled_host(site.cluster, site.sibling, app=host.app) as restarted:
            assert write.result().status == 200
            assert [request.body for request in restarted.upstream.requests] == [b"once"]


@pytest.fixture
def new_site(tmp_path: Path) -> Iterator[Site]:
    """A site without the problems that the hosts of other tests leave behind."""
    with Federation(tmp_path, ("c1",)) as federation:
        yield Site(federation)


@pytest.mark.slow
def test_a_blackholed_link_and_then_a_dead_sibling(new_site: Site) -> None:
    site = new_site
    doomed = site.add_gateway()
    app, host_id = site.federation.app("c1", limit=100_000), site.cluster.new_host_id()
    with Relay(site.entry.port) as link, ExitStack() as stack:
        urls = [f"http://127.0.0.1:{port}" for port in (link.port, site.sibling.port, doomed.port)]
        host = TunneledHost(site.cluster, app, host_id, per_request(answer), urls)
        stack.callback(host.stop)
        stack.callback(link.close)
        gateways = site.cluster.gateways
        wait_until(lambda: all(gateway.state(host_id) == "healthy" for gateway in gateways))
        wait_until(lambda: len(site.entry.host_record(host_id)["tunnels"]) >= 2)
        link.blackholed = True
        with ThreadPoolExecutor(12) as threads:
            lost = [
                threads.submit(site.entry.request, host.hostname, "/lost", "POST", timeout=60)
                for _ in range(12)
            ]
            # The read reveals the silence to the worker that has this connection.
            with site.entry.downstream() as client:
                for method in ("GET", "POST"):
                    client.send(f"{method} / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
                    assert client.read_response().status == 200
        assert {write.result().status for write in lost} == {502}
        assert all(request.raw_target != b"/lost" for request in host.upstream.requests)
        wait_until(lambda: "hosts_unreachable" in site.entry.problems())
        assert app not in str(site.entry.problems().get("app_down"))
        doomed.kill()
        site.cluster.gateways.remove(doomed)
        stack.callback(doomed.stop)
        for method in ("GET", "POST") * 20:
            assert site.entry.request(host.hostname, "/", method).status == 200


def test_apps_that_do_not_fit_in_the_report_are_a_problem(site: Site) -> None:
    apps = [f"many-{number}" for number in range(500)]
    with ExitStack() as hosts:
        for version in "123456":
            host = tunneled_host(site.cluster, site.sibling, apps=apps, version=version)
            hosts.enter_context(host)
        wait_until(lambda: "tunnels_missing" in site.sibling.problems())
        assert "omits many-" in site.sibling.problems()["tunnels_missing"]["message"]
