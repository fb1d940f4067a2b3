"""The TLS handshake of an outgoing connection."""

import asyncio
import copy
import errno
import logging
import ssl
from typing import cast

from smartgw_hosts.http.tls import BATCH_BYTES, TlsLayer
from smartgw_hosts.http.writer import FlushQueue, unread
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_warn = RateLimitedLogger(60.0, logging.getLogger(__name__))


class TlsClient(TlsLayer):
    """The TLS layer of an outgoing connection. `app_protocol` takes over after the handshake.

    Attributes:
        outcome: resolves to the handshake's error, or to None on success.
    """

    __slots__ = ("_fd", "_pending_protocol", "_renegotiated", "outcome")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        flush_queue: FlushQueue,
        context: ssl.SSLContext,
        server_name: str,
        app_protocol: asyncio.Protocol,
    ) -> None:
        super().__init__(loop, flush_queue)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)
        self._fd = -1
        self._renegotiated = False
        self._pending_protocol: asyncio.Protocol | None = app_protocol
        self.outcome: asyncio.Future[Exception | None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._fd = transport.get_extra_info("socket").fileno()
        self._handshake(b"")

    async def connect(self, ip: str, port: int) -> asyncio.Transport:
        """Open a connection and wait until it is `established`. Raises OSError."""
        await self._loop.create_connection(lambda: self, ip, port)
        return await self.established()

    async def established(self) -> asyncio.Transport:
        """Wait for the handshake, and return the transport of `app_protocol`.

        Raises:
            OSError: the handshake failed, and the connection is closed.
        """
        try:
            if (error := await self.outcome) is not None:
                raise copy.copy(error)  # a copy avoids a reference cycle through the traceback
        except BaseException:
            self.transport.abort()
            raise
        return cast("asyncio.Transport", self)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(
                exc
                or ConnectionResetError(
                    errno.ECONNRESET, "the connection was closed during the TLS handshake"
                )
            )
        self._pending_protocol = None
        tls = self._tls
        if self._renegotiated and tls is not None and tls.version() is None:
            text = "renegotiated TLS and then closed the connection; configure it to use TLS 1.3"
            _warn(logging.WARNING, "renegotiation", f"{tls.server_hostname} {text}")
        try:
            if exc is not None and self._app_protocol is not None:
                # An early response may still be in the socket after a failed write (RFC 9112 9.5).
                self._decrypt(bytes(self._unread or b"") + unread(self._fd))
        finally:
            super().connection_lost(exc)

    def _respond(self) -> None:
        # There is no version during a handshake, or after a bad record, which closes the socket.
        if self._tls is not None and not self.transport.is_closing():
            self._renegotiated = self._tls.version() is None
        self._flush()

    def _handshake(self, data: bytes) -> None:
        app_protocol = self._pending_protocol
        if app_protocol is None or self.outcome.done():
            return  # the handshake has failed or was cancelled
        for start in range(0, len(data) or 1, BATCH_BYTES):
            self._incoming.write(data[start : start + BATCH_BYTES])
            if self._continue_handshake():
                self._pending_protocol = None
                self._begin(app_protocol, data[start + BATCH_BYTES :])
            if self.outcome.done():
                return

    def _continue_handshake(self) -> bool:
        """Continue the handshake. Return whether it has succeeded."""
        assert self._tls is not None
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            # The traceback would keep this object in a reference cycle.
            self.outcome.set_result(error.with_traceback(None))
            return False
        finally:
            self._flush()  # also sends the alert that explains a failure to the server
        self.outcome.set_result(None)
        return True

    def is_closing(self) -> bool:
        """Return True as soon as close_notify is seen, even while earlier data is being delivered.

        If that data completes a response, the connection must not be reused.
        """
        return (self._ended and not self._half_open) or self.transport.is_closing()

    def can_write_eof(self) -> bool:
        """Return False, because many servers treat close_notify as the end of both directions."""
        return False

    def _send(self, record: bytes) -> None:
        # The protocol above has already decided which writes to delay.
        self.transport.write(record)
