"""Tests how much input a TLS connection buffers and decrypts at once (contract 3.12)."""

from __future__ import annotations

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
from tests.support.tls import trusting, write_certificate


class Watched:
    """A TLS wrapper that records peak buffer sizes, since the buffers never shrink."""

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self.most = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)

    def read(self, size: int) -> bytes:
        self.most = max(self.most, self._incoming.pending)
        return self._tls.read(size)

    def write(self, data: bytes) -> int:
        size = self._tls.write(data)
        self.most = max(self.most, self._outgoing.pending)
        return size


class Ends:
    """The client and gateway ends of a connection, before the handshake."""

    def __init__(self, folder: Path) -> None:
        files = write_certificate(folder)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(files["certificate"], files["key"])

        def accept(_: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> Any:
            self.tls = Watched(server.wrap_bio(incoming, outgoing, True), incoming, outgoing)
            return self.tls

        self.above = Mock(spec=asyncio.Protocol)
        self.sent = bytearray()
        self.socket = Mock(
            write=self.sent.extend,
            is_closing=lambda: False,
            get_extra_info=lambda *_: ("127.0.0.1", 1),
        )
        self.soon: list[Any] = []
        self.handshakes = Mock(loop=SimpleNamespace(call_soon=self.soon.append))
        self.transport = TlsTransport(self.handshakes, accept, lambda _: self.above, None)
        self.transport.connection_made(self.socket)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.client = trusting().wrap_bio(
            self.incoming, self.outgoing, server_hostname="a.smart-app.test"
        )

    def send(self) -> None:
        """Deliver everything the client has written in a single read."""
        self.transport.data_received(self.outgoing.read())

    def rest(self) -> None:
        """Run the event loop until nothing is left to do."""
        while self.soon:
            self.soon.pop()()

    def received(self) -> bytes:
        """Return all that was decrypted."""
        return b"".join(call.args[0] for call in self.above.data_received.call_args_list)


@pytest.fixture
def ends(tmp_path: Path) -> Ends:
    """Return both ends after the handshake."""
    made = Ends(tmp_path)
    while not made.above.connection_made.called:
        with contextlib.suppress(ssl.SSLWantReadError):
            made.client.do_handshake()
        made.send()
        made.transport.run_step()
        made.incoming.write(bytes(made.sent))
        made.sent.clear()
    return made


def test_buffers_stay_small(ends: Ends) -> None:
    """3.12: a megabyte in either direction passes through a few records at a time."""
    ends.client.write(bytes(1_000_000))
    ends.send()
    # The first large read is decrypted only as far as the protocol wants it.
    ends.transport.pause_reading()
    ends.soon.pop()()
    assert not ends.soon
    assert ends.above.data_received.call_count <= 1
    ends.transport.resume_reading()
    while len(ends.received()) < 500_000:
        assert not ends.socket.resume_reading.called
        ends.soon.pop()()
    ends.rest()
    assert ends.socket.resume_reading.called
    ends.client.write(bytes(1_000_000))
    ends.send()
    ends.rest()
    assert len(ends.received()) == 2_000_000
    ends.transport.write(bytes(1_000_000))
    assert len(ends.sent) > 1_000_000
    assert 16_384 <= ends.tls.most <= 3 * 16_384


@pytest.mark.parametrize("before", [0, 1_000_000])
def test_tiny_records_take_turns(ends: Ends, before: int) -> None:
    """3.11: one read can hold 10,000 records, and the loop makes 32 reads in a row."""
    ends.client.write(bytes(before))
    ends.send()
    ends.rest()
    sent = os.urandom(10_000)
    for place in range(len(sent)):
        ends.client.write(sent[place : place + 1])
    ends.socket.reset_mock()
    ends.send()
    assert len(ends.received()) < before + len(sent)
    assert ends.socket.pause_reading.called
    ends.rest()
    assert ends.received()[before:] == sent
    assert ends.socket.method_calls[-1][0] == "resume_reading"


def test_nothing_is_kept_after_close_notify(ends: Ends) -> None:
    """3.11: the socket is still read while a WebSocket stays open for the app's remaining data."""
    ends.above.eof_received.return_value = True
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.unwrap()
    ends.send()
    for size in (1_000, 1_000_000):
        ends.transport.data_received(bytes(size))
        ends.rest()
    assert not ends.transport._incoming.pending
    assert ends.above.eof_received.call_count == 1


def test_close_notify_after_our_own_loses_nothing(ends: Ends) -> None:
    """3.6: a slow receiver that half-closes still gets the buffered data."""
    ends.above.eof_received.return_value = False
    ends.transport.write_eof()
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.unwrap()
    ends.send()
    assert ends.socket.close.called
    assert not ends.socket.abort.called


def test_half_a_hello_takes_no_turn(tmp_path: Path) -> None:
    """9.4: it would count against a legitimate address and let attackers fill the queue."""
    ends = Ends(tmp_path)
    with contextlib.suppress(ssl.SSLWantReadError):
        ends.client.do_handshake()
    for byte in ends.outgoing.read():
        ends.transport.data_received(bytes([byte]))
    assert ends.handshakes.queue.call_count == 1
