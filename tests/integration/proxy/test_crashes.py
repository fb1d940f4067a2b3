"""Tests that an exception in the gateway's own code affects only one request.

Two data planes run in this process, and some clients raise in the middle of their exchange.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from smartgw.base.errors import Reason
from smartgw.features.apps.records import app_key, register
from smartgw.proxy.worker.topics import CLUSTERS
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.table import HostUpdate
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState
from smartgw.transport.client_address import ForwardedHeaders
from smartgw.transport.exchange import Downstream, Exchange
from smartgw_hosts.http.heads import HeadLimits, parse_request
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.servers import stop_listening
from tests.support.clients.raw_peer import cluster_key, entry, list_text
from tests.support.gateways.gateway import identity_of, seed_file
from tests.support.hosts.challenges import without_challenges as without_challenges
from tests.support.in_process.local_plane import data_plane, register_apps
from tests.support.in_process.workers import InProcessPlane
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.usefixtures("without_challenges")

RESPONSE_PARTS = (
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n",
    b"0\r\n\r\n",
)


class Client:
    """A fake `Downstream` and client address that raises in the method named by `raises`."""

    def __init__(self, traffic: InProcessPlane, app: str, raises: str = "") -> None:
        self._path = traffic.worker.proxy
        self._raises = raises
        self.client_address = self
        self.peer = "127.0.0.1"
        self.edge = None
        self.listener = b""
        self.scheme = b"http"
        self.cluster = ""
        self.deadline = 0.0
        self.peer_port = False
        self.status = 0
        self.received = b""
        self.finished = asyncio.Event()
        head = f"POST / HTTP/1.1\r\nHost: {app}.apps.test\r\nContent-Length: 0"
        request = parse_request(head.encode(), self._path.request_names, HeadLimits())
        self.exchange = Exchange(
            cast("Downstream", self), request, asyncio.get_running_loop().time(), 20.0
        )
        self.exchange.end_request()

    def begin(self) -> Client:
        """Submit the request to the proxy, as a connection would."""
        self._path.run(self.exchange, self._path.accept)
        return self

    def _call(self, name: str) -> None:
        if name == self._raises:
            raise RuntimeError(f"a test's error in {name}")

    def forwarding(self, request: Any) -> tuple[str, list[bytes]]:
        self._call("forwarding")
        # The second value is not an address, so building the forwarded request's head raises.
        lines = ForwardedHeaders("c1", ()).lines(self.peer, b"http", request.authority)
        return ("nobody" if self._raises == "head" else self.peer), lines

    def caller_scheme(self, request: Any) -> bytes:
        self._call("caller_scheme")
        return self.scheme

    def await_head(self) -> None:
        self._call("await_head")

    def send_head(
        self,
        exchange: Exchange,
        status: int,
        phrase: bytes,
        lines: list[bytes],
        length: int,
        payload: bytes,
        done: bool,
        close: bool = False,
    ) -> None:
        self._call("send_head")
        self.status = status
        self.received += payload
        if done:
            self.finished.set()

    def send_body(self, payload: bytes) -> None:
        self._call("send_body")
        self.received += payload

    def send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        self._call("send_end")
        self.finished.set()

    def reset(self) -> None:
        self.finished.set()
        self._call("reset")


class Rig:
    """Data planes for c1 and c2, each limited to one connection per host and peer.

    One host serves two apps, one owned by each cluster.
    """

    def __init__(self, folder: Path) -> None:
        self._sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
        for sock in self._sockets:
            # The gateway's event loop sets this too. Without it, each multipart response takes 40
            # ms.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        ports = [sock.getsockname()[1] for sock in self._sockets]
        ids = ("c1", "c2")
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        clusters = parse(list_text(*map(entry, ids, urls, strict=True)))
        owned = {clusters.owner(f"app-{n}"): f"app-{n}" for n in range(20)}
        self.local_app = owned["c1"]
        self.remote_app = owned["c2"]
        self.paths = [
            self._path(cluster_id, folder, sock)
            for cluster_id, sock in zip(ids, self._sockets, strict=True)
        ]
        for own_cluster, traffic in zip(ids, self.paths, strict=True):
            keys = {
                cluster_id: (cluster_key(cluster_id).public_key,)
                for cluster_id in ids
                if cluster_id != own_cluster
            }
            traffic.publish(CLUSTERS, ClusterView(Mode.FRESH, own_cluster, clusters, keys))
        self.traffic = self.paths[0]

    @staticmethod
    def _path(cluster: str, folder: Path, sock: socket.socket) -> InProcessPlane:
        seed = seed_file(folder / f"{cluster}.seed", f"cluster {cluster}")
        settings = Settings.model_validate(
            {
                "cluster": cluster,
                "base_domains": ["apps.test"],
                "host_networks": ["127.0.0.0/8"],
                "nats": {"servers": ["nats://127.0.0.1:1"]},
                "identity": {"seed_file": str(seed)},
                "upstream": {
                    "restart_timeout": 0,
                    "max_connections_per_host": 1,
                },
                "log": {"access": "off"},
            }
        )
        return data_plane(settings, sock)

    async def start(self, port: int) -> None:
        """Start serving, with the host listening on `port`."""
        host = HostUpdate(
            host_id="h",
            address=f"http://127.0.0.1:{port}",
            key=identity_of("any").public_key,
            apps=(self.local_app, self.remote_app),
            weight=100,
            routed=True,
        )
        state, diff = ConfigState().with_change(
            {app_key(app_id): register(app_id=app_id) for app_id in host.apps}
        )
        for traffic in self.paths:
            register_apps(traffic, state, diff)
            traffic.apply([host], ())
            await traffic.serve()
            await traffic.wait_applied()

    async def stop(self) -> None:
        for traffic in self.paths:
            await traffic.close()
        for sock in self._sockets:
            sock.close()


class Host(asyncio.Protocol):
    """Responds in two parts, slowly enough that other requests wait for the connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        assert data.endswith(b"\r\n\r\n")
        loop = asyncio.get_running_loop()
        for number, part in enumerate(RESPONSE_PARTS, 1):
            loop.call_later(number / 1000, self._transport.write, part)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    test_rig = Rig(tmp_path)
    server = await asyncio.get_running_loop().create_server(Host, "127.0.0.1", 0)
    await test_rig.start(server.sockets[0].getsockname()[1])
    yield test_rig
    await test_rig.stop()
    await stop_listening(server)


@pytest.mark.parametrize("app", ["local_app", "remote_app"])
@pytest.mark.parametrize(
    "raises",
    [
        *("forwarding", "caller_scheme", "head", "await_head"),
        *("send_head", "send_body", "send_end", "reset"),
    ],
)
async def test_an_error_affects_only_one_request(rig: Rig, app: str, raises: str) -> None:
    """Whenever a request raises, the others on the same connection still get responses.

    No connection, concurrency slot or counter is leaked.
    """
    app = getattr(rig, app)
    clients = [Client(rig.traffic, app, raises if n % 3 else "").begin() for n in range(60)]
    async with asyncio.timeout(WAIT_TIMEOUT):
        for client in clients:
            await client.finished.wait()
    healthy_clients = clients[::3]
    assert [(client.status, client.received) for client in healthy_clients] == [
        (200, b"first")
    ] * len(healthy_clients)
    assert all(client.exchange.ended for client in clients)
    # With one connection per upstream, a leaked connection would block all further requests.
    last = [Client(rig.traffic, app).begin() for _ in range(5)]
    async with asyncio.timeout(WAIT_TIMEOUT):
        for client in last:
            await client.finished.wait()
    assert [client.status for client in last] == [200] * 5
    path = rig.traffic.worker.proxy
    assert (path.counters.requests_in_flight, path.filters._in_flight.total) == (0, 0)
    assert all(c.exchange.pool is None or not c.exchange.pool.outstanding for c in clients)


async def test_a_failed_request_gets_a_gateway_error(rig: Rig) -> None:
    """An internal error produces an error response and is counted and logged."""
    logged: list[str] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: logged.append(str(context["exception"])))
    clients = [Client(rig.traffic, rig.remote_app, "head").begin() for _ in range(3)]
    async with asyncio.timeout(WAIT_TIMEOUT):
        for client in clients:
            await client.finished.wait()
    loop.set_exception_handler(None)
    assert [client.status for client in clients] == [502] * 3
    assert all(b'"internal_error"' in client.received for client in clients)
    assert rig.traffic.worker.counters.gateway_errors[Reason.INTERNAL_ERROR] == 3
    assert len(logged) == 3
    assert "'nobody'" in logged[0]
    # The peer that the requests would have gone to is not marked as failing.
    assert rig.traffic.worker.proxy.chooser.failover.open_circuits() == ()
