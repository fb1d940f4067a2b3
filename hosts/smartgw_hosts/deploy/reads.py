"""Requests a page from a version of an app, like a new visitor, and reports the answer."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from typing import Final
from urllib.parse import quote

from smartgw_hosts.deploy.links import USER_AGENT, site_target
from smartgw_hosts.deploy.verdict import NO_RESPONSE, REDIRECT_LOOP, STREAM_RESET, Answer
from smartgw_hosts.http.heads import MessageRefused, ResponseHead, parse_request
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import wait_at_most

# A direct host runs without the HTTP/2 library.
lazy from smartgw_hosts.http import http2_library

_MAX_REDIRECTS: Final = 10
"""A longer chain counts as a loop, also if its URL changes each time."""
_MAX_LOCATION: Final = 2_048
_ENOUGH_BYTES: Final = 1 << 20
"""A response counts as complete after this much of its body."""
_STREAM_SECONDS: Final = 1.0
"""A response without a declared length may never end, so it counts as complete after this long."""
_CLOSED: Final = Answer(NO_RESPONSE, "a closed connection")


async def get_page(version: AppPool, host: str, target: str, timeout: float) -> Answer:
    """Request a page of the site at `host`, and follow redirects within that site."""
    assert version.provider is not None
    # The version's own pool refuses connections while the app is too busy for its health check.
    pool = AppPool(version.host, version.port, provider=version.provider)
    pool.logs_state = False
    send = _send_http2 if version.http2 else _send_http1
    # Some apps set a cookie, and redirect to the same page.
    cookies: dict[bytes, bytes] = {}
    deadline = asyncio.timeout(timeout)
    try:
        with closing(pool):
            async with deadline:
                for _ in range(1 + _MAX_REDIRECTS):
                    head = _visitor_head(version.provider, host, target, cookies.values())
                    answer = replace(await send(pool, head), target=target)
                    if not (target := _redirect_target(answer, host)):
                        return answer
                    cookies |= {pair.partition(b"=")[0]: pair for pair in answer.cookies}
    except MessageRefused:
        return Answer(NO_RESPONSE, "an invalid cookie or redirect")
    except OSError:
        problem = f"no response within {timeout:g} s" if deadline.expired() else "no connection"
        return Answer(NO_RESPONSE, problem)
    return Answer(REDIRECT_LOOP, "a redirect loop")


def _visitor_head(provider: Provider, host: str, target: str, cookies: Iterable[bytes]) -> bytes:
    """Return an HTTP/1 head without the empty line."""
    lines = [
        f"GET {target} HTTP/1.1".encode(),
        f"Host: {host}".encode(),
        f"User-Agent: {USER_AGENT}".encode(),
        b"Accept: text/html, */*",
        *provider.check_headers(host, time.monotonic()),
    ]
    if cookie := b"; ".join(cookies):
        lines.append(b"Cookie: " + cookie)
    return b"\r\n".join(lines)


def _redirect_target(answer: Answer, host: str) -> str:
    """Return the next target if the answer is a redirect within the site, or else ""."""
    if not (300 <= answer.status < 400 and 0 < len(answer.location) <= _MAX_LOCATION):
        return ""
    return quote(site_target(answer.location, host, answer.target), "/?%&=+:@,;", "latin-1")


def _answer_of(status: int, headers: Iterable[tuple[bytes, bytes]]) -> Answer:
    fields = [(name.lower(), value.strip()) for name, value in headers]
    return Answer(
        status,
        location=dict(fields).get(b"location", b"").decode("latin-1"),
        cookies=tuple(value.partition(b";")[0] for name, value in fields if name == b"set-cookie"),
    )


class _Receiver:
    """Receives an HTTP/1 response."""

    def __init__(self) -> None:
        self.answer = _CLOSED
        self.has_length = False
        self.has_begun = asyncio.Event()
        self.has_ended = asyncio.Event()
        self.body = bytearray()

    def on_head(self, raw: bytes, response: ResponseHead) -> None:
        if response.status >= 200:
            headers = (line.partition(b":")[::2] for line in response.lines)
            self.answer = _answer_of(response.status, headers)
            self.has_length = response.length >= 0
            self.has_begun.set()

    def on_body(self, payload: bytes) -> None:
        self.body += payload[: _ENOUGH_BYTES - len(self.body)]
        if len(self.body) == _ENOUGH_BYTES:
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


async def _send_http1(pool: AppPool, head: bytes) -> Answer:
    request = parse_request(head, SIDECAR_HEADERS, BOUNDS)
    connection = await pool.connect()
    if connection.transport.is_closing():
        return _CLOSED
    receiver = _Receiver()
    try:
        connection.send_request(receiver, request, head + b"\r\n\r\n")
        await receiver.has_begun.wait()
        await wait_at_most(receiver.has_ended, None if receiver.has_length else _STREAM_SECONDS)
        return replace(receiver.answer, text=receiver.body.decode("latin-1"))
    finally:
        connection.release(clean=False)


async def _send_http2(pool: AppPool, head: bytes) -> Answer:
    """Return the answer as soon as the response's headers have arrived."""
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
                    headers = [(field[0], field[1]) for field in event.headers]
                    return _answer_of(int(dict(headers)[b":status"]), headers)
                if isinstance(event, http2_library.StreamClosed):
                    return Answer(STREAM_RESET, "a reset stream")
    except OSError, http2_library.NGH2Error:
        pass
    finally:
        transport.abort()
    return _CLOSED


def _http2_headers(head: bytes, *, has_tls: bool) -> list[tuple[bytes, bytes]]:
    first, *lines = head.split(b"\r\n")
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
