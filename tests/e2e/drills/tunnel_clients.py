"""Tests clients of a tunneled host: `python -m tests.e2e.drills.tunnel_clients PART`.

`leave`: 10,000 clients cancel their requests during a download.
`node`: 1,500 clients disconnect from the JavaScript host in the documentation.
`full`: 1,000 requests arrive while all streams are in use.
`stalled`: a download runs next to ten clients that read nothing.
`far`: a download and an upload over a high-latency path, compared with plain TCP.

The drill prints its result last and fails if it misses the limit described in drills.toml.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.servers import WAIT_TIMEOUT
from tests.support.tunnel_hosts import (
    TunneledHost,
    count_tunnels,
    node_example,
    tls_tunnel_settings,
    tunneled_host,
)
from tests.support.upstreams import Connection, Upstream

CLIENTS, CONCURRENCY, PAUSE_SECONDS = 10_000, 60, 0.1
NODE_CLIENTS = 1_500
PARTS, PART_SECONDS = 400, 0.1
"""The chunk count and interval of the download that runs while clients disconnect."""
ONE_WAY_SECONDS, BYTES_PER_SECOND = 0.05, 20e6
SIZE = 100_000_000
MIN_THROUGHPUT_RATIO = 0.8
STREAMS, REQUESTS = 4, 1_000
STALLED, ROUNDS, MIN_RATIO_WITH_STALLED = 10, 5, 0.9
_PIECE = 65_536


class App:
    """Counts the requests that clients cancel. `/slow` is a long-running download."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.begun = self.canceled = 0

    def __call__(self, connection: Connection) -> None:
        """Serve one connection."""
        while True:
            if connection.request().raw_target == b"/slow":
                connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % PARTS)
                for _ in range(PARTS):
                    connection.send(b"x")
                    time.sleep(PART_SECONDS)
                continue
            with self.lock:
                self.begun += 1
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx")
            connection.wait_closed()
            with self.lock:
                self.canceled += 1
            return


def leave() -> tuple[str, bool]:
    """Make clients cancel their requests. Return a summary and whether the check passed."""
    app, cluster = App(), Cluster(enrolled=1)
    try:
        gateway = cluster.gateway()
        with tunneled_host(cluster, gateway, script=app) as host:
            wait_until(lambda: sum(count_tunnels(gateway, host.host_id, 0.0)) == 2)
            began = time.monotonic()
            download_sizes: list[int] = []
            download = threading.Thread(
                target=lambda: download_sizes.append(_download(gateway, host))
            )
            download.start()
            asyncio.run(_leave(gateway.port, host.hostname, "/", CLIENTS))
            wait_until(lambda: app.canceled == app.begun, description="the app to hear of each")
            download.join()
            same = count_tunnels(gateway, host.host_id, began) == (2, 0)
        figure = f"{CLIENTS} clients left, {app.begun} had reached the app, it heard of"
        figure += f" {app.canceled}; the download had {download_sizes[0]} of {PARTS} bytes"
        return figure, same and download_sizes == [PARTS] and app.begun >= CLIENTS
    finally:
        cluster.stop()


def _download(gateway: Gateway, host: TunneledHost) -> int:
    return len(gateway.request(host.hostname, "/slow").body)


async def _leave(port: int, hostname: str, target: str, count: int) -> None:
    """Disconnect `count` clients in the middle of their responses."""
    disconnected = 0

    async def leave() -> None:
        nonlocal disconnected
        while disconnected < count:
            disconnected += 1
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(f"GET {target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            if await reader.readexactly(12) != b"HTTP/1.1 200":
                disconnected -= 1  # the host is full
                await asyncio.sleep(PAUSE_SECONDS)
            writer.transport.abort()

    await asyncio.gather(*(leave() for _ in range(CONCURRENCY)))


def node() -> tuple[str, bool]:
    """Disconnect clients from a host that uses Node's HTTP/2 library. Return as `leave` does."""
    example = node_example().replace("dial()\ndial()\n", "dial()\n")
    endless = "=> request.url === '/endless' ? response.write('x') : response.end("
    example = example.replace("=> response.end(", endless)
    assert endless in example
    cluster = Cluster(enrolled=1)
    try:
        with tempfile.TemporaryDirectory(prefix="smartgw-node-") as folder:
            changes, url, pin = tls_tunnel_settings(Path(folder))
            gateway, host_id = cluster.gateway(changes), cluster.new_host_id()
            hostname = f"node.{BASE_DOMAIN}"
            key = seed_file(Path(folder, "host.seed"), host_id)
            host_environment = {
                "GATEWAY": url,
                "PIN": pin,
                "HOST": host_id,
                "APP": "node",
                "KEY_FILE": str(key),
            }
            with subprocess.Popen(
                ["node", "-e", example], env={**os.environ, **host_environment}
            ) as process:
                try:
                    wait_until(
                        lambda: gateway.request(hostname).status == 200, description="node to serve"
                    )
                    began = time.monotonic()
                    asyncio.run(_leave(gateway.port, hostname, "/endless", NODE_CLIENTS))
                    wait_until(
                        lambda: gateway.request(hostname).status == 200, description="a free stream"
                    )
                    same = count_tunnels(gateway, host_id, began) == (1, 0)
                finally:
                    process.kill()
        tunnel_status = "is the same" if same else "was lost"
        return f"{NODE_CLIENTS} clients left node's server; its tunnel {tunnel_status}", same
    finally:
        cluster.stop()


def full() -> tuple[str, bool]:
    """Occupy all streams of a host. Return a summary and whether the check passed."""
    release = threading.Event()

    def hang(connection: Connection) -> None:
        while True:
            if connection.request().raw_target == b"/hang":
                release.wait(WAIT_TIMEOUT)
            connection.reply()

    cluster = Cluster(enrolled=2)
    try:
        gateway = cluster.gateway({"tunnels": {"max_streams": STREAMS}})
        with (
            tunneled_host(cluster, gateway, script=hang, tunnels=1) as host,
            contextlib.ExitStack() as held,
        ):
            for _ in range(STREAMS):
                client = held.enter_context(gateway.downstream())
                client.send(f"GET /hang HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            wait_until(lambda: len(host.upstream.requests) == STREAMS)
            answers = [gateway.request(host.hostname, "/", _method(n)) for n in range(REQUESTS)]
            refused = sum(
                response.status == 503 and b'"saturated"' in response.body for response in answers
            )
            with tunneled_host(cluster, gateway, app=host.app):
                answers = [gateway.request(host.hostname, "/", _method(n)) for n in range(REQUESTS)]
            served = sum(response.status == 200 for response in answers)
            waiting = not release.is_set() and len(host.upstream.requests) == STREAMS
            release.set()
        figure = f"{refused} of {REQUESTS} were refused at once, {served} served by a second host"
        return figure, waiting and refused == served == REQUESTS
    finally:
        cluster.stop()


def _method(number: int) -> str:
    return ("GET", "POST")[number % 2]


def stalled() -> tuple[str, bool]:
    """Measure throughput next to stalled clients. Return a summary and whether it passed."""
    cluster = Cluster(enrolled=1)
    seconds: dict[int, list[float]] = {0: [], STALLED: []}
    try:
        gateway = cluster.gateway()
        with tunneled_host(cluster, gateway, script=_bulk, tunnels=1) as host:
            for _ in range(ROUNDS):
                for stalled_count, found in seconds.items():
                    with contextlib.ExitStack() as stack:
                        for _ in range(stalled_count):
                            client = stack.enter_context(gateway.downstream(receive_buffer=4_096))
                            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
                        time.sleep(0.5)  # let their buffers fill up
                        found.append(_transfer(gateway.port, host.hostname, "GET"))
        share = min(seconds[0]) / min(seconds[STALLED])
        figure = f"{share:.2f} of the rate beside {STALLED} clients that read nothing"
        return figure, share >= MIN_RATIO_WITH_STALLED
    finally:
        cluster.stop()


class HighLatencyRelay:
    """A relay to a port of this machine, with a delay and a limited rate in each direction."""

    def __init__(self, to_port: int) -> None:
        self._target_port = to_port
        self._ready = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True).start()
        self._ready.wait()

    async def _serve(self) -> None:
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port: int = server.sockets[0].getsockname()[1]
        self._ready.set()
        await server.serve_forever()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = await asyncio.open_connection("127.0.0.1", self._target_port)
        directions = _relay(reader, upstream[1]), _relay(upstream[0], writer)
        await asyncio.gather(*directions, return_exceptions=True)
        for end in (writer, upstream[1]):
            end.transport.abort()


async def _relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Relay bytes in one direction."""
    loop = asyncio.get_running_loop()
    in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def deliver() -> None:
        while True:
            due, data = await in_transit.get()
            await asyncio.sleep(due - loop.time())
            if not data:
                writer.write_eof()
                return
            writer.write(data)
            await writer.drain()

    delivery_task = asyncio.create_task(deliver())
    free = loop.time()
    while data := await reader.read(_PIECE):
        free = max(free, loop.time()) + len(data) / BYTES_PER_SECOND
        in_transit.put_nowait((free + ONE_WAY_SECONDS, data))
        await asyncio.sleep(free - loop.time())
    in_transit.put_nowait((free + ONE_WAY_SECONDS, b""))
    await delivery_task


def _bulk(connection: Connection) -> None:
    """Accept uploads and serve downloads."""
    while True:
        if connection.request().method == "POST":
            connection.reply()
        else:
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % SIZE)
            for _ in range(SIZE // 1_000_000):
                connection.send(bytes(1_000_000))


def far() -> tuple[str, bool]:
    """Measure throughput over a high-latency path. Return a summary and whether it passed."""
    cluster, plain = Cluster(enrolled=1), Upstream(_bulk)
    try:
        gateway = cluster.gateway()
        url = f"http://127.0.0.1:{HighLatencyRelay(gateway.port).port}"
        host = TunneledHost(cluster, "far", cluster.new_host_id(), _bulk, [url])
        wait_until(lambda: gateway.state(host.host_id) == "healthy")
        gateway.wait_for_routing_table()
        port = HighLatencyRelay(plain.port).port
        shares = []
        for method in ("GET", "POST"):
            seconds = [
                _transfer(target_port, host.hostname, method)
                for target_port in (port, gateway.port)
            ]
            shares.append(seconds[0] / seconds[1])
        host.stop()
        figure = f"of the rate of plain TCP: download {shares[0]:.2f}, upload {shares[1]:.2f}"
        return figure, min(shares) >= MIN_THROUGHPUT_RATIO
    finally:
        cluster.stop()
        plain.close()


def _transfer(port: int, hostname: str, method: str) -> float:
    """Return the seconds of a download, or of an upload."""
    begun = time.monotonic()
    length = SIZE if method == "POST" else 0
    with socket.create_connection(("127.0.0.1", port)) as client:
        head = f"{method} / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {length}\r\n\r\n"
        client.sendall(head.encode())
        for _ in range(length // 1_000_000):
            client.sendall(bytes(1_000_000))
        disconnected = 1 if length else SIZE
        while disconnected > 0:
            data = client.recv(1 << 18)
            assert data, "the connection ended"
            disconnected -= len(data)
    return time.monotonic() - begun


def main(arguments: Sequence[str]) -> int:
    """Run one part."""
    parts = {"leave": leave, "node": node, "full": full, "stalled": stalled, "far": far}
    figure, good = parts[arguments[0]]()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
