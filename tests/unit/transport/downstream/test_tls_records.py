"""Tests how much input a TLS connection buffers and decrypts at once."""

import asyncio
import contextlib
import os
import ssl
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.transport.downstream.tls_server import TlsTransport
from tests.support.clients.tls import client_context, write_certificate


class MeasuredTls:
    """A TLS wrapper that records peak buffer sizes, since the buffers never shrink."""

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self.peak_bytes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)

    def read(self, size: int) -> bytes:
        self.peak_bytes = max(self.peak_bytes, self._incoming.pending)
        return self._tls.read(size)

    def write(self, data: bytes) -> int:
        size = self._tls.write(data)
        self.peak_bytes = max(self.peak_bytes, self._outgoing.pending)
        return size


class TlsPair:
    """The client and gateway ends of a connection, before the handshake."""

    def __init__(self, folder: Path) -> None:
        files = write_certificate(folder)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(files["certificate"], files["key"])

        def accept(_: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> Any:
            self.tls = MeasuredTls(server.wrap_bio(incoming, outgoing, True), incoming, outgoing)
            return self.tls

        self.protocol = Mock(spec=asyncio.Protocol)
        self.sent = bytearray()
        self.socket = Mock(
            write=self.sent.extend,
            writelines=lambda parts: self.sent.extend(b"".join(parts)),
            is_closing=lambda: False,
            get_extra_info=lambda *_: ("127.0.0.1", 1),
        )
        self.callbacks: list[Any] = []
        self.handshakes = Mock(loop=SimpleNamespace(call_soon=self.callbacks.append))
        self.transport = TlsTransport(self.handshakes, accept, lambda _: self.protocol, None)
        self.transport.connection_made(self.socket)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.client = client_context().wrap_bio(
            self.incoming, self.outgoing, server_hostname="a.smart-app.test"
        )

    def send(self) -> None:
        """Deliver everything the client has written in a single read."""
        self.transport.data_received(self.outgoing.read())

    def run_until_idle(self) -> None:
        """Run the event loop until nothing is left to do."""
        while self.callbacks:
            self.callbacks.pop()()

    def received(self) -> bytes:
        """Return all that was decrypted."""
        return b"".join(call.args[0] for call in self.protocol.data_received.call_args_list)


@pytest.fixture
def ends(tmp_path: Path) -> TlsPair:
    """Return both ends after the handshake."""
    pair = TlsPair(tmp_path)
    while not pair.protocol.connection_made.called:
        with contextlib.suppress(ssl.SSLWantReadError):
            pair.client.do_handshake()
        pair.send()
        pair.transport.run_step()
        pair.incoming.write(bytes(pair.sent))
        pair.sent.clear()
    return pair


def test_buffers_stay_small(ends: TlsPair) -> None:
    """A megabyte in either direction passes through a few records at a time."""
    ends.client.write(bytes(1_000_000))
    ends.send()
    # The first large read is decrypted only as far as the protocol wants it.
    ends.transport.pause_reading()
    ends.callbacks.pop()()
    assert not ends.callbacks
    assert ends.protocol.data_received.call_count <= 1
    ends.transport.resume_reading()
    while len(ends.received()) < 500_000:
        assert not ends.socket.resume_reading.called
        ends.callbacks.pop()()
    ends.run_until_idle()
    assert ends.socket.resume_reading.called
    ends.client.write(bytes(1_000_000))
    ends.send()
    ends.run_until_idle()
    assert len(ends.received()) == 2_000_000
    ends.transport.write(bytes(1_000_000))
    assert len(ends.sent) > 1_000_000
    assert 16_384 <= ends.tls.peak_bytes <= 3 * 16_384


@pytest.mark.parametrize("before", [0, 1_000_000])
def test_tiny_records_yield_to_the_event_loop(ends: TlsPair, before: int) -> None:
    """A read full of tiny TLS records yields to the event loop."""
    ends.client.write(bytes(before))
    ends.send()
    ends.run_until_idle()
    sent = os.urandom(10_000)
    for offset in range(len(sent)):
        ends.client.write(sent[offset : offset + 1])
    ends.socket.reset_mock()
    ends.send()
    assert len(ends.received()) < before + len(sent)
    assert ends.socket.pause_reading.called
    ends.run_until_idle()
    assert ends.received()[before:] == sent
    assert ends.socket.method_calls[-1][0] == "resume_reading"


@pytest.mark.parametrize("read_size", [1, 3, 7, 1_448, 16_407, 50_000])
def test_reads_may_end_anywhere_in_a_record(ends: TlsPair, read_size: int) -> None:
    """Each record is delivered when its last byte arrives, even if its header was split."""
    messages = [os.urandom(size) for size in (16_384, 1, 300, 40_000, *100 * [2])]
    for message in messages:
        ends.client.write(message)
    records = ends.outgoing.read()
    for start in range(0, len(records), read_size):
        ends.transport.data_received(records[start : start + read_size])
        ends.run_until_idle()
    assert ends.received() == b"".join(messages)
    assert not ends.transport._record_bytes_left
    assert not ends.socket.abort.called


def test_nothing_is_buffered_after_close_notify(ends: TlsPair) -> None:
    """The socket is still read while a WebSocket stays open for the app's remaining data."""
    ends.protocol.eof_received.return_value = True
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.unwrap()
    ends.send()
    for size in (1_000, 1_000_000):
        ends.transport.data_received(bytes(size))
        ends.run_until_idle()
    assert not ends.transport._incoming.pending
    assert ends.protocol.eof_received.call_count == 1


def test_half_close_loses_no_buffered_data(ends: TlsPair) -> None:
    """A slow receiver that half-closes still gets the buffered data."""
    ends.protocol.eof_received.return_value = False
    ends.transport.write_eof()
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.unwrap()
    ends.send()
    assert ends.socket.close.called
    assert not ends.socket.abort.called


def test_partial_clienthello_is_not_queued(tmp_path: Path) -> None:
    """A partial ClientHello is not queued, so attackers cannot fill the queue."""
    ends = TlsPair(tmp_path)
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.do_handshake()
    for byte in ends.outgoing.read():
        ends.transport.data_received(bytes([byte]))
    assert ends.handshakes.queue.call_count == 1
