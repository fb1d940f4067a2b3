"""Sends one read to a version of an app, on a connection of its own, and reports the answer."""

import asyncio
import time
from contextlib import closing
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from smartgw_hosts.deploy.verdict import NO_RESPONSE, STREAM_RESET, Answer
from smartgw_hosts.http.heads import RequestHead, ResponseHead, parse_request
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import wait_at_most

_MAX_REDIRECTS: Final = 3
_MAX_LOCATION: Final = 2_048
_ENOUGH_BYTES: Final = 1 << 20
"""A response counts as complete after this much of its body."""
_STREAM_SECONDS: Final = 1.0
"""A response without a declared length may never end, so it counts as complete after this long."""
_CLOSED: Final = Answer(NO_RESPONSE, "a closed connection")


async def send_read(version: AppPool, request: RequestHead, head: bytes, timeout: float) -> Answer:
    """Send a request without a body, whose HTTP/1 `head` includes the empty line."""
    # The version's own pool refuses connections while the app is too busy for its health check.
    pool = AppPool(version.host, version.port, provider=version.provider)
    pool.logs_state = False
    deadline = asyncio.timeout(timeout)
    try:
        with closing(pool):
            async with deadline:
                if version.http2:
                    return await _send_http2(pool, head)
                return await _send_http1(pool, request, head)
    except OSError:
        problem = f"no response within {timeout:g} s" if deadline.expired() else "no connection"
        return Answer(NO_RESPONSE, problem)


async def get_home_page(version: AppPool, host: str, timeout: float) -> Answer:
    """Request `/` like a visitor of `host`, and follow redirects within that site."""
    assert version.provider is not None
    try:
        async with asyncio.timeout(timeout):
            target = "/"
            for _ in range(1 + _MAX_REDIRECTS):
                head = _visitor_head(version.provider, host, target)
                request = parse_request(head, SIDECAR_HEADERS, BOUNDS)
                answer = await send_read(version, request, head + b"\r\n\r\n", timeout)
                if not (target := _redirect_target(answer, host, target)):
                    break
            return answer
    except TimeoutError:
        return Answer(NO_RESPONSE, f"no response within {timeout:g} s")


def _visitor_head(provider: Provider, host: str, target: str) -> bytes:
    lines = [
        f"GET {target} HTTP/1.1".encode(),
        f"Host: {host}".encode(),
        b"User-Agent: smartgw-deploy",
        b"Accept: text/html, */*",
        *provider.check_headers(host, time.monotonic()),
    ]
    return b"\r\n".join(lines)


def _redirect_target(answer: Answer, host: str, target: str) -> str:
    """Return the next target if the answer is a redirect within the site, or else ""."""
    if not (300 <= answer.status < 400 and 0 < len(answer.location) <= _MAX_LOCATION):
        return ""
    try:
        url = urlsplit(urljoin(f"https://{host}{target}", answer.location))
    except ValueError:
        return ""
    if url.netloc.lower() != host.lower():
        return ""
    path = url.path or "/"
    return quote(f"{path}?{url.query}" if url.query else path, "/?%&=+:@,;", "latin-1")


class _Receiver:
    """Discards an HTTP/1 response, and keeps its `answer`."""

    def __init__(self) -> None:
        self.answer = _CLOSED
        self.has_length = False
        self.has_begun = asyncio.Event()
        self.has_ended = asyncio.Event()
        self._received = 0

    def on_head(self, raw: bytes, response: ResponseHead) -> None:
        if response.status >= 200:
            headers = (line.partition(b":") for line in response.lines)
            location = next((v for name, _, v in headers if name.lower() == b"location"), b"")
            self.answer = Answer(response.status, location=location.strip().decode("latin-1"))
            self.has_length = response.length >= 0
            self.has_begun.set()

    def on_body(self, payload: bytes) -> None:
        self._received += len(payload)
        if self._received >= _ENOUGH_BYTES:
            self.has_ended.set()

    def on_end(self, trailers: list[bytes]) -> None:
        self.has_ended.set()

    def on_switch(self, raw: bytes, response: ResponseHead, early: bytes) -> None:
        raise AssertionError("a read requests no upgrade")

    def on_error(self, error: str, detail: str, *, sent: bool = True) -> None:
        is_closed = error == "app_closed"
        self.answer = _CLOSED if is_closed else Answer(NO_RESPONSE, "an invalid response")
        self.has_begun.set()
        self.has_ended.set()

    def on_app_full(self, full: bool) -> None:
        """Do nothing, because a read has no body."""


async def _send_http1(pool: AppPool, request: RequestHead, head: bytes) -> Answer:
    connection = await pool.connect()
    if connection.transport.is_closing():
        return _CLOSED
    receiver = _Receiver()
    try:
        connection.send_request(receiver, request, head)
        await receiver.has_begun.wait()
        await wait_at_most(receiver.has_ended, None if receiver.has_length else _STREAM_SECONDS)
        return receiver.answer
    finally:
        connection.release(clean=False)


async def _send_http2(pool: AppPool, head: bytes) -> Answer:
    """Return the answer as soon as the response's headers have arrived."""
    # Imported lazily, because a direct host runs without the HTTP/2 library.
    from smartgw_hosts.http import http2_library

    session = http2_library.Connection(http2_library.Role.CLIENT)
    session.initiate_connection()
    session.send_request(_http2_headers(head, has_tls=pool.tls is not None), end_stream=True)
    reader = asyncio.StreamReader()
    transport, _protocol = await pool.dial(lambda: asyncio.StreamReaderProtocol(reader))
    try:
        while not transport.is_closing():
            transport.write(session.data_to_send())
            if not (data := await reader.read(65_536)):
                break
            session.receive_data(data)
            for event in session.events():
                if isinstance(event, http2_library.ResponseReceived):
                    headers = dict(event.headers)
                    location = headers.get(b"location", b"").decode("latin-1")
                    return Answer(int(headers[b":status"]), location=location)
                if isinstance(event, http2_library.StreamClosed):
                    return Answer(STREAM_RESET, "a reset stream")
    except OSError, http2_library.NGH2Error:
        pass
    finally:
        transport.abort()
    return _CLOSED


def _http2_headers(head: bytes, *, has_tls: bool) -> list[tuple[bytes, bytes]]:
    first, *lines = head.rstrip(b"\r\n").split(b"\r\n")
    method, target, _ = first.split(b" ")
    parts = (line.partition(b":") for line in lines)
    headers = {name.lower(): value.strip() for name, _, value in parts}
    return [
        (b":method", method),
        (b":scheme", b"https" if has_tls else b"http"),
        (b":authority", headers.pop(b"host")),
        (b":path", target),
        *headers.items(),
    ]
