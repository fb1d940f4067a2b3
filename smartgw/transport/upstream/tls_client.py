"""The TLS handshake with a host, a peer's gateway or an address of rules."""

import asyncio
import errno
import ssl

from smartgw.transport.tls import TlsLayer
from smartgw_hosts.http.writer import FlushQueue


class TlsClient(TlsLayer):
    """The TLS of an outgoing connection. `above` gets the connection after the handshake.

    Attributes:
        outcome: why the handshake has failed, or None after its success.
    """

    __slots__ = ("_next", "outcome")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        flush_queue: FlushQueue,
        context: ssl.SSLContext,
        server_name: str,
        above: asyncio.Protocol,
    ) -> None:
        super().__init__(loop, flush_queue)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)
        self._next: asyncio.Protocol | None = above
        self.outcome: asyncio.Future[Exception | None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._shake_hands(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(exc or ConnectionResetError(errno.ECONNRESET, "no handshake"))
        self._next = None
        super().connection_lost(exc)

    def _shake_hands(self, data: bytes) -> None:
        if self._next is None or self.outcome.done():
            return  # it has failed, or was given up
        assert self._tls is not None
        self._incoming.write(data)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._flush()  # the alert that tells the server why
            self.outcome.set_result(error)
        else:
            self._flush()
            self.outcome.set_result(None)
            above, self._next = self._next, None
            self._begin(above, b"")

    def _send(self, record: bytes) -> None:
        # The protocol above has decided which writes may wait.
        self.transport.write(record)
