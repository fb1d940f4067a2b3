"""What a tunnel leaves in the queues of a real socket, where no response can overtake it."""

import asyncio
import fcntl
import socket
import sys
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import ngh2
import pytest
import uvloop

from smartgw_hosts.http.http2_scheduler import INITIAL_SEND_BYTES
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.tunnel.connection import TunnelConnection
from smartgw_hosts.tunnel.windows import WindowBudget

POST: Any = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
BODY_BYTES = 8 << 20
SIOCOUTQNSD = 0x894B


async def start_download(sender: socket.socket) -> TunnelConnection:
    """Send a large response on a new tunnel."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(asyncio.Protocol, sock=sender)
    gateway = ngh2.Connection(ngh2.Role.CLIENT)
    gateway.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: BODY_BYTES})
    gateway.set_local_window_size(BODY_BYTES)
    number = gateway.send_request(POST)
    owner = Mock(windows=WindowBudget(), containers=None, guard=None)
    tunnel = TunnelConnection(owner, "gw", 1, FlushQueue(loop), loop)
    tunnel.begin(transport, gateway.data_to_send())
    response: Any = tunnel._streams[number]
    response.on_headers(((b":status", b"200"),), False)
    response.on_body(bytes(BODY_BYTES))
    return tunnel


async def wait_until_paused(tunnel: TunnelConnection) -> None:
    while not tunnel._write_paused:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def stall_and_resume(sender: socket.socket, receiver: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    tunnel = await start_download(sender)
    try:
        await wait_until_paused(tunnel)
        unsent = int.from_bytes(fcntl.ioctl(sender, SIOCOUTQNSD, bytes(4)), sys.byteorder)
        # The socket is writable below half of the limit, and then gets one more turn.
        assert unsent + tunnel.transport.get_write_buffer_size() < 1.6 * INITIAL_SEND_BYTES
        received = 0
        while received < BODY_BYTES // 8:
            received += len(await loop.sock_recv(receiver, 65_536))
        await wait_until_paused(tunnel)
    finally:
        tunnel.abort()
    # The descriptor that the tunnel was watching must not keep the connection open.
    while await loop.sock_recv(receiver, 65_536):
        pass


@pytest.mark.extended
@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_a_stalled_download_leaves_little_in_the_socket(
    new_loop: Callable[[], asyncio.AbstractEventLoop], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux accepts up to 64 KiB beyond TCP_NOTSENT_LOWAT, which is a second at 512 kbit/s."""
    monkeypatch.setattr("smartgw_hosts.http.http2_scheduler.MAX_SEND_BYTES", INITIAL_SEND_BYTES)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        receiver.setblocking(False)
        runner.run(asyncio.wait_for(stall_and_resume(sender, receiver), 30))
