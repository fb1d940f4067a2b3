"""The choice of congestion control for tunnels and peer connections."""

import socket
import struct
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from smartgw_hosts import system


def algorithm(sock: socket.socket) -> bytes:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


@pytest.fixture
def connection() -> Iterator[socket.socket]:
    """A loopback connection with Reno, which is always allowed. The default might be BBR."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        sock.connect(listener.getsockname())
        yield sock


def test_a_local_connection_keeps_its_algorithm(connection: socket.socket) -> None:
    system.use_bbr_if_distant(connection)
    assert algorithm(connection) == b"reno"


def test_a_distant_connection_uses_bbr_if_it_is_available(
    connection: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "_DISTANT_MICROSECONDS", 0)
    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
            expected = b"bbr"
        except OSError:
            expected = b"reno"
    system.use_bbr_if_distant(connection)
    assert algorithm(connection) == expected


def test_a_socket_that_rejects_the_option_is_left_alone() -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        system.use_bbr_if_distant(sock)


@pytest.mark.parametrize(
    ("name", "shortest_ms", "current_ms", "retransmitted", "expected"),
    [
        pytest.param(b"cubic", 40, 45, 3, True, id="lossy"),
        pytest.param(b"bbr", 40, 45, 3, False, id="bbr"),
        pytest.param(b"cubic", 1, 1, 3, False, id="local"),
        pytest.param(b"cubic", 40, 45, 0, False, id="no loss"),
        pytest.param(b"cubic", 40, 900, 3, False, id="full link"),
    ],
)
def test_more_connections_help_only_against_loss(
    name: bytes, shortest_ms: int, current_ms: int, retransmitted: int, expected: bool
) -> None:
    info = struct.pack("68xI28xI44xI", current_ms * 1000, retransmitted, shortest_ms * 1000)
    options = {socket.TCP_CONGESTION: name, socket.TCP_INFO: info}
    sock = Mock(getsockopt=lambda _level, option, _size: options[option])
    assert system.is_slowed_by_loss(sock) is expected
