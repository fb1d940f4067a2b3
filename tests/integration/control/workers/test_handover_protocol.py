"""Tests that the next generation handles invalid handover messages without leaking descriptors."""

import asyncio
import contextlib
import json
import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from smartgw.control import handover


def open_descriptors() -> set[str]:
    return set(os.listdir("/proc/self/fd"))


@asynccontextmanager
async def fake_predecessor(path: Path, body: bytes, fds: list[int]) -> AsyncIterator[None]:
    """Run a fake gateway at `path` that hands over `body` and `fds`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.bind(str(path))
        sock.listen()
        sock.setblocking(False)

        async def send_handover() -> None:
            loop = asyncio.get_running_loop()
            peer, _ = await loop.sock_accept(sock)
            with peer:
                socket.send_fds(peer, [struct.pack("!I", len(body)) + body], fds)
                with contextlib.suppress(ConnectionResetError):
                    await loop.sock_recv(peer, 1)

        task = asyncio.create_task(send_handover())
        yield
        await task


async def test_the_listening_sockets_are_received(tmp_path: Path) -> None:
    """Each listening socket arrives under its configured name."""
    path = tmp_path / "handover.sock"
    body = json.dumps({"listeners": [["http", "127.0.0.1:80"]], "hosts": ["h1"]}).encode()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        async with fake_predecessor(path, body, [listening.fileno()]):
            takeover = await handover.request_handover(str(path))
            assert takeover is not None
            assert takeover.hosts == {"h1"}
            (inherited,) = takeover.listeners
            assert (inherited.name, inherited.address) == ("http", "127.0.0.1:80")
            assert inherited.socket.getsockname() == listening.getsockname()
            assert not inherited.socket.get_inheritable(), "child processes would hold the address"
            inherited.socket.close()
            takeover.close()


@pytest.mark.parametrize(
    "handover_message",
    [
        {"listeners": [["http", "127.0.0.1:80"]], "hosts": []},
        {"listeners": [["http", "127.0.0.1:80"], ["http"]], "hosts": []},
        {"listeners": [["http", "127.0.0.1:80"], ["http", "127.0.0.1:81"]], "hosts": 3},
        {"listeners": [["http", "127.0.0.1:80"], ["http", "127.0.0.1:81"]]},
    ],
)
async def test_a_failure_halfway_closes_each_descriptor_once(
    tmp_path: Path, handover_message: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A descriptor must not be closed twice, because its number may have been reused."""
    path = tmp_path / "handover.sock"
    with (
        socket.create_server(("127.0.0.1", 0)) as first_socket,
        socket.create_server(("127.0.0.1", 0)) as second_socket,
    ):
        before = open_descriptors()
        body = json.dumps(handover_message).encode()
        async with fake_predecessor(path, body, [first_socket.fileno(), second_socket.fileno()]):
            closed: list[int] = []
            monkeypatch.setattr(os, "close", closed.append)
            with pytest.raises(handover.HandoverFailed, match="did not hand over"):
                await handover.request_handover(str(path))
            monkeypatch.undo()
            assert closed == [], "the socket objects own them"
        assert open_descriptors() <= before


async def test_a_descriptor_that_is_not_a_socket_is_rejected(tmp_path: Path) -> None:
    """The rejected descriptor is closed."""
    path = tmp_path / "handover.sock"
    body = json.dumps({"listeners": [["http", "a:1"]], "hosts": []}).encode()
    read_fd, write_fd = os.pipe()
    before = open_descriptors()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        async with fake_predecessor(path, body, [listening.fileno(), read_fd, write_fd]):
            with pytest.raises(handover.HandoverFailed, match="did not hand over"):
                await handover.request_handover(str(path))
    assert open_descriptors() <= before
    os.close(read_fd)
    os.close(write_fd)
