"""The TLS handshake with a host, a peer's gateway or an address of rules."""

import asyncio
import errno
import logging
import ssl

from smartgw.transport.sockets import unread
from smartgw.transport.tls import TlsLayer, at_once
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_warn = RateLimitedLogger(60.0, logging.getLogger(__name__))


class TlsClient(TlsLayer):
    """The TLS of an outgoing connection. `above` gets the connection after the handshake.

    Attributes:
        outcome: why the handshake has failed, or None after its success.
    """

    __slots__ = ("_fd", "_next", "_renegotiated", "outcome")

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
        self._fd = -1
        self._renegotiated = False
        self._next: asyncio.Protocol | None = above
        self.outcome: asyncio.Future[Exception | None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._fd = transport.get_extra_info("socket").fileno()
        self._shake_hands(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(exc or ConnectionResetError(errno.ECONNRESET, "no handshake"))
        self._next = None
        tls = self._tls
        if self._renegotiated and tls is not None and tls.version() is None:
            text = "renegotiated TLS, and its connection ended; let it use TLS 1.3"
            _warn(logging.WARNING, "renegotiation", f"{tls.server_hostname} {text}")
        try:
            if exc is not None and self._above is not None:
                # An early response may lie in the socket behind a write that failed (RFC 9112 9.5).
                self._decrypt(bytes(self._unread or b"") + unread(self._fd))
        finally:
            super().connection_lost(exc)

    def _respond(self) -> None:
        # There is no version during a handshake, or after a bad record, which closes the socket.
        if self._tls is not None and not self.transport.is_closing():
            self._renegotiated = self._tls.version() is None
        self._flush()

    def _shake_hands(self, data: bytes) -> None:
        above = self._next
        if above is None or self.outcome.done():
            return  # it has failed, or was given up
        # What follows the handshake in this read has the limits of all later data.
        size = at_once(data)
        for start in range(0, len(data) or 1, size):
            self._incoming.write(data[start : start + size])
            if self._is_through():
                self._next = None
                self._begin(above, data[start + size :])
            if self.outcome.done():
                return

    def _is_through(self) -> bool:
        """Continue the handshake. Return whether it has succeeded."""
        assert self._tls is not None
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            # Its traceback would hold this object in a cycle.
            self.outcome.set_result(error.with_traceback(None))
            return False
        finally:
            self._flush()  # also the alert that tells the server why
        self.outcome.set_result(None)
        return True

    def is_closing(self) -> bool:
        """Return True also while the data before close_notify is passed on.

        If that completes a response, the connection must not get the next request.
        """
        return (self._ended and not self._half_open) or self.transport.is_closing()

    def _send(self, record: bytes) -> None:
        # The protocol above has decided which writes may wait.
        self.transport.write(record)
