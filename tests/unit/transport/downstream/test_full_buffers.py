"""Tests that buffering to and from an HTTP/1.1 client is bounded."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.headers import request_names
from smartgw.transport.timeouts import Timeouts
from smartgw.transport.upgrade import UpgradeRelay
from smartgw_hosts.http.heads import HeadLimits


@pytest.fixture
def listening() -> Mock:
    """Return a mock listener whose handler does nothing."""
    mock = Mock(timeouts=Timeouts(TimeoutsConfig()), bounds=HeadLimits(), retiring=False)
    mock.loop.time.return_value = 0.0
    mock.unread.is_tight.return_value = False
    mock.postpone.return_value = False
    mock.address.return_value = Mock(
        hsts=None, peer_connection=None, trusted=False, peer="192.0.2.1"
    )
    mock.handler.request_names = request_names(())
    return mock


@pytest.fixture
def client(listening: Mock) -> Any:
    """Return a connection whose exchange got its upstream after the write buffer filled up.

    The event loop reports a full buffer only once. Here, the response to an earlier pipelined
    request filled it while this request waited for Redis or a plugin.
    """
    listening.new_relay.return_value = UpgradeRelay(
        listening.loop, Mock(), 1.0, (Mock(), Mock()), Mock(), websocket=True
    )
    mock = Http1Downstream(listening, b"http")
    mock.connection_made(Mock(get_write_buffer_size=lambda: 0))
    mock.pause_writing()
    mock.exchange = Mock(idle_timeout=0.0, upgrade=b"websocket", received=0, client="192.0.2.1")
    return mock


def test_a_response_is_held_back(client: Any) -> None:
    """A response is paused for a slow client instead of being buffered in full."""
    client.send_head(client.exchange, 200, b"", [], 1 << 40, b"", False)
    assert client.exchange.pause_response.called


def test_a_websocket_is_held_back(client: Any) -> None:
    """WebSocket data from the app is paused for a slow client."""
    upstream, transport = Mock(), Mock(is_closing=lambda: False)
    upstream.take_over.return_value = transport, b""
    client.upgrade(client.exchange, Mock(status=101, phrase=b"", lines=[]), upstream)
    assert transport.pause_reading.called


@pytest.mark.parametrize("chunks", [0, 10_000])
def test_pipelined_requests_stay_in_the_socket(listening: Mock, chunks: int) -> None:
    """Pipelined requests stay in the socket, so the backlog is not copied repeatedly."""
    request = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    request += b"1\r\nx\r\n" * chunks + b"0\r\n\r\n"
    read = request * (262_144 // len(request))
    callbacks: list[Callable[[], None]] = []
    listening.loop.call_soon = callbacks.append
    listening.handler.run = lambda exchange, work, *args: work(exchange, *args)
    listening.handler.body_end = lambda exchange, _: exchange.end_request()
    client = Http1Downstream(listening, b"http")
    client.connection_made(Mock(is_closing=lambda: False))
    for _ in range(10):
        while callbacks or not client.paused:
            callbacks.pop()() if callbacks else client.data_received(read)
        assert client.exchange is not None
        assert len(client.pipelined) <= 2 * len(read)
        client.send_head(client.exchange, 200, b"", [], 0, b"", True)


def test_pending_chunks_pause_reading(listening: Mock) -> None:
    """Reading pauses while received chunks are still waiting to be parsed."""
    client = Http1Downstream(listening, b"http")
    client.connection_made(Mock(is_closing=lambda: False))
    head = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    client.data_received(head + b"1\r\nx\r\n" * 10_000)
    client.pause_reading()
    client.resume_reading()
    assert client.paused
    listening.loop.call_soon.call_args.args[0]()
    assert not client.paused
