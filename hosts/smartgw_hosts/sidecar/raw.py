"""Connections in `--raw` mode, which answer the first challenge and then relay bytes.

Everything after the challenge goes to the app unparsed. A connection without a valid challenge is
reset, unless the host trusts every client.
"""

import asyncio
import time
from typing import Final, Literal, NamedTuple

from smartgw_hosts.http.heads import HeadLimits, MessageRefused, RequestHead, parse_request
from smartgw_hosts.http.relay import join, reset
from smartgw_hosts.http.writer import half_close
from smartgw_hosts.protocol import challenge
from smartgw_hosts.sidecar.app_connection import SIDECAR_HEADERS
from smartgw_hosts.sidecar.http import (
    HEAD_TIMEOUT,
    IDLE_TIMEOUT,
    LINGER,
    Registry,
    SidecarConnection,
)
from smartgw_hosts.sidecar.replies import answer_challenge, error_headers, local_reply
from smartgw_hosts.sidecar.upstream import BUFFER_BYTES

_CHALLENGE_REQUEST_LINE: Final = b"POST " + challenge.PATH + b" HTTP/1.1\r\n"
_BOUNDS: Final = HeadLimits(head=8_192)


class InitialChallenge(NamedTuple):
    """The challenge at the start of a connection. `size` is its length in bytes."""

    raw_head: bytes
    request: RequestHead
    body: bytes
    size: int


def parse_initial_challenge(data: bytes) -> InitialChallenge | Literal[False] | None:
    """Return the challenge at the start of `data`.

    Return None if more data is needed, and False if the data is not a challenge.
    """
    if not data.startswith(_CHALLENGE_REQUEST_LINE):
        return None if _CHALLENGE_REQUEST_LINE.startswith(data) else False
    end = data.find(b"\r\n\r\n")
    if not 0 <= end <= _BOUNDS.head:
        return None if len(data) <= _BOUNDS.head else False
    try:
        request = parse_request(data[:end], SIDECAR_HEADERS, _BOUNDS)
    except MessageRefused:
        return False
    if not 0 <= request.length <= challenge.MAX_CHALLENGE_BYTES:
        return False
    size = end + 4 + request.length
    if len(data) < size:
        return None
    return InitialChallenge(data[:end], request, data[end + 4 : size], size)


class RawConnection(SidecarConnection):
    """A raw connection, up to the point where it becomes a relay to the app."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry)
        self._proven = False  # started with a valid challenge
        self._classified = False  # we know whether it starts with a challenge
        self._ended = False  # the gateway has closed its sending side
        self._refused = False  # further input is discarded
        self._task: asyncio.Task[None] | None = None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()
        self._registry.lost(self)

    @property
    def idle(self) -> bool:
        return self._task is None and super().idle

    def data_received(self, data: bytes) -> None:
        if self._refused:
            return
        if not self._classified and not self._input:
            self.deadline = time.monotonic() + HEAD_TIMEOUT
        self._input += data
        if not self._classified:
            initial = parse_initial_challenge(self._input)
            if initial is None:
                return
            self._classified = True
            if initial:
                self._input = self._input[initial.size :]
                self._answer(initial)
        if self._input and not self.transport.is_closing():
            self._relay()

    def eof_received(self) -> bool:
        if self._refused:
            return False
        self._ended = True
        if self._input:
            self._relay()  # an incomplete challenge is relayed as ordinary data
        return bool(self._input)

    def _answer(self, initial: InitialChallenge) -> None:
        status, answer, self.signer = answer_challenge(
            self._registry.responder, initial.raw_head, initial.request, initial.body
        )
        self._proven = status == 200 and self._registry.on_first_request(self, proven=True)
        last = self._registry.stopping or not initial.request.keep_alive
        self.transport.write(local_reply(status, answer, *([b"Connection: close"] if last else [])))
        self.deadline = time.monotonic() + IDLE_TIMEOUT
        if last:
            self.transport.close()

    def _relay(self) -> None:
        if self._task is None:
            if not self._may_reach_app or (
                not self._proven and not self._registry.on_first_request(self, proven=False)
            ):
                reset(self.transport)
                return
            self._refresh_tunnel_deadline()
            self.transport.pause_reading()
            self._task = asyncio.create_task(self._connect())

    async def _connect(self) -> None:
        pool = self._registry.pool
        try:
            # In raw mode, pooled connections have never been used.
            app = pool.take() or await pool.connect()
        except OSError:
            self._refuse()
            return
        app.become_relay()
        upstream = app.transport
        if self.transport.is_closing():
            upstream.abort()
            return
        upstream.set_write_buffer_limits(high=BUFFER_BYTES)
        join(
            self.transport,
            upstream,
            lambda: self._registry.lost(self),
            self._refresh_tunnel_deadline,
            first_ended=self._ended,
        )
        self.transport.resume_reading()
        upstream.write(self._input)
        self._input = b""
        if self._ended:
            half_close(upstream)

    def _refuse(self) -> None:
        """Report that the request did not reach the app.

        After a valid challenge the peer is a gateway, which gets an HTTP/1 error. Other peers get a
        reset, because their protocol is unknown.
        """
        speaks_http = self._input.partition(b"\r\n")[0].endswith(b" HTTP/1.1")
        if not self._proven or not speaks_http or self._ended:
            reset(self.transport)
            return
        self._refused = True
        self._input = b""
        lines = error_headers("app_unreachable", sent=False)
        answer = local_reply(502, b"", *lines, b"Connection: close")
        self.transport.write(answer)
        # Closing with unread bytes would send a reset that could overtake the response (RFC 9112
        # 9.6).
        self.deadline = time.monotonic() + LINGER
        half_close(self.transport)
        self.transport.resume_reading()
