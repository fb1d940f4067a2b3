"""Streams large bodies through a gateway and measures its memory growth."""

import contextlib
import threading
import time
from collections.abc import Callable

from tests.support.apps.upstreams import Connection, Request, Script, per_request
from tests.support.gateways.gateway import Gateway, Host
from tests.support.processes.servers import WAIT_TIMEOUT

MIB = 1 << 20
LARGE_BODY_BYTES = 96 * MIB
MAX_GROWTH_MIB = 2
BLOCK = bytes(256 << 10)


class PeakMemory:
    """Tracks a gateway's peak resident memory above a baseline during a `with` block."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._done = threading.Event()
        self.growth = 0

    def __enter__(self) -> PeakMemory:
        self._base = self._gateway.rss()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._done.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._done.wait(0.02):
            self.growth = max(self.growth, self._gateway.rss() - self._base)


def settled_growth(transfer: Callable[[], None], *gateways: Gateway) -> float:
    """Return the largest memory growth of any gateway during `transfer`, in MiB.

    This is the minimum over three runs, because a process allocates a few MiB the first time it
    runs a code path, regardless of the body size.
    """
    min_growth = float("inf")
    for _ in range(3):
        with contextlib.ExitStack() as stack:
            peaks = [stack.enter_context(PeakMemory(gateway)) for gateway in gateways]
            transfer()
        growth_mib = [peak.growth / MIB for peak in peaks]
        assert max(growth_mib) < 5 * MAX_GROWTH_MIB, growth_mib
        min_growth = min(min_growth, max(growth_mib))
        if min_growth < MAX_GROWTH_MIB:
            break
    return min_growth


def sink_and_source(hold: threading.Event) -> Script:
    """Return a script where `GET /<n>` sends n bytes and POST responds with the body length.

    A POST body is not read until `hold` is set.
    """

    def behavior(connection: Connection, request: Request) -> None:
        if request.method == "GET":
            size = int(request.raw_target[1:])
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
            for _ in range(size // len(BLOCK)):
                connection.send(BLOCK)
            return
        hold.wait(WAIT_TIMEOUT)
        remaining = int(request.header("content-length"))
        remaining -= len(connection.buffer)
        connection.buffer.clear()
        while remaining:
            data = connection.socket.recv(min(remaining, 1 << 20))
            if not data:
                raise EOFError
            remaining -= len(data)
        connection.reply(b"taken")

    return per_request(behavior)


def download(gateway: Gateway, host: Host, size: int, stall: float) -> None:
    """Request `size` bytes, pause for `stall` seconds, then read them all."""
    with gateway.downstream(receive_buffer=64 << 10) as client:
        client.send(f"GET /{size} HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        time.sleep(stall)
        response = client.final_head()
        assert (response.status, response.header("content-length")) == (200, str(size))
        remaining = size - len(client.buffer)
        while remaining:
            data = client.socket.recv(min(remaining, 1 << 20))
            assert data, f"connection closed with {remaining} bytes remaining"
            remaining -= len(data)


def upload(gateway: Gateway, host: Host, size: int) -> None:
    """Upload `size` bytes as fast as the gateway accepts them."""
    with gateway.downstream() as client:
        client.send(
            f"POST /up HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: {size}\r\n\r\n".encode()
        )
        for _ in range(size // len(BLOCK)):
            client.send(BLOCK)
        assert client.read_response("POST").body == b"taken"


def upload_to_stalled_host(
    gateway: Gateway, host: Host, size: int, hold: threading.Event, stall: float
) -> None:
    """Upload `size` bytes to a `sink_and_source` host that first pauses for `stall` seconds."""
    hold.clear()
    threading.Timer(stall, hold.set).start()
    upload(gateway, host, size)
