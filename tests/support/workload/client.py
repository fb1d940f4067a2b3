"""An asyncio client for HTTP/1.1 and HTTP/2 that can pause or abandon a request at any point.

It reuses connections, never retries, and shares no code with the gateway.
"""

import asyncio
import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h11

Address = tuple[str, int]
HTTP1 = "http/1.1"
HTTP2 = "h2"
PROTOCOLS = (HTTP1, HTTP2)
WEBSOCKET = "WEBSOCKET"
"""Pass this as the method to send the protocol's WebSocket handshake."""
CLIENT_ERRORS = (OSError, EOFError, h11.RemoteProtocolError)

_IDLE_SECONDS = 15
"""An older idle connection is not reused, because its server may have lost power meanwhile."""
_UNACKNOWLEDGED_MS = 10_000
"""When to give up a silent HTTP/2 connection. Browsers use pings for the same purpose."""
_DELIVERY_SECONDS = 1
"""A request whose connection stays open for this long has reached the server."""
_READ_BYTES = 64 * 1024
_TCP_ESTABLISHED = b"\x01"
_FRAME_HEADER_BYTES = 9
_GOAWAY = 7


@dataclass
class Totals:
    """What clients have sent and read.

    Attributes:
        requests: The requests that the server has seen.
        lost: The requests whose connection ended right away, which it may not have seen.
        uploaded, downloaded: Bytes of bodies and WebSocket frames.
    """

    requests: int = 0
    lost: int = 0
    uploaded: int = 0
    downloaded: int = 0

    def add(self, exchange: Exchange) -> None:
        self.lost += exchange.is_lost
        self.requests += not exchange.is_lost
        self.uploaded += exchange.uploaded
        self.downloaded += exchange.downloaded


class Exchange(ABC):
    """A request and its response. `status` is 0 until `read_headers` returns."""

    def __init__(self) -> None:
        self.status = 0
        self.is_lost = False
        self.uploaded = 0
        self.downloaded = 0
        self.headers: dict[str, str] = {}
        self._started = time.monotonic()

    def _lose_connection(self) -> None:
        self.is_lost = time.monotonic() - self._started < _DELIVERY_SECONDS

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300

    @abstractmethod
    async def send(self, data: bytes, *, last: bool = False) -> None:
        """Send part of the body. Only reading reports errors, since a response may come first."""

    @abstractmethod
    async def read_headers(self) -> None:
        """Wait for the response to start."""

    @abstractmethod
    async def read(self) -> bytes:
        """Return the next part of the response body, which is empty at its end."""

    @abstractmethod
    def is_cut_off(self) -> bool:
        """Check without reading whether the server has ended the stream or the connection."""

    async def read_body(self) -> bytes:
        body = b""
        while chunk := await self.read():
            body += chunk
        return body


class _Http1Exchange(Exchange):
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self._reader = reader
        self._writer = writer
        self._parser = h11.Connection(h11.CLIENT)

    def start(self, method: str, path: str, headers: dict[str, str]) -> None:
        if method == WEBSOCKET:
            method = "GET"
            headers = headers | {
                "connection": "upgrade",
                "upgrade": "websocket",
                "sec-websocket-key": "A" * 22 + "==",
            }
        self._write(h11.Request(method=method, target=path, headers=list(headers.items())))
        if "content-length" not in headers:
            self._write(h11.EndOfMessage())

    async def send(self, data: bytes, *, last: bool = False) -> None:
        self.uploaded += len(data)
        if self.status == 101:
            self._writer.write(data)
            return
        self._write(h11.Data(data))
        if last:
            self._write(h11.EndOfMessage())

    async def read_headers(self) -> None:
        try:
            event = await self._next_event()
        except OSError:
            self._lose_connection()
            raise
        assert isinstance(event, h11.Response | h11.InformationalResponse)
        self.status = event.status_code
        self.headers = {name.decode(): value.decode() for name, value in event.headers}

    async def read(self) -> bytes:
        if self.status == 101:
            data = await self._reader.read(_READ_BYTES)
        else:
            event = await self._next_event()
            data = bytes(event.data) if isinstance(event, h11.Data) else b""
        self.downloaded += len(data)
        return data

    def is_cut_off(self) -> bool:
        if not _is_established(self._writer):
            return True
        # An orderly close is queued behind the unread response. A closed socket answers this empty
        # line with a reset, which the next call sees, and an open one ignores it (RFC 9112 2.2).
        self._writer.write(b"\r\n")
        return False

    def is_reusable(self) -> bool:
        return self._parser.our_state is h11.DONE and self._parser.their_state is h11.DONE

    def _write(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        data = self._parser.send(event)
        if data and not self._writer.is_closing():
            self._writer.write(data)

    async def _next_event(self) -> object:
        while (event := self._parser.next_event()) is h11.NEED_DATA:
            data = await self._reader.read(_READ_BYTES)
            if not data and not self.status:
                raise ConnectionResetError("the connection closed without a response")
            self._parser.receive_data(data)
        return event


def _is_established(writer: asyncio.StreamWriter) -> bool:
    if writer.is_closing() or (connection := writer.get_extra_info("socket")) is None:
        return False
    return bool(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_ESTABLISHED)


class _IdleConnection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    since: float

    def is_usable(self) -> bool:
        return time.monotonic() - self.since < _IDLE_SECONDS and _is_established(self.writer)


class _Http2Exchange(Exchange):
    def __init__(self, connection: _Http2Connection, stream_id: int) -> None:
        super().__init__()
        self.events: asyncio.Queue[h2.events.Event | OSError] = asyncio.Queue()
        self._connection = connection
        self._id = stream_id
        self._failed = False

    def fail(self, error: OSError) -> None:
        self._failed = True
        if not self.status and self.events.empty():
            self._lose_connection()
        self.events.put_nowait(error)

    async def send(self, data: bytes, *, last: bool = False) -> None:
        state = self._connection.state
        while data and not self._failed:
            size = min(state.local_flow_control_window(self._id), state.max_outbound_frame_size)
            if size <= 0:
                await self._connection.wait_for_frame()
                continue
            state.send_data(self._id, data[:size], end_stream=last and len(data) <= size)
            self._connection.flush()
            self.uploaded += min(size, len(data))
            data = data[size:]

    async def read_headers(self) -> None:
        event = await self._next_event()
        assert isinstance(event, h2.events.ResponseReceived)
        self.headers = {str(name): str(value) for name, value in event.headers}
        self.status = int(self.headers[":status"])

    async def read(self) -> bytes:
        event = await self._next_event()
        if not isinstance(event, h2.events.DataReceived):
            return b""
        if self._is_open():
            state = self._connection.state
            state.increment_flow_control_window(event.flow_controlled_length, self._id)
            self._connection.flush()
        self.downloaded += len(event.data)
        return event.data

    def is_cut_off(self) -> bool:
        return self._failed

    def close(self) -> None:
        if self._is_open():
            self._connection.state.reset_stream(self._id, h2.errors.ErrorCodes.CANCEL)
            self._connection.flush()
        self._connection.release(self._id)

    def _is_open(self) -> bool:
        stream = self._connection.state.streams.get(self._id)
        return not self._failed and stream is not None and not stream.closed

    async def _next_event(self) -> h2.events.Event:
        event = await self.events.get()
        if isinstance(event, OSError):
            raise event
        return event


class _Http2Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.state = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.accepts_requests = True
        self._reader = reader
        self._writer = writer
        self._exchanges: dict[int, _Http2Exchange] = {}
        self._received_frame = asyncio.Event()
        self._used_at = time.monotonic()
        if _is_established(writer):
            connection = writer.get_extra_info("socket")
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MS)
        self.state.initiate_connection()
        self.receiving = asyncio.create_task(self._receive())

    def close_if_idle(self) -> None:
        if not self._exchanges and time.monotonic() - self._used_at >= _IDLE_SECONDS:
            self.close()

    def has_room(self) -> bool:
        limit = min(100, self.state.remote_settings.max_concurrent_streams)
        is_usable = self.accepts_requests and _is_established(self._writer)
        return is_usable and len(self._exchanges) < limit

    def start(self, method: str, path: str, headers: dict[str, str]) -> _Http2Exchange:
        pseudo_headers = {
            ":method": method,
            ":scheme": "https" if self._writer.get_extra_info("ssl_object") else "http",
            ":authority": headers.pop("host"),
            ":path": path,
        }
        if method == WEBSOCKET:
            pseudo_headers |= {":method": "CONNECT", ":protocol": "websocket"}  # RFC 8441
        has_body = method == WEBSOCKET or "content-length" in headers
        stream_id = self.state.get_next_available_stream_id()
        all_headers = list((pseudo_headers | headers).items())
        self.state.send_headers(stream_id, all_headers, end_stream=not has_body)
        self.flush()
        self._exchanges[stream_id] = _Http2Exchange(self, stream_id)
        return self._exchanges[stream_id]

    def release(self, stream_id: int) -> None:
        del self._exchanges[stream_id]
        self._used_at = time.monotonic()
        self._close_if_drained()

    def flush(self) -> None:
        data = self.state.data_to_send()
        if data and not self._writer.is_closing():
            self._writer.write(data)

    async def wait_for_frame(self) -> None:
        self._received_frame.clear()
        await self._received_frame.wait()

    def close(self) -> None:
        self.accepts_requests = False
        self._writer.transport.abort()

    def _close_if_drained(self) -> None:
        if not self.accepts_requests and not self._exchanges:
            self.close()

    async def _receive(self) -> None:
        try:
            while True:
                header = await self._reader.readexactly(_FRAME_HEADER_BYTES)
                payload = await self._reader.readexactly(int.from_bytes(header[:3]))
                if header[3] == _GOAWAY:
                    # After a GOAWAY, h2 would reject the frames of streams that may still finish.
                    self._go_away(last_stream_id=int.from_bytes(payload[:4]))
                else:
                    for event in self.state.receive_data(header + payload):
                        self._dispatch(event)
                    self.flush()
                self._received_frame.set()
        except (OSError, EOFError, h2.exceptions.ProtocolError) as error:
            for exchange in self._exchanges.values():
                exchange.fail(ConnectionResetError(f"the connection ended: {error!r}"))
        finally:
            self._received_frame.set()
            self.close()

    def _go_away(self, last_stream_id: int) -> None:
        self.accepts_requests = False
        for stream_id, exchange in self._exchanges.items():
            if stream_id > last_stream_id:
                exchange.fail(ConnectionRefusedError("the stream was refused by GOAWAY"))
        self._close_if_drained()

    def _dispatch(self, event: h2.events.Event) -> None:
        has_data = isinstance(event, h2.events.DataReceived) and bool(event.data)
        if isinstance(event, h2.events.DataReceived) and has_data:
            # A stream that nobody reads must not block the other streams of its connection.
            self.state.increment_flow_control_window(event.flow_controlled_length)
        exchange = self._exchanges.get(getattr(event, "stream_id", 0))
        if exchange is None:
            return
        if isinstance(event, h2.events.StreamReset):
            exchange.fail(ConnectionResetError(f"the stream was reset: {event.error_code!r}"))
        elif has_data or isinstance(event, h2.events.ResponseReceived | h2.events.StreamEnded):
            exchange.events.put_nowait(event)


class Client:
    """The connections to one hostname over one protocol.

    Args:
        tls: False for plain HTTP, True for TLS without verification, or the CA file to trust.
        connect_timeout: Seconds for connecting, including the TLS handshake.
        source: The local IP address to connect from.
        totals: Where to count the requests.
    """

    def __init__(
        self,
        hostname: str,
        protocol: str,
        *,
        tls: bool | Path = False,
        connect_timeout: float = 50,
        source: str | None = None,
        totals: Totals | None = None,
    ) -> None:
        self._totals = totals or Totals()
        self.protocol = protocol
        self._hostname = hostname
        self._connect_timeout = connect_timeout
        self._local_address = (source, 0) if source else None
        self._tls: ssl.SSLContext | None = None
        if tls:
            self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            self._tls.set_alpn_protocols([protocol])
            if tls is True:
                self._tls.check_hostname = False
                self._tls.verify_mode = ssl.CERT_NONE
            else:
                self._tls.load_verify_locations(tls)
        self._idle: dict[Address, list[_IdleConnection]] = defaultdict(list)
        self._multiplexed: dict[_Http2Connection, Address] = {}

    @asynccontextmanager
    async def open(
        self,
        address: Address,
        method: str,
        path: str,
        *,
        length: int = 0,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Exchange]:
        """Start a request with a body of `length` bytes. Leaving the block early cancels it."""
        all_headers = {"host": self._hostname, **(headers or {})}
        if length:
            all_headers["content-length"] = str(length)
        if method == WEBSOCKET:
            all_headers["sec-websocket-version"] = "13"
        open_exchange = self._open_http2 if self.protocol == HTTP2 else self._open_http1
        async with open_exchange(address, method, path, all_headers) as exchange:
            try:
                yield exchange
            finally:
                self._totals.add(exchange)

    @asynccontextmanager
    async def request(
        self,
        address: Address,
        method: str,
        path: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Exchange]:
        """Send a complete request, and wait for the response headers."""
        async with self.open(address, method, path, length=len(body), headers=headers) as exchange:
            if body:
                await exchange.send(body, last=True)
            await exchange.read_headers()
            yield exchange

    async def aclose(self) -> None:
        for connections in self._idle.values():
            for idle in connections:
                idle.writer.transport.abort()
        for connection in list(self._multiplexed):
            connection.close()
            await connection.receiving
        await asyncio.sleep(0)  # Transports close their sockets in the next loop iteration.

    @asynccontextmanager
    async def _open_http1(
        self, address: Address, method: str, path: str, headers: dict[str, str]
    ) -> AsyncIterator[Exchange]:
        idle = self._idle[address]
        for stale in [connection for connection in idle if not connection.is_usable()]:
            idle.remove(stale)
            stale.writer.transport.abort()
        if idle:
            reader, writer, _ = idle.pop()
        else:
            reader, writer = await self._connect(address)
        exchange = _Http1Exchange(reader, writer)
        try:
            exchange.start(method, path, headers)
            yield exchange
        finally:
            if exchange.is_reusable():
                idle.append(_IdleConnection(reader, writer, time.monotonic()))
            else:
                writer.transport.abort()

    @asynccontextmanager
    async def _open_http2(
        self, address: Address, method: str, path: str, headers: dict[str, str]
    ) -> AsyncIterator[Exchange]:
        connection = await self._http2_connection(address)
        exchange = connection.start(method, path, headers)
        try:
            yield exchange
        finally:
            exchange.close()

    async def _http2_connection(self, address: Address) -> _Http2Connection:
        for existing in self._multiplexed:
            existing.close_if_idle()
        for existing, peer in self._multiplexed.items():
            if peer == address and existing.has_room():
                return existing
        connection = _Http2Connection(*await self._connect(address))
        self._multiplexed[connection] = address
        connection.receiving.add_done_callback(lambda _: self._multiplexed.pop(connection))
        return connection

    async def _connect(self, address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        server_name = self._hostname if self._tls else None
        async with asyncio.timeout(self._connect_timeout):
            return await asyncio.open_connection(
                *address, ssl=self._tls, server_hostname=server_name, local_addr=self._local_address
            )
