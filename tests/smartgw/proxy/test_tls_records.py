"""What a TLS connection keeps of a large message once it has passed (contract 3.12)."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from smartgw.transport.downstream.tls_server import TlsTransport
from tests.tls import trusting, write_certificate


class Watched:
    """TLS that notes how much its buffers ever held, which they never give back."""

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
    ) -> None:
        self._tls, self._incoming, self._outgoing = tls, incoming, outgoing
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


def test_buffers_stay_small(tmp_path: Path) -> None:
    """3.12: a megabyte that comes or leaves at once passes through them in a few records."""
    files = write_certificate(tmp_path)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files["certificate"], files["key"])
    made: list[Watched] = []

    def accept(_: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> Watched:
        made.append(Watched(server.wrap_bio(incoming, outgoing, True), incoming, outgoing))
        return made[0]

    above = Mock(spec=asyncio.Protocol)
    sent = bytearray()
    socket = SimpleNamespace(
        write=sent.extend, is_closing=lambda: False, get_extra_info=lambda *_: ("127.0.0.1", 1)
    )
    socket.pause_reading, socket.resume_reading = Mock(), Mock()
    soon: list[Any] = []
    handshakes = Mock(loop=SimpleNamespace(call_soon=soon.append))
    certificates: Any = SimpleNamespace(accept=accept)
    transport = TlsTransport(handshakes, certificates, lambda _: above, None)
    transport.connection_made(socket)  # type: ignore[arg-type]
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting().wrap_bio(incoming, outgoing, server_hostname="a.smart-app.test")
    while not above.connection_made.called:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        transport.data_received(outgoing.read())
        transport.go_on()
        incoming.write(bytes(sent))
        sent.clear()

    client.write(bytes(1_000_000))
    transport.data_received(outgoing.read())
    # The first large read is decrypted only as far as the protocol wants it.
    transport.pause_reading()
    soon.pop()()
    assert not soon
    assert above.data_received.call_count <= 1
    transport.resume_reading()
    while soon:
        assert not socket.resume_reading.called
        soon.pop()()
    assert socket.resume_reading.called
    client.write(bytes(1_000_000))
    transport.data_received(outgoing.read())
    assert sum(len(call.args[0]) for call in above.data_received.call_args_list) == 2_000_000
    transport.write(bytes(1_000_000))
    assert len(sent) > 1_000_000
    assert 16_384 <= made[0].most <= 3 * 16_384
