"""Adapters that give our parser, llhttp (via httptools) and h11 a common result type.

Our parser is driven the way the gateway drives it, optionally in pieces and with the checks on
incomplete heads. Allowed differences are listed in tests/support/fuzzing/http1.py.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

import h11
import httptools

from smartgw.base.hostnames import hostname_of
from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import (
    CHUNKED,
    PASS,
    UNTIL_CLOSE,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    check_partial,
    parse_request,
    parse_response,
)

Field = tuple[bytes, bytes]
_NAMES = HeaderClassifier(lambda _: PASS)
_H11_LIMIT = 1 << 20
# llhttp has a fixed list of methods, although the grammar allows any token (RFC 9110 9.1). It
# treats CONNECT and a few others as the start of another protocol.
_LLHTTP_METHODS = frozenset(
    b"DELETE GET HEAD POST PUT OPTIONS TRACE COPY LOCK MKCOL MOVE PROPFIND PROPPATCH SEARCH UNLOCK"
    b" BIND REBIND UNBIND ACL REPORT MKACTIVITY CHECKOUT MERGE M-SEARCH NOTIFY SUBSCRIBE"
    b" UNSUBSCRIBE PATCH PURGE MKCALENDAR LINK UNLINK".split()
)


class Verdict(Enum):
    """A parser's verdict on its input."""

    REFUSED = "refused"
    INCOMPLETE = "waits"
    COMPLETE = "whole"


@dataclass(slots=True)
class Reading:
    """A message as seen by one parser.

    Attributes:
        start: The method and target, or the status. Empty until the head is complete.
        host: The authority of a request.
        headers: Lowercase names and their values, without the headers that our parser omits.
        end: The offset after the message, once it is complete.
        remaining: Outstanding bytes of a Content-Length body, or 0 for other framings.
        until_close: Whether the body ends when the connection closes.
        upgrade: Whether another protocol may follow.
        status, reason: Why the message was rejected. Only our parser sets a status.
    """

    verdict: Verdict = Verdict.INCOMPLETE
    start: tuple[bytes, ...] = ()
    host: bytes = b""
    headers: list[Field] = field(default_factory=list)
    body: bytes = b""
    trailers: list[Field] = field(default_factory=list)
    end: int = 0
    remaining: int = 0
    keep_alive: bool = False
    until_close: bool = False
    upgrade: bool = False
    status: int = 0
    reason: str = ""


def _split(lines: Sequence[bytes]) -> list[Field]:
    parts = (line.partition(b":") for line in lines)
    return [(name.lower(), value.strip(b" \t")) for name, _, value in parts]


class OurParser:
    """Incrementally parses the first message of a stream with our parser.

    `method` is the method of the corresponding request, or None if the message is a request.
    """

    def __init__(self, bounds: HeadLimits, method: bytes | None) -> None:
        self.reading = Reading()
        self._bounds = bounds
        self._method = method
        self._buffer = b""
        self._consumed = 0
        self._body: ChunkedBody | None = None

    def feed(self, data: bytes) -> None:
        """Feed more data. Raises MessageRefused, or any exception caused by a parser bug."""
        if self.reading.verdict is Verdict.COMPLETE:
            return
        if not self.reading.start:
            data = self._buffer + data
            leading_crlf = 2 if self._method is None and data[:2] == b"\r\n" else 0
            end = data.find(b"\r\n\r\n", leading_crlf)
            if end < 0 or end - leading_crlf > self._bounds.head:
                if self._method is None:
                    check_partial(data[leading_crlf:], self._bounds)
                elif len(data) > self._bounds.head + 3:
                    raise MessageRefused(502, "the response headers are too large")
                self._buffer = data
                return
            self._parse(data[leading_crlf:end])
            self._consumed = end + 4
            data = data[end + 4 :]
        self._take_body(data)

    def _parse(self, raw: bytes) -> None:
        reading = self.reading
        if self._method is None:
            request = parse_request(raw, _NAMES, self._bounds)
            if hostname_of(request.authority) is None:
                raise MessageRefused(400, "the request names no valid host")
            length, lines = request.length, request.lines
            reading.start = (request.method, request.target)
            reading.host = request.authority
            reading.keep_alive = request.keep_alive
            reading.upgrade = bool(request.upgrade)
        else:
            response = parse_response(raw, _NAMES, self._bounds, self._method)
            length, lines = response.length, response.lines
            reading.start = (b"%d" % response.status,)
            reading.keep_alive = response.keep_alive
            reading.upgrade = bool(response.upgrade)
        reading.headers = _split(lines)
        if length == CHUNKED:
            self._body = ChunkedBody(self._bounds)
        elif length == UNTIL_CLOSE:
            reading.until_close = True
        else:
            reading.remaining = length

    def _take_body(self, data: bytes) -> None:
        reading = self.reading
        if self._body is not None:
            payload, end = self._body.feed(data)
            reading.body += payload
            self._consumed += end
            if self._body.done:
                reading.trailers = _split(self._body.trailers)
                reading.verdict = Verdict.COMPLETE
                reading.end = self._consumed
        elif reading.until_close:
            reading.body += data
        else:
            payload = data[: reading.remaining]
            reading.body += payload
            reading.remaining -= len(payload)
            self._consumed += len(payload)
            if not reading.remaining:
                reading.verdict = Verdict.COMPLETE
                reading.end = self._consumed


def parse_with_ours(
    data: bytes, bounds: HeadLimits, method: bytes | None, cuts: Sequence[int] = ()
) -> Reading:
    """Parse the first message with our parser, feeding it in pieces that end at `cuts`."""
    reader = OurParser(bounds, method)
    begin = 0
    try:
        for cut in (*cuts, len(data)):
            reader.feed(data[begin:cut])
            begin = cut
    except MessageRefused as refused:
        reader.reading.verdict = Verdict.REFUSED
        reader.reading.status = refused.status
        reader.reading.reason = refused.reason
    return reader.reading


class _Callbacks:
    """httptools callbacks that record the first message."""

    def __init__(self) -> None:
        self.url = b""
        self.received_headers: list[Field] = []
        self.head: list[Field] | None = None
        self.body = b""
        self.complete = False
        self.keep_alive = False
        self.parser: httptools.HttpRequestParser | httptools.HttpResponseParser | None = None

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.complete:
            self.received_headers.append((name.lower(), value.strip(b" \t")))

    def on_headers_complete(self) -> None:
        if self.head is None:
            self.head = self.received_headers
            self.received_headers = []

    def on_body(self, body: bytes) -> None:
        if not self.complete:
            self.body += body

    def on_message_complete(self) -> None:
        if not self.complete and self.parser is not None:
            self.keep_alive = self.parser.should_keep_alive()
        self.complete = True


def parse_with_llhttp(data: bytes, end: int, method: bytes | None) -> Reading:
    """Parse the first message with llhttp, given that our parser says it ends at `end`.

    llhttp does not report where a message ends, so the last byte before `end` is fed separately.
    The result's `end` matches if the parsers agree, and is smaller if llhttp finished earlier.
    """
    reading = Reading()
    callbacks = _Callbacks()
    first = 2 if method is None and data[:2] == b"\r\n" else 0
    shift = 0
    sent = b""
    if method is None:
        sent = data[first:].partition(b" ")[0]
        if sent and sent not in _LLHTTP_METHODS:
            data = data[:first] + b"POST" + data[first + len(sent) :]
            shift = 4 - len(sent)
            end += shift
    request_parser = httptools.HttpRequestParser(callbacks) if method is None else None
    response_parser = httptools.HttpResponseParser(callbacks) if method is not None else None
    parser = callbacks.parser = request_parser or response_parser
    assert parser is not None
    fed = 0
    try:
        for piece in (data[: end - 1], data[end - 1 : end]):
            try:
                parser.feed_data(piece)
            except httptools.HttpParserUpgrade:
                reading.upgrade = True
            fed += len(piece)
            if callbacks.complete:
                break
    except httptools.HttpParserError as error:
        if not callbacks.complete:
            reading.verdict = Verdict.REFUSED
            reading.reason = f"{type(error).__name__}: {error}"
    callbacks.parser = None
    if callbacks.head is not None:
        reading.headers = callbacks.head
        reading.trailers = callbacks.received_headers
        if response_parser is not None:
            reading.start = (b"%d" % response_parser.get_status_code(),)
        else:
            reading.start = (sent, callbacks.url)
    reading.body = callbacks.body
    if callbacks.complete:
        reading.verdict = Verdict.COMPLETE
        reading.keep_alive = callbacks.keep_alive
        reading.end = fed - shift
    return reading


def parse_with_h11(data: bytes, method: bytes | None) -> Reading:
    """Parse the first message with h11."""
    reading = Reading()
    connection = h11.Connection(
        h11.SERVER if method is None else h11.CLIENT, max_incomplete_event_size=_H11_LIMIT
    )
    leading_crlf = 0
    if method is None:
        # RFC 9112 2.2: An empty line before a request should be ignored, but h11 rejects it.
        leading_crlf = 2 if data[:2] == b"\r\n" else 0
    else:
        # Request an upgrade, or h11 would reject a 101, which only proxy.py can validate.
        request_headers = [("Host", "a"), ("Connection", "upgrade"), ("Upgrade", "websocket")]
        connection.send(h11.Request(method=method, target="/", headers=request_headers))
        connection.send(h11.EndOfMessage())
    try:
        connection.receive_data(data[leading_crlf:])
        _consume_events(connection, reading)
        if reading.verdict is Verdict.INCOMPLETE and reading.start and method is not None:
            reading.until_close = _ends_with_connection(connection)
    except h11.RemoteProtocolError as error:
        reading.verdict = Verdict.REFUSED
        reading.reason = str(error)
    if reading.verdict is Verdict.COMPLETE:
        reading.end = len(data) - len(connection.trailing_data[0])
    return reading


def _consume_events(connection: h11.Connection, reading: Reading) -> None:
    """Consume h11's events until the message or the data ends."""
    while True:
        event = connection.next_event()
        if isinstance(event, h11.Request):
            reading.start = (event.method, event.target)
            reading.headers = list(event.headers)
        elif isinstance(event, (h11.Response, h11.InformationalResponse)):
            reading.start = (b"%d" % event.status_code,)
            reading.headers = list(event.headers)
            if isinstance(event, h11.InformationalResponse):
                reading.verdict = Verdict.COMPLETE
                reading.keep_alive = True
                return
        elif isinstance(event, h11.Data):
            reading.body += event.data
        elif isinstance(event, h11.EndOfMessage):
            reading.trailers = list(event.headers)
            reading.verdict = Verdict.COMPLETE
            reading.keep_alive = connection.their_state is not h11.MUST_CLOSE
            return
        else:
            return


def _ends_with_connection(connection: h11.Connection) -> bool:
    try:
        connection.receive_data(b"")
        return isinstance(connection.next_event(), h11.EndOfMessage)
    except h11.RemoteProtocolError:
        return False
