"""A host that dials out, and a manually driven gateway end for its tunnels."""

import asyncio
import contextlib
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
import uvloop

from smartgw.features.hosts.tunnels.admission import (
    AcceptedTunnel,
    TunnelTrust,
    authorize_handshake,
)
from smartgw.routing.tunnels import HandshakeNonce
from smartgw_hosts.http.heads import PASS, HeaderClassifier, HeadLimits, parse_request
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.tunnel.agent import Superseded, TunnelAgent
from smartgw_hosts.tunnel.handshake import NONCE_BYTES, Greeting, handshake_length, read_handshake
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import Downstream
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

CLUSTER, HOST, APP = "eu-1", "gpu-7", "shop"
IDENTITY = Identity.from_seed(b"7" * 32)
ENROLLMENT = Enrollment(HOST, IDENTITY.public_key, CLUSTER, (APP,))
TRUST = TunnelTrust(CLUSTER, frozenset({"127.0.0.1"}), {HOST: ENROLLMENT}, {}, True)
_NAMES = HeaderClassifier(lambda _: PASS)


class AcceptedConnection(Downstream):
    """An accepted connection."""

    def __init__(self, accepted: socket.socket) -> None:
        self.socket = accepted
        self.socket.settimeout(WAIT_TIMEOUT)
        self.buffer = bytearray()
        self.received = bytearray()
        self.ended = ""

    def request_head(self) -> bytes:
        """Read the next request head, without the terminating blank line."""
        while (head_end := self.buffer.find(b"\r\n\r\n")) < 0:
            assert self.receive(), "the host closed the connection"
        head = bytes(self.buffer[:head_end])
        del self.buffer[: head_end + 4]
        return head


class FakeTunnelGateway:
    """A fake gateway replica that accepts tunnels. Change `replica` to simulate a restart."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", free_port()))
        self.listener.settimeout(WAIT_TIMEOUT)
        self.replica = "0123456789abcdef"
        self.admissions: list[AcceptedTunnel] = []
        self._accepted: AcceptedConnection | None = None

    @property
    def url(self) -> str:
        """The URL that the host dials."""
        return f"http://127.0.0.1:{self.listener.getsockname()[1]}"

    def downstream(self) -> AcceptedConnection:
        """Return the connection for the next HTTP/2 client to use."""
        assert self._accepted is not None
        return self._accepted

    def greet(self) -> tuple[AcceptedConnection, Greeting]:
        """Accept a connection and send the greeting."""
        accepted = AcceptedConnection(self.listener.accept()[0])
        assert accepted.request_head().startswith(b"GET /.well-known/smartgw/tunnel HTTP/1.1")
        greeting = Greeting(CLUSTER, self.replica, encode64(secrets.token_bytes(NONCE_BYTES)))
        body = greeting.encode()
        accepted.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body), body)
        return accepted, greeting

    def admit(self) -> tuple[AcceptedConnection, AcceptedTunnel]:
        """Accept a connection and validate its handshake."""
        accepted, greeting = self.greet()
        length = handshake_length(parse_request(accepted.request_head(), _NAMES, HeadLimits()))
        while len(accepted.buffer) < length:
            assert accepted.receive()
        handshake = read_handshake(bytes(accepted.buffer), length)
        accepted.buffer.clear()
        admission = authorize_handshake(
            handshake, HandshakeNonce(greeting.nonce, 0.0), TRUST, 0.0, time.time()
        )
        self.admissions.append(admission)
        return accepted, admission

    def tunnel(self) -> Http2Client:
        """Accept a tunnel and announce this replica to the host."""
        self._accepted, _ = self.admit()
        self._accepted.send(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n"
            b"Upgrade: smartgw-tunnel/1\r\n\r\n"
        )
        client = Http2Client(self, APP)
        replica_list = b'{"replica": "%b", "replicas": [{"id": "%b"}]}' % (
            (self.replica.encode(),) * 2
        )
        stream_id = client.request("/.well-known/smartgw/replicas", "PUT", body=replica_list)
        assert client.read_response(stream_id).status == 204
        return client


@contextmanager
def run_tunnel_host(
    gateway: FakeTunnelGateway, to_port: int, *, superseded: bool = False
) -> Iterator[Callable[[], None]]:
    """Run a tunnel host for the app on a loopback port, and yield a function that stops it.

    With `superseded`, the host is expected to exit because a newer process has replaced it.
    """
    started = threading.Event()
    stop_requested = asyncio.Event()
    loop_errors: list[object] = []
    loops: list[asyncio.AbstractEventLoop] = []

    async def main() -> None:
        loops.append(asyncio.get_running_loop())
        loops[0].set_exception_handler(lambda _, context: loop_errors.append(context))
        agent = TunnelAgent(
            gateways=[gateway.url],
            to=("127.0.0.1", to_port),
            apps=[APP],
            host_id=HOST,
            identity=IDENTITY,
        )
        async with agent:
            started.set()
            if superseded:
                with pytest.raises(Superseded):
                    await asyncio.wait_for(agent.wait(), WAIT_TIMEOUT)
                return
            await stop_requested.wait()

    def stop() -> None:
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            loops[0].call_soon_threadsafe(stop_requested.set)

    thread = threading.Thread(target=lambda: uvloop.run(main()))
    thread.start()
    assert started.wait(WAIT_TIMEOUT)
    try:
        yield stop
    finally:
        stop()
        gateway.listener.close()
        thread.join(2 * WAIT_TIMEOUT)
    assert not thread.is_alive()
    assert loop_errors == []
