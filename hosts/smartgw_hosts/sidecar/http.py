"""Handles gateway connections to the sidecar: answers challenges and proxies HTTP to the app.

Each request is parsed only after the previous response has ended. Headers are forwarded unchanged,
except for hop-by-hop headers (RFC 9110 7.6.1).
"""

import asyncio
import time
from enum import Enum, auto
from typing import Final, Protocol, cast

from smartgw_hosts.http.chunked import chunk, last_chunk
from smartgw_hosts.http.early_responses import accepts_body
from smartgw_hosts.http.heads import (
    CHUNKED,
    CODING,
    CONNECTION,
    DROP,
    HOST,
    HTTP_10,
    HTTP_11,
    LENGTH,
    PASS,
    UNTIL_CLOSE,
    UPGRADE,
    MessageRefused,
    RequestHead,
    ResponseHead,
    check_partial,
    only_extends_line,
    parse_request,
)
from smartgw_hosts.http.relay import join, reset
from smartgw_hosts.http.writer import half_close
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.headers import OWNER_UNKNOWN_HEADER
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.refusals import REQUEST_REFUSED, error_body
from smartgw_hosts.sidecar.app_connection import (
    BOUNDS,
    SIDECAR_HEADERS,
    AppConnection,
    body_parser,
    forwardable_trailers,
)
from smartgw_hosts.sidecar.drain import Ending, ending_of
from smartgw_hosts.sidecar.replies import (
    answer_challenge,
    error_headers,
    iter_headers,
    local_reply,
)
from smartgw_hosts.sidecar.uploads import Upload, UploadBudget
from smartgw_hosts.sidecar.upstream import BUFFER_BYTES, AppPool
from smartgw_hosts.write_guard import Accept, NotOwner, WriteGuard

IDLE_TIMEOUT: Final = 90.0
"""Keep-alive timeout. It is longer than the gateway's, so that the gateway closes first."""
HEAD_TIMEOUT: Final = 10.0
"""Timeout for receiving a request head or a challenge, measured from its first byte."""
LINGER: Final = 5.0
"""How long the rest of a request is drained after the response has been sent."""
BODY_TIMEOUT: Final = 45.0
"""Idle timeout for a request body. This and the next two timeouts exceed the gateway's defaults, so
they normally affect only clients that are not gateways.
"""
WRITE_TIMEOUT: Final = 90.0
"""Idle timeout for writing a response once the buffers are full."""
TUNNEL_TIMEOUT: Final = 660.0
"""Idle timeout for an upgraded or relayed connection."""
FLUSH_TIMEOUT: Final = 20.0
"""Timeout for flushing the last response before closing."""
NEVER: Final = float("inf")


class Reading(Enum):
    """What the sidecar does with the next bytes from the gateway."""

    HEAD = auto()
    """Parse a request head."""
    HEAD_AFTER_EMPTY_LINE = auto()
    """Parse a request head after the one empty line that may precede it (RFC 9112 2.2)."""
    BODY = auto()
    """Pass the request body to the app, or collect it first if it is an upload."""
    CHALLENGE = auto()
    """Collect the body of a challenge, which the sidecar answers itself."""
    DISCARD = auto()
    """Skip the rest of a request body, because the response has been sent."""
    DONE = auto()
    """Buffer the input, because the request is complete but its response is not."""
    LINGER = auto()
    """Discard the input until the gateway closes the connection."""


class Writing(Enum):
    """The progress of the response to the latest request."""

    PENDING = auto()
    """No part of a final response has been written."""
    STREAMING = auto()
    DONE = auto()
    CLOSED = auto()
    """The connection is closing, so nothing more is processed."""


_IN_BODY: Final = (Reading.BODY, Reading.CHALLENGE, Reading.DISCARD)


class Registry(Protocol):
    """The owner of the connections."""

    stopping: bool
    pool: AppPool
    uploads: UploadBudget
    responder: ChallengeResponder
    guard: WriteGuard | None

    def opened(self, connection: SidecarConnection) -> bool:
        """Add a new connection. Return False if there are too many."""

    def on_first_request(self, connection: SidecarConnection, *, proven: bool) -> bool:
        """Record the first request of a connection. Return False if the connection must close.

        `proven`: it was a valid challenge.
        """

    def lost(self, connection: SidecarConnection) -> None: ...


class SidecarConnection(asyncio.Protocol):
    """A connection from a gateway. `expire` is called after `deadline`.

    `signer` is the key that has signed a challenge on this connection, if any.
    """

    transport: asyncio.Transport

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.deadline = time.monotonic() + HEAD_TIMEOUT
        self.signer: PublicKey | None = None
        self._input = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=BUFFER_BYTES)
        if not self._registry.opened(self):
            self.transport.abort()

    @property
    def idle(self) -> bool:
        """Whether the connection can close without losing a request."""
        return not self._input

    @property
    def _may_reach_app(self) -> bool:
        """Whether a gateway has authenticated this connection, or the host does not require it."""
        return self.signer is not None or self._registry.responder.trusts(None)

    def ending(self) -> Ending:
        """Return what is known about the end of the current request."""
        return Ending.UNKNOWN  # a relay cannot tell answers from subscriptions

    def cut(self) -> None:
        reset(self.transport)  # a response without a length must not look complete

    def expire(self) -> None:
        """Handle the timeout."""
        self.transport.abort()

    def _refresh_tunnel_deadline(self) -> None:
        self.deadline = time.monotonic() + TUNNEL_TIMEOUT


class HttpConnection(SidecarConnection):
    """An HTTP/1 connection that processes requests sequentially."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry)
        self._reading = Reading.HEAD
        self._writing = Writing.PENDING
        self._accepted = False  # the registry has accepted the connection's first request
        self._offset = 0  # the offset of the unprocessed input
        self._scheduled: asyncio.Handle | None = None  # continues in the next loop iteration
        self._request: RequestHead | None = None  # None between requests
        self._raw_head = b""
        self._response_head = b""  # empty until the app has answered the latest request
        self._body = body_parser(0)
        self._challenge = bytearray()
        self._verdict: Accept | NotOwner = Accept.SURE  # from the write guard
        self._upload: Upload | None = None
        self._app: AppConnection | None = None
        self._connecting: asyncio.Task[AppConnection] | None = None
        self._framing = 0  # the response body's length or framing
        self._close_after = False  # no request is read after this one
        # Flow control, which is independent of the two states.
        self._app_full = False
        self._client_full = False

    @property
    def _active(self) -> bool:
        """Whether the connection still processes requests."""
        return self._reading is not Reading.LINGER and self._writing is not Writing.CLOSED

    @property
    def _is_uploading(self) -> bool:
        """Whether the response is complete, and the app still gets the rest of the request."""
        return self._writing is Writing.DONE and self._reading is Reading.BODY

    # --- the connection

    def connection_lost(self, exc: Exception | None) -> None:
        self._writing = Writing.CLOSED
        self._consume(len(self._input))
        if exc is not None:
            self._abandon_upload()
        self._drop_app()
        self._registry.lost(self)

    def eof_received(self) -> None:
        """Cancel the current request, because the gateway has closed its sending side.

        The transport closes once all data is written. A relay keeps running.
        """
        while self._is_uploading and self._input:
            self._advance()  # the gateway closes as soon as it has sent an answered request
        self._writing = Writing.CLOSED
        self.deadline = time.monotonic() + FLUSH_TIMEOUT
        self._abandon_upload()
        self._drop_app()

    def expire(self) -> None:
        """Handle the timeout."""
        if self._request is None and self._input:
            self._refuse(408, "timed out waiting for the request head")
        else:
            super().expire()

    @property
    def idle(self) -> bool:
        return self._request is None and super().idle and self._reading is not Reading.LINGER

    def ending(self) -> Ending:
        if self._request is None or not self._response_head:
            return Ending.CERTAIN
        if self._response_head.startswith(b"101", len(b"HTTP/1.1 ")):
            return Ending.NEVER
        return ending_of(self._request.method, self._response_head.split(b"\r\n"))

    def pause_writing(self) -> None:
        self._client_full = True
        if self._app is not None:
            self._app.hold(True)
        self._update_deadline()

    def resume_writing(self) -> None:
        self._client_full = False
        self._update_deadline()
        if self._app is not None:
            self._app.hold(False)
        self._advance()

    # --- requests from the gateway

    def data_received(self, data: bytes) -> None:
        if self._reading is Reading.LINGER:
            return
        if self._request is None and not self._input:
            self.deadline = time.monotonic() + HEAD_TIMEOUT
        elif self._writing is Writing.DONE:
            self.deadline = time.monotonic() + LINGER
        buffered, self._offset = self._input[self._offset :], 0
        self._input = buffered + data
        if (
            self._request is None
            and len(self._input) <= BOUNDS.head
            and only_extends_line(buffered, data)
        ):
            return
        self._update_deadline()
        if self._scheduled is None:
            self._advance()

    def _update_deadline(self) -> None:
        """Set the current request's deadline according to which side we are waiting for."""
        responding = self._writing in (Writing.PENDING, Writing.STREAMING)
        in_request = responding and self._reading in (Reading.BODY, Reading.DONE)
        if not in_request and not self._is_uploading:
            return
        now = time.monotonic()
        if self._client_full or (self._app_full and not responding):
            self.deadline = now + WRITE_TIMEOUT
        elif not self._body.done and not self._app_full:
            self.deadline = now + BODY_TIMEOUT
        else:
            self.deadline = NEVER  # waiting for the app; the gateway enforces this timeout

    def _advance(self) -> None:
        """Process the received data, then pause or resume reading.

        Each event loop iteration processes one request, and a limited part of its body.
        """
        try:
            while self._input and self._active:
                if self._request is None:
                    if self._client_full or not self._read_head():
                        break
                elif self._reading not in _IN_BODY or not self._read_body():
                    break
        except MessageRefused as rejection:
            self._refuse(rejection.status, rejection.reason)
        if self.transport.is_closing():
            return
        if self._app_full or len(self._input) - self._offset > BOUNDS.head:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def _advance_soon(self) -> None:
        if self._scheduled is None:
            self._scheduled = asyncio.get_running_loop().call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = None
        self._advance()

    def _consume(self, end: int) -> None:
        """Drop the processed data up to `end`."""
        self._offset = end
        if end == len(self._input):
            self._input = b""
            self._offset = 0

    def _read_head(self) -> bool:
        """Parse the next request head. Return whether there is more to do in this iteration."""
        while self._input.startswith(b"\r\n", self._offset):
            if self._reading is Reading.HEAD_AFTER_EMPTY_LINE:
                raise MessageRefused(400, "more than one empty line before a request")
            self._reading = Reading.HEAD_AFTER_EMPTY_LINE
            self._consume(self._offset + 2)
        end = self._input.find(b"\r\n\r\n", self._offset)
        if end < 0 or end - self._offset > BOUNDS.head:
            check_partial(self._input[self._offset :], BOUNDS)
            return False
        raw = self._input[self._offset : end]
        self._consume(end + 4)
        request = parse_request(raw, SIDECAR_HEADERS, BOUNDS)
        if request.method == b"CONNECT":
            raise MessageRefused(405, "CONNECT is not supported")
        is_challenge = raw.split(b" ", 2)[1] == challenge.PATH
        if not is_challenge and not self._may_reach_app:
            raise MessageRefused(403, challenge.NOT_A_GATEWAY)
        if not is_challenge and not self._register_first_request(proven=False):
            raise MessageRefused(503, "too many connections did not open with a challenge")
        if request.target != raw.split(b" ", 2)[1]:
            raw = _in_origin_form(raw, request)
            request = parse_request(raw, SIDECAR_HEADERS, BOUNDS)
        self._request = request
        self._response_head = b""
        self._raw_head = raw
        self._body = body_parser(request.length)
        self._reading = Reading.CHALLENGE if is_challenge else Reading.BODY
        self._writing = Writing.PENDING
        self._close_after = (
            self._registry.stopping or not request.keep_alive or request.version == HTTP_10
        )
        if is_challenge:
            self._body_progress()
            return self._request is not None
        if self._registry.guard is not None:
            self._verdict = self._registry.guard.check_request(
                request.method.decode(), iter_headers(raw)
            )
        if isinstance(self._verdict, NotOwner):
            self._send_local_reply(421, self._verdict.body, b": ".join(self._verdict.header))
            return False
        self._update_deadline()
        pool = self._registry.pool.for_request(request)
        if request.length:
            head = _request_to_app(raw, request)
            self._upload = self._registry.uploads.begin(pool, request, head, self._forward_upload)
        if self._upload is None:
            self._forward(pool)
        else:
            self._upload.check_app(self._on_app_checked)
        return True

    def _on_app_checked(self, may_collect: bool) -> None:
        assert self._request is not None
        if not may_collect:
            self.on_error("app_unreachable", "the app cannot be reached", sent=False)
        elif self._request.expect and not self.transport.is_closing():
            self._request.expect = False  # so that the app's own 100 is dropped
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _register_first_request(self, *, proven: bool) -> bool:
        """Classify the connection by its first request. Return False if it must close."""
        if not self._accepted:
            self._accepted = self._registry.on_first_request(self, proven=proven)
        return self._accepted

    def _read_body(self) -> bool:
        if self._upload is not None and self._upload.is_collecting:
            return self._collect(self._upload)
        if self._app is None and self._reading is Reading.BODY:
            return False  # still connecting to the app
        payload, end = self._body.feed_batch(self._input, self._offset)
        self._consume(end)
        if self._input and not self._body.done:
            self._advance_soon()
        if self._reading is Reading.CHALLENGE:
            self._challenge += payload[: challenge.MAX_CHALLENGE_BYTES + 1 - len(self._challenge)]
        elif self._app is not None:
            self._app.send_body(payload)
        self._body_progress()
        return self._request is not None and self._scheduled is None

    def _collect(self, upload: Upload) -> bool:
        payload, end = self._body.feed_batch(self._input, self._offset)
        self._consume(end)
        if self._body.done:
            upload.end(payload, self._body.trailers)
        else:
            if self._input:
                self._advance_soon()
            upload.add(payload)
        return self._request is not None and self._scheduled is None

    def _forward_upload(self) -> None:
        assert self._upload is not None
        self._update_deadline()
        self._forward(self._upload.pool)

    def _abandon_upload(self) -> None:
        upload, self._upload = self._upload, None
        if upload is not None:
            upload.abandon()

    def _body_progress(self) -> None:
        """Finish the request if its body has ended."""
        assert self._request is not None
        complete = self._body.done or len(self._challenge) > challenge.MAX_CHALLENGE_BYTES
        if self._reading is Reading.CHALLENGE and complete:
            status, answer, signer = answer_challenge(
                self._registry.responder, self._raw_head, self._request, bytes(self._challenge)
            )
            self.signer = signer or self.signer
            self._challenge.clear()
            if not self._register_first_request(proven=status == 200):
                self._close_after = True
            self._send_local_reply(status, answer)
            return
        if not self._body.done:
            return
        if self._app is not None:
            self._app.send_end(self._body.trailers)
        self._reading = Reading.DONE
        if self._writing is Writing.DONE:
            self._next_request()
        else:
            self._update_deadline()

    # --- the app

    def _forward(self, pool: AppPool) -> None:
        """Send the request over an idle connection, or else over a new one."""
        idle_connection = pool.take()
        if idle_connection is not None:
            self._send_to_app(idle_connection)
        else:
            self._connecting = asyncio.create_task((self._upload or pool).connect())
            self._connecting.add_done_callback(self._on_connected)

    def _send_to_app(self, app: AppConnection) -> None:
        assert self._request is not None
        upload, self._upload = self._upload, None
        if upload is None:
            app.send_request(self, self._request, _request_to_app(self._raw_head, self._request))
        else:
            upload.send_to(app, self)
        self._app = app  # only now, so that no later part of the body overtakes the collected one
        if self._client_full:
            app.hold(True)
        if self._reading is Reading.BODY and self._body.done:
            self._body_progress()

    def _on_connected(self, task: asyncio.Task[AppConnection]) -> None:
        self._connecting = None
        if task.cancelled():
            return
        error = task.exception()
        if not self._active:
            if error is None:
                task.result().release(clean=False)
            return
        if error is None:
            self._send_to_app(task.result())
        else:
            # The app's address and the exact error go only to the log.
            self.on_error("app_unreachable", "the app cannot be reached", sent=False)
        self._advance()

    def _drop_app(self, *, clean: bool = False) -> None:
        """Release the connection to the app. `clean`: request and response were complete."""
        self._app_full = False
        if self._upload is not None:
            self._upload.release()
            self._upload = None
        if self._connecting is not None:
            self._connecting.cancel()
            self._connecting = None
        if self._app is not None:
            app, self._app = self._app, None
            app.release(clean=clean)

    def on_app_full(self, full: bool) -> None:
        self._app_full = full
        self._update_deadline()
        self._advance()

    # --- responses from the app

    def on_head(self, raw: bytes, response: ResponseHead) -> None:
        assert self._request is not None
        if response.status < 200:
            unsolicited = response.status == 100 and not self._request.expect
            if self._request.version > HTTP_10 and not unsolicited:
                self.transport.write(_response_head(raw, response, self._request))
                if response.status == 100:
                    self._request.expect = False
            return
        if not self._body.done and (self._request.expect or accepts_body(response.status)):
            # The client may or may not send an expected body (RFC 9110 10.1.1), so later bytes are
            # ambiguous. Behind an accepted one, the next request would wait for the app to read it.
            self._close_after = True
        self._close_after = self._close_after or self._registry.stopping
        self._response_head = raw
        self._framing = response.length
        if response.length == UNTIL_CLOSE and self._request.version > HTTP_10:
            self._framing = CHUNKED  # so that this connection outlives the app's
        self._writing = Writing.STREAMING
        unsure = self._verdict is Accept.UNSURE
        head = _response_head(raw, response, self._request, last=self._close_after, flagged=unsure)
        self.transport.write(head)

    def on_body(self, payload: bytes) -> None:
        assert self._request is not None
        rechunk = self._framing == CHUNKED and self._request.version > HTTP_10
        self.transport.write(chunk(payload) if rechunk else payload)

    def on_end(self, trailers: list[bytes]) -> None:
        assert self._request is not None
        if self._framing == CHUNKED and self._request.version > HTTP_10:
            self.transport.write(last_chunk(forwardable_trailers(trailers)))
        self._finish_response()

    def on_switch(self, raw: bytes, response: ResponseHead, early: bytes) -> None:
        assert self._request is not None
        assert self._app is not None
        app, self._app = self._app, None
        if self._reading is not Reading.DONE:
            app.transport.abort()
            self.on_error(
                "app_malformed", "the app switched protocols before the request was complete"
            )
            return
        self._response_head = raw
        app.become_relay()
        join(
            self.transport,
            app.transport,
            lambda: self._registry.lost(self),
            self._refresh_tunnel_deadline,
        )
        self._refresh_tunnel_deadline()
        if not self._app_full:
            self.transport.resume_reading()
        if self._input:
            app.transport.write(self._input[self._offset :])
            self._consume(len(self._input))
        self.transport.write(_response_head(raw, response, self._request) + early)

    def on_error(self, error: str, detail: str, *, sent: bool = True) -> None:
        """Handle a missing, incomplete or malformed response from the app."""
        self._drop_app()
        if self._writing is Writing.DONE:
            self._stop_upload()
        elif self._writing is Writing.STREAMING:
            # Truncate the client's response too. In HTTP/1.0 only a reset signals truncation.
            self._writing = Writing.CLOSED
            if self._request is None or self._request.version == HTTP_10:
                reset(self.transport)
            else:
                self.deadline = time.monotonic() + FLUSH_TIMEOUT
                self.transport.close()
            return
        else:
            self._send_local_reply(
                502, error_body(502, error, detail), *error_headers(error, sent=sent)
            )
        self._advance()

    def _send_local_reply(self, status: int, body: bytes, *lines: bytes) -> None:
        assert self._request is not None
        if self._request.expect and not self._body.done:
            self._close_after = True
        if self._close_after:
            lines = (*lines, b"Connection: close")
        answer = local_reply(status, body, *lines)
        self.transport.write(answer[: -len(body)] if self._request.method == b"HEAD" else answer)
        self._finish_response()

    def _finish_response(self) -> None:
        """Finish the response. The rest of the request must still be read."""
        self._writing = Writing.DONE
        if self._body.done:
            self._next_request()
            return
        assert self._request is not None
        # In HTTP/1.0, the response may end only with the connection.
        if self._app is not None and self._app.wants_body and self._request.version > HTTP_10:
            self._update_deadline()
        else:
            self._stop_upload()

    def _stop_upload(self) -> None:
        """Drop the rest of an answered request."""
        self._drop_app()
        self._reading = Reading.DISCARD
        self.deadline = time.monotonic() + LINGER
        if self._close_after:
            self._linger()
        else:
            self._advance_soon()

    def _next_request(self) -> None:
        self._drop_app(clean=True)
        self._request = None
        self._reading = Reading.HEAD
        if self._close_after:
            self._linger()
            return
        self.deadline = time.monotonic() + (HEAD_TIMEOUT if self._input else IDLE_TIMEOUT)
        self._advance_soon()

    def _refuse(self, status: int, reason: str) -> None:
        """Refuse a request with ambiguous framing, and stop parsing."""
        self._drop_app()
        if self._writing is Writing.STREAMING:
            self.transport.abort()
            return
        if self._writing is not Writing.DONE or self._request is None:
            body = error_body(status, REQUEST_REFUSED, reason)
            self.transport.write(local_reply(status, body, b"Connection: close"))
        self._linger()

    def _linger(self) -> None:
        """Close the sending side and keep reading briefly.

        Closing with unread data would reset the connection, and the client might lose the response
        (RFC 9112 9.6).
        """
        self._drop_app()
        self._reading = Reading.LINGER
        self._consume(len(self._input))
        self._request = None
        self.deadline = time.monotonic() + FLUSH_TIMEOUT
        half_close(self.transport)
        self.transport.resume_reading()


def _in_origin_form(raw: bytes, request: RequestHead) -> bytes:
    """Rewrite an absolute-form request to origin-form, replacing Host (RFC 9112 3.2.2)."""
    line, *fields = raw.split(b"\r\n")
    line = b"%b %b %b" % (request.method, request.target, line.rpartition(b" ")[2])
    others = (field for field in fields if SIDECAR_HEADERS[field.partition(b":")[0]] != HOST)
    return b"\r\n".join((line, b"Host: " + request.authority, *others))


def _request_to_app(raw: bytes, request: RequestHead) -> bytes:
    """Return the request head to send to the app, without hop-by-hop headers."""
    upgrade = [b"Connection: Upgrade"] if request.upgrade else []
    return _strip_hop_by_hop(raw, request.lines, keep_upgrade=bool(upgrade), added=upgrade)


def _response_head(
    raw: bytes,
    response: ResponseHead,
    request: RequestHead,
    *,
    last: bool = False,
    flagged: bool = False,
) -> bytes:
    keep_upgrade = bool(response.upgrade) and response.status in (101, 426)
    framed = response.status >= 200 and response.status != 204
    options = [b"Upgrade"] if keep_upgrade else []
    if last:
        options.append(b"close")
    added = [b"Connection: " + b", ".join(options)] if options else []
    if response.length == UNTIL_CLOSE and request.version > HTTP_10:
        added.append(b"Transfer-Encoding: chunked")
    if flagged:
        added.append(b": ".join(OWNER_UNKNOWN_HEADER))
    return _strip_hop_by_hop(
        b"HTTP/1.1" + raw[8:],
        response.lines,
        keep_upgrade=keep_upgrade,
        added=added,
        keep_length=framed,
        keep_coding=framed and response.length == CHUNKED and request.version == HTTP_11,
    )


def _strip_hop_by_hop(
    raw: bytes,
    allowed: list[bytes],
    *,
    keep_upgrade: bool,
    added: list[bytes],
    keep_length: bool = True,
    keep_coding: bool = True,
) -> bytes:
    """Return the head `raw` without hop-by-hop headers, leaving all other lines unchanged.

    `allowed` lists, in order, the lines that the parser allows to be forwarded.
    """
    lines = raw.split(b"\r\n")
    forwarded = [lines[0]]
    index = 0
    for line in lines[1:]:
        if index < len(allowed) and allowed[index] == line:
            index += 1
            forwarded.append(line)
            continue
        kind = SIDECAR_HEADERS[line.partition(b":")[0]]
        if (
            kind in (PASS, DROP, CONNECTION)  # PASS here means that Connection named it
            or (kind == UPGRADE and not keep_upgrade)
            or (kind == LENGTH and not keep_length)
            or (kind == CODING and not keep_coding)
        ):
            continue
        forwarded.append(line)
    return b"\r\n".join(forwarded + added) + b"\r\n\r\n"
