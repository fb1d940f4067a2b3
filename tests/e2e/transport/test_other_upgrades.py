"""Upgrades to protocols other than WebSocket, for every kind of upstream."""

import sys
from collections.abc import Iterator

import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar
from tests.support.processes.servers import Nats

PROTOCOL = "custom/1"


def switch(connection: Connection, request: Request) -> None:
    """Switch to a protocol that echoes four bytes, unless the path says otherwise."""
    if request.raw_target == b"/ignore" or request.header("upgrade") != PROTOCOL:
        connection.reply(b"plain", "200 OK", "X-Smartgw-Switched: 1")
        return
    protocol = "other" if request.raw_target == b"/wrong" else PROTOCOL
    head = f"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: {protocol}\r\n"
    connection.send(f"{head}X-Method: {request.method}\r\n\r\n".encode())
    if protocol == PROTOCOL:
        connection.send(connection.read_exactly(4).upper())
    connection.close()


class TunnelHost(Sidecar):
    """A sidecar that opens a tunnel to one gateway."""

    def __init__(self, gateway: Gateway, app: str, to_port: int) -> None:
        super().__init__(gateway.cluster, gateway.cluster.new_host_id(), [app], to_port, raw=False)
        self.gateway = gateway

    def command(self) -> list[str]:
        return [
            *(sys.executable, "-m", "smartgw", "host", f"http://127.0.0.1:{self.to_port}"),
            *("--tunnel", f"http://127.0.0.1:{self.gateway.port}"),
            *("--id", self.host_id, "--key", str(self.key), "--app", *self.apps),
        ]

    def ready(self) -> bool:
        if self.gateway.state(self.host_id) != "healthy":
            return False
        self.gateway.wait_for_routing_table()
        return True


@pytest.fixture(scope="module")
def site() -> Iterator[tuple[Gateway, dict[str, str]]]:
    """A gateway and the app's hostname for each kind of upstream."""
    app = Upstream(per_request(switch))
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            gateway = cluster.gateway({"proxy": {"upgrades": [PROTOCOL]}})
            apps = {"sidecar": cluster.new_app(), "tunnel": cluster.new_app(), "urls": "urls"}
            rules = {
                "routes": [{"name": "all", "to": "app"}],
                "upstreams": {"app": {"urls": [f"http://127.0.0.1:{app.port}"]}},
            }
            for path, body in (("", {}), ("/rules", rules)):
                assert gateway.internal(f"/api/v3/apps/urls{path}", "PUT", body)[0] in (200, 201)
            with (
                Sidecar(cluster, cluster.new_host_id(), [apps["sidecar"]], app.port, raw=False),
                TunnelHost(gateway, apps["tunnel"], app.port),
            ):
                yield (
                    gateway,
                    {
                        upstream_kind: f"{name}.{BASE_DOMAIN}"
                        for upstream_kind, name in apps.items()
                    },
                )
        finally:
            cluster.stop()
            app.close()


def handshake(method: str, path: str, hostname: str) -> bytes:
    """Build an upgrade request."""
    head = f"{method} {path} HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: 0\r\n"
    return f"{head}Connection: upgrade\r\nUpgrade: {PROTOCOL}\r\n\r\n".encode()


@pytest.mark.parametrize("upstream_kind", ["sidecar", "tunnel", "urls"])
@pytest.mark.parametrize("method", ["GET", "POST", "PUT"])
def test_an_allowed_upgrade_works(
    site: tuple[Gateway, dict[str, str]], upstream_kind: str, method: str
) -> None:
    """The app sees the client's method, and bytes pass in both directions."""
    gateway, hostnames = site
    with gateway.downstream() as client:
        client.send(handshake(method, "/", hostnames[upstream_kind]))
        answer = client.read_response()
        assert (answer.status, answer.header("upgrade")) == (101, PROTOCOL)
        assert answer.header("x-method") == method
        client.send(b"ping")
        assert client.read_exactly(4) == b"PING"


@pytest.mark.parametrize("upstream_kind", ["sidecar", "tunnel", "urls"])
def test_only_a_matching_101_switches(
    site: tuple[Gateway, dict[str, str]], upstream_kind: str
) -> None:
    """An app may ignore the upgrade, but may not choose another protocol."""
    gateway, hostnames = site
    with gateway.downstream() as client:
        client.send(handshake("POST", "/ignore", hostnames[upstream_kind]))
        answer = client.read_response()
        assert (answer.status, answer.body) == (200, b"plain")
        client.send(handshake("POST", "/wrong", hostnames[upstream_kind]))
        assert client.read_response().status == 502
