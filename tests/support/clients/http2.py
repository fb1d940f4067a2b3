"""An HTTP/2 client for black-box tests. It uses `h2` and shares no code with the gateway."""

import ssl
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import h2.config
import h2.connection
import h2.events
import h2.settings

from tests.support.clients.raw_http import Downstream, HeaderList
from tests.support.clients.tls import TlsDownstream, client_context

_GOAWAY = 7


@dataclass(slots=True)
class Stream:
    """Data received on a stream. `reset` is the RST_STREAM error code, if any."""

    headers: HeaderList = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)
    trailers: HeaderList = field(default_factory=list)
    interim: list[HeaderList] = field(default_factory=list)
    ended: bool = False
    reset: int | None = None
    data_frames: int = 0

    @property
    def status(self) -> int:
        """The response status, or 0 until the headers arrive."""
        return int(self.header(":status") or 0)

    def header(self, name: str) -> str:
        """Return the value of a header, or "" if it is absent."""
        return dict(self.headers).get(name.encode(), b"").decode()


class Connectable(Protocol):
    """A server that a client can connect to."""

    def downstream(self) -> Downstream:
        """Open a plaintext connection."""


class Http2Client:
    """An HTTP/2 connection, over TLS to `port` or with prior knowledge if `port` is None.

    Flow control windows are replenished as bodies arrive, unless `reads` is false.
    """

    def __init__(
        self,
        gateway: Connectable,
        hostname: str,
        port: int | None = None,
        *,
        window: int = 65_535,
        reads: bool = True,
    ) -> None:
        self.scheme = "http" if port is None else "https"
        self.hostname = hostname
        self.reads = reads
        if port is None:
            self.connection: Downstream = gateway.downstream()
        else:
            context = client_context("h2", "http/1.1")
            tls = TlsDownstream(("127.0.0.1", port), hostname, context=context)
            assert isinstance(tls.socket, ssl.SSLSocket)
            assert tls.socket.selected_alpn_protocol() == "h2"
            self.connection = tls
        self.streams: defaultdict[int, Stream] = defaultdict(Stream)
        self.goaway: int | None = None
        self.h2 = h2.connection.H2Connection(
            # Tests deliberately send invalid requests.
            h2.config.H2Configuration(
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                header_encoding=None,
            )
        )
        self.h2.local_settings[h2.settings.SettingCodes.INITIAL_WINDOW_SIZE] = window
        self.h2.initiate_connection()
        self.flush()

    def __enter__(self) -> Http2Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.connection.close()

    def flush(self) -> None:
        """Send all pending frames."""
        if data := self.h2.data_to_send():
            self.connection.send(data)

    def request(
        self,
        target: str = "/",
        method: str = "GET",
        *headers: tuple[str, str],
        body: bytes | None = None,
        hostname: str = "",
        end: bool = True,
    ) -> int:
        """Send a request, respecting flow control, and return its stream ID."""
        stream_id = self.h2.get_next_available_stream_id()
        head = [
            (":method", method),
            (":scheme", self.scheme),
            (":authority", hostname or self.hostname),
            (":path", target),
            *headers,
        ]
        self.h2.send_headers(stream_id, head, end_stream=end and body is None)
        self.flush()
        if body is not None:
            self.send(stream_id, body, end=end)
        return stream_id

    def send(self, stream_id: int, body: bytes, *, end: bool = True) -> None:
        """Send more body data, stopping early if the stream has ended."""
        view = memoryview(body)
        while view:
            size = min(
                self.h2.local_flow_control_window(stream_id), self.h2.max_outbound_frame_size
            )
            if size:
                self.h2.send_data(stream_id, bytes(view[:size]))
                view = view[size:]
                self.flush()
            elif self.streams[stream_id].ended or not self.receive():
                return
        if end:
            self.h2.end_stream(stream_id)
            self.flush()

    def receive(self) -> bool:
        """Process the next incoming data. Return False if the connection has closed."""
        if not self.connection.receive():
            return False
        buffer = self.connection.buffer
        while len(buffer) >= 9 and len(buffer) >= 9 + int.from_bytes(buffer[:3]):
            size = 9 + int.from_bytes(buffer[:3])
            frame = bytes(buffer[:size])
            del buffer[:size]
            if frame[3] == _GOAWAY:
                # After GOAWAY, `h2` would reject the responses that are still in flight.
                self.goaway = int.from_bytes(frame[13:17])
                continue
            for event in self.h2.receive_data(frame):
                self._handle_event(event)
        self.flush()
        return True

    def receive_until(self, condition: Callable[[], object]) -> None:
        """Process incoming data until a condition holds or the connection closes."""
        while not condition() and self.receive():
            pass

    def read_response(self, stream_id: int) -> Stream:
        """Read the complete response on a stream."""
        stream = self.streams[stream_id]
        self.receive_until(lambda: stream.ended)
        return stream

    def _handle_event(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.ResponseReceived():
                self.streams[event.stream_id].headers = list(event.headers)
            case h2.events.InformationalResponseReceived():
                self.streams[event.stream_id].interim.append(list(event.headers))
            case h2.events.DataReceived():
                self.streams[event.stream_id].body += event.data
                self.streams[event.stream_id].data_frames += 1
                if self.reads and event.flow_controlled_length:
                    self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            case h2.events.TrailersReceived():
                self.streams[event.stream_id].trailers = list(event.headers)
            case h2.events.StreamEnded():
                self.streams[event.stream_id].ended = True
            case h2.events.StreamReset():
                stream = self.streams[event.stream_id]
                stream.reset = int(event.error_code)
                stream.ended = True
