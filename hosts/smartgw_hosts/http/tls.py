"""TLS between a socket's transport and a protocol, based on `ssl.SSLObject`.

Compared with the event loop's TLS, a request takes a third of the CPU time and an idle connection
half the memory. `tls_client.py` and the gateway's `tls_server.py` perform the handshakes.
"""

import asyncio
import contextlib
import ssl
import time
from abc import abstractmethod
from typing import Any, Final, cast

from smartgw_hosts.http.writer import BufferedWriter, FlushQueue

_MAX_RECORD_BYTES: Final = 16_384
"""Maximum size of the data in a TLS record."""
_HEADER_BYTES: Final = 5
"""Size of a record's header, whose last two bytes are the length of the rest (RFC 8446 5.1)."""
BATCH_BYTES: Final = 2 * (_MAX_RECORD_BYTES + 256)
"""Bytes passed to OpenSSL at once: only two records, because a MemoryBIO never shrinks."""
_BULK_WRITE_BYTES: Final = 131_072
"""Smaller writes are encrypted one record at a time, so most connections keep a small MemoryBIO."""
_BATCH_RECORDS: Final = 40
_SHORT_RECORD_BYTES: Final = 64
_MAX_EMPTY_RECORDS: Final = 16
"""Maximum number of short records without application data in a batch. Each may be a KeyUpdate,
which costs a hundred times as much as data of the same size.
"""
_INITIAL_SMALL_READS: Final = 32
"""How many of a connection's first decryption steps are limited to one record's size. A flooding
connection is detected and closed within these steps, before the rest of its data is decrypted.
"""
_DECRYPT_BUDGET_SECONDS: Final = 0.000_5
"""Seconds of decryption after which the rest of a read waits for the next event loop iteration.
Small records and key updates cost up to a hundred times as much as other data.
"""


class TlsLayer(asyncio.Protocol):
    """Acts as the protocol of a socket, and as the transport of the protocol above TLS."""

    __slots__ = (
        "_app_protocol",
        "_ended",
        "_flush_queue",
        "_half_open",
        "_incoming",
        "_loop",
        "_outgoing",
        "_partial_header",
        "_paused",
        "_record_bytes_left",
        "_short_records",
        "_small_reads_left",
        "_tls",
        "_unread",
        "_write_closed",
        "transport",
    )

    transport: BufferedWriter

    def __init__(self, loop: asyncio.AbstractEventLoop, flush_queue: FlushQueue) -> None:
        self._loop = loop
        self._flush_queue = flush_queue
        self._app_protocol: asyncio.Protocol | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        self._ended = self._half_open = self._write_closed = self._paused = False
        self._small_reads_left = _INITIAL_SMALL_READS
        self._unread: memoryview | None = None
        self._partial_header = b""
        self._record_bytes_left = 0
        self._short_records = 0

    # ---- the socket's side ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = BufferedWriter(cast("asyncio.Transport", transport), self._flush_queue)

    def data_received(self, data: bytes) -> None:
        if self._app_protocol is None:
            self._handshake(data)
            return
        if len(data) > 2 * _MAX_RECORD_BYTES and self._small_reads_left > 0:
            self._defer(data[_MAX_RECORD_BYTES:])
            data = data[:_MAX_RECORD_BYTES]
        self._decrypt(data)

    @abstractmethod
    def _handshake(self, data: bytes) -> None:
        """Process handshake data. Call `_begin` when the handshake is complete."""

    def _begin(self, app_protocol: asyncio.Protocol, rest: bytes) -> None:
        """Start the application protocol. `rest` holds the bytes not yet passed to OpenSSL."""
        # OpenSSL does not read ahead, so what the handshake has left starts with a record header.
        rest = self._incoming.read() + rest
        self._app_protocol = app_protocol
        app_protocol.connection_made(cast("asyncio.BaseTransport", self))
        self._decrypt(rest)

    def _defer(self, rest: bytes) -> None:
        """Defer data to `_decrypt_deferred`, ahead of any data that is already deferred."""
        if self._unread is None:
            self.transport.pause_reading()
            self._loop.call_soon(self._decrypt_deferred)
        else:
            rest += self._unread
        self._unread = memoryview(rest)

    def _decrypt_deferred(self) -> None:
        """Decrypt the next part of a large read. Reading resumes after the last part."""
        unread = self._unread
        if unread is None or self._paused or self.transport.is_closing():
            return
        self._small_reads_left -= 1
        size = _MAX_RECORD_BYTES if self._small_reads_left > 0 else len(unread)
        if len(unread) > size:
            self._unread = unread[size:]
            self._loop.call_soon(self._decrypt_deferred)
        else:
            self._unread = None
            self.transport.resume_reading()
        try:
            self._decrypt(bytes(unread[:size]))
        except Exception:
            self.transport.abort()  # as the event loop does for `data_received`
            raise

    def _decrypt(self, data: bytes) -> None:
        if self._ended:
            return  # data after close_notify is ignored (RFC 8446 6.1)
        if self._partial_header:
            data = self._partial_header + data
            self._partial_header = b""
        size = len(data)
        if (
            _HEADER_BYTES < size <= BATCH_BYTES
            and not self._record_bytes_left
            and size == _HEADER_BYTES + data[3] * 256 + data[4]
        ):
            # Most reads are exactly one record.
            self._incoming.write(data)
            parts = self._records()
        else:
            parts = self._decrypt_batches(data)
        if self._outgoing.pending:
            self._respond()
        app_protocol = self._app_protocol
        if parts and app_protocol is not None:
            app_protocol.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if self._ended and not self._half_open and not self._report_eof():
            self.close()

    def _decrypt_batches(self, data: bytes) -> list[bytes]:
        """Decrypt data until the time budget is spent. A flood aborts the connection."""
        parts: list[bytes] = []
        view = memoryview(data)
        deadline = time.perf_counter() + _DECRYPT_BUDGET_SECONDS
        start = 0
        while start < len(data):
            if start and time.perf_counter() > deadline:
                self._defer(data[start:])
                break
            end = self._next_batch(data, start)
            if end == start:
                self._partial_header = data[start:]
                break
            self._incoming.write(view[start:end])
            records = self._records()
            parts += records
            if self._ended:
                break
            if self._short_records > len(records) + _MAX_EMPTY_RECORDS:
                self.transport.abort()
                return []
            start = end
        return parts

    def _next_batch(self, data: bytes, start: int) -> int:
        """Return the end of the batch at `start`, and count its short records.

        A batch ends between records if possible, because an incomplete record costs an exception.
        It is empty if only a part of a header is left.
        """
        size = len(data)
        limit = start + BATCH_BYTES
        end = start + self._record_bytes_left
        self._short_records = 0
        for _ in range(_BATCH_RECORDS):
            if end + _HEADER_BYTES > size:
                break
            length = _HEADER_BYTES + data[end + 3] * 256 + data[end + 4]
            if end + length > limit and end > start:
                break
            if length < _SHORT_RECORD_BYTES:
                self._short_records += 1
            end += length
        self._record_bytes_left = max(end - size, 0)
        return min(end, size)

    def _respond(self) -> None:
        """Send any TLS protocol messages that the received records have triggered."""
        self._flush()

    def _records(self) -> list[bytes]:
        """Return the decrypted data of all complete records."""
        tls, incoming = self._tls, self._incoming
        assert tls is not None
        parts: list[bytes] = []
        try:
            while not self._ended and incoming.pending:
                part = tls.read(
                    _MAX_RECORD_BYTES
                )  # reads a whole record, so nothing remains buffered
                if part:
                    parts.append(part)
                else:
                    self._ended = True  # by close_notify
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self._ended = True  # by close_notify, after our own
        except ssl.SSLError:
            # The records before the error are authentic, but nothing after it can be trusted.
            self.transport.abort()
        return parts

    def eof_received(self) -> bool:
        """Handle the end of the TCP stream.

        Many programs omit close_notify, so EOF is treated the same. Only a response without a
        length can be truncated unnoticed (RFC 9112 9.8).
        """
        if self._ended:
            return self._half_open
        self._ended = True
        return self._report_eof()

    def _report_eof(self) -> bool:
        """Report EOF to the protocol above. Return whether that protocol still has data to send."""
        app_protocol = self._app_protocol
        self._half_open = app_protocol is not None and bool(app_protocol.eof_received())
        return self._half_open

    def connection_lost(self, exc: Exception | None) -> None:
        # TLS state takes tens of KiB, so free it without waiting for the garbage collector.
        self._tls = self._unread = None
        app_protocol, self._app_protocol = self._app_protocol, None
        if app_protocol is not None:
            app_protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.resume_writing()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data and not self.transport.is_closing():
            self.transport.write(data)

    # ---- the protocol's side: an asyncio.Transport ----

    def write(self, data: bytes) -> None:
        if self._write_closed or self.transport.is_closing():
            return
        tls, outgoing = self._tls, self._outgoing
        assert tls is not None
        try:
            # A full record is written at once, so that a bulk sender notices a full socket.
            if len(data) < _MAX_RECORD_BYTES:
                tls.write(data)
                self._send(outgoing.read())
                return
            records = []
            view = memoryview(data)
            step = _MAX_RECORD_BYTES if len(data) < _BULK_WRITE_BYTES else 2 * _MAX_RECORD_BYTES
            for start in range(0, len(data), step):
                tls.write(view[start : start + step])
                records.append(outgoing.read())
            self.transport.writelines(tuple(records))
        except ssl.SSLError:
            # The other side is renegotiating, or has sent half of a handshake message.
            self.transport.abort()

    def _send(self, record: bytes) -> None:
        self.transport.post(record)

    def writelines(self, data: tuple[bytes, ...]) -> None:
        self.write(b"".join(data))

    def write_eof(self) -> None:
        """Send close_notify. Data from the other side is still read."""
        tls = self._tls
        if tls is not None and not self._write_closed and not self.transport.is_closing():
            self._write_closed = True
            with contextlib.suppress(
                ssl.SSLError
            ):  # raised instead of waiting for the other side's close_notify
                tls.unwrap()
            # Sent together with the end of the last message, if that is still buffered.
            self.transport.post(self._outgoing.read())

    def close(self) -> None:
        self.write_eof()
        self.transport.close()

    def abort(self) -> None:
        self.transport.abort()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._app_protocol = cast("asyncio.Protocol", protocol)

    def is_closing(self) -> bool:
        return self.transport.is_closing()

    def pause_reading(self) -> None:
        self._paused = True
        self.transport.pause_reading()

    def resume_reading(self) -> None:
        paused, self._paused = self._paused, False
        if self._unread is None:
            self.transport.resume_reading()
        elif paused:
            self._loop.call_soon(self._decrypt_deferred)

    def set_write_buffer_limits(self, high: int) -> None:
        self.transport.set_write_buffer_limits(high)

    def get_write_buffer_size(self) -> int:
        return self.transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        return self.transport.get_extra_info(name, default)
