"""A download is billed for what the client's TCP has received, however much the gateway wrote."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import h2.connection
import h2.events
import pytest
import uvloop
from aiohttp import test_utils, web

from tests.support.gateways.gateway import wait_until
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, gateway_with_https
from tests.support.in_process.workers import worker_of
from tests.support.state.state_stores import until

READ = 6_000_000
"""What a client reads. Its small receive buffer holds less than 5% more."""
ENDLESS = 200_000_000
NEARLY_READ = READ + 500_000
"""Usually fits into the buffers, so that the request ends before its client leaves."""
WINDOW = 65_535

type Client = Callable[[socket.socket, str], int]
"""Downloads from a hostname, and returns the bytes of the bodies that have reached it."""


def http1(size: int, link: socket.socket, hostname: str, *, close: bool = False) -> int:
    connection = "close" if close else "keep-alive"
    link.sendall(
        f"GET /{size} HTTP/1.1\r\nHost: {hostname}\r\nConnection: {connection}\r\n\r\n".encode()
    )
    with link.makefile("rb") as response:
        while response.readline().strip():
            pass
        return len(response.read(min(size, READ)))


def http2(size: int, link: socket.socket, hostname: str, *, streams: int, cancels: bool) -> int:
    """Take one window of each stream and cancel it, or read from all and leave."""
    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.increment_flow_control_window(ENDLESS)
    head = {":method": "GET", ":path": f"/{size}", ":scheme": "https", ":authority": hostname}
    numbers = range(1, 2 * streams, 2)
    for number in numbers:
        client.send_headers(number, [*head.items()], end_stream=True)
        if not cancels:
            client.increment_flow_control_window(ENDLESS, number)
    received = 0
    while received < (streams * WINDOW if cancels else min(streams * size, READ)):
        link.sendall(client.data_to_send())
        events = client.receive_data(link.recv(65_536))
        received += sum(len(each.data) for each in events if type(each) is h2.events.DataReceived)
    if cancels:
        for number in numbers:
            client.reset_stream(number)
        client.ping(b"12345678")
        link.sendall(client.data_to_send())
        events = []
        while not any(type(each) is h2.events.PingAckReceived for each in events):
            events = client.receive_data(link.recv(65_536))
    return received


CLIENTS: dict[str, tuple[str, Client]] = {
    "h1-leaves": ("http/1.1", partial(http1, ENDLESS)),
    "h1-leaves-late": ("http/1.1", partial(http1, NEARLY_READ)),
    "h1-whole": ("http/1.1", partial(http1, READ)),
    "h1-whole-closed": ("http/1.1", partial(http1, READ, close=True)),
    "h2-cancels": ("h2", partial(http2, ENDLESS, streams=3, cancels=True)),
    "h2-cancels-late": ("h2", partial(http2, 2 * WINDOW, streams=3, cancels=True)),
    "h2-leaves": ("h2", partial(http2, ENDLESS, streams=3, cancels=False)),
    "h2-whole": ("h2", partial(http2, READ // 2, streams=2, cancels=False)),
}


async def zeros(request: web.Request) -> web.StreamResponse:
    left = int(request.match_info["size"])
    response = web.StreamResponse(headers={"Content-Length": str(left)})
    with contextlib.suppress(ConnectionError):
        await response.prepare(request)
        while left:
            await response.write(bytes(size := min(left, 262_144)))
            left -= size
    return response


@contextlib.asynccontextmanager
async def sites(folder: Path) -> AsyncIterator[InProcessGateway]:
    app = web.Application()
    app.router.add_get("/{size}", zeros)
    async with test_utils.TestServer(app) as server, gateway_with_https(folder) as gateway:
        rules = {
            "routes": [{"name": "all", "to": "app"}],
            "upstreams": {"app": {"urls": [f"http://127.0.0.1:{server.port}"]}},
        }
        for name in CLIENTS:
            await gateway.ok(f"PUT apps/{name}", {"plain_http": True})
            await gateway.ok(f"PUT apps/{name}/rules", rules)
        yield gateway


@contextlib.contextmanager
def connect(address: str, name: str, *, tls: bool) -> Iterator[socket.socket]:
    host, port = address.split(":")
    with socket.socket() as link:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
        link.settimeout(60)
        link.connect((host, int(port)))
        if not tls:
            yield link
            return
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols([CLIENTS[name][0]])
        with context.wrap_socket(link, server_hostname=f"{name}.{BASE_DOMAIN}") as secure:
            yield secure


def has_certificates(address: str) -> bool:
    with contextlib.suppress(OSError):
        for name in CLIENTS:
            with connect(address, name, tls=True) as link:
                assert isinstance(link, ssl.SSLSocket)
                if BASE_DOMAIN.encode() not in (link.getpeercert(binary_form=True) or b""):
                    return False
        return True
    return False


def download(address: str, name: str, *, tls: bool) -> int:
    with connect(address, name, tls=tls) as link:
        return CLIENTS[name][1](link, f"{name}.{BASE_DOMAIN}")


@pytest.mark.extended
@pytest.mark.parametrize("tls", [False, True])
def test_downloads_are_billed_as_delivered(tls: bool, tmp_path: Path) -> None:
    async def check() -> None:
        async with sites(tmp_path) as gateway:
            listen = gateway.core.settings.listen
            address = listen.https[0] if tls else listen.http[0]
            if tls:
                await asyncio.to_thread(wait_until, partial(has_certificates, address), 60)
            received = {
                name: await asyncio.to_thread(download, address, name, tls=tls) for name in CLIENTS
            }
            await until(lambda: not worker_of(gateway.core.data_plane).counters.connections)
            await gateway.core.monitor.flush()
            report = await gateway.ok("GET usage?group_by=app")
        billed = {row["app_id"]: row["bytes_sent"] for row in report["usage"]}
        assert billed == pytest.approx(received, rel=0.05)
        for name in ("h2-cancels", "h2-cancels-late"):
            assert billed[name] == received[name], name

    uvloop.run(check())  # the loop of a gateway, which decides when a socket is closed
