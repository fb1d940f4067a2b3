"""A request body that a tunneled host returns is kept for a retry, and is never a response."""

from unittest.mock import Mock

import pytest

from smartgw.transport import headers
from smartgw.transport.exchange import Downstream, Exchange, placeholder_request
from smartgw.transport.upstream.http2_client import ClientStream
from smartgw_hosts.protocol.headers import RETURNED_BODY_TYPE
from smartgw_hosts.sidecar.app_connection import BOUNDS

REFUSAL = (
    (b":status", b"502"),
    (b"content-type", RETURNED_BODY_TYPE),
    (b"x-smartgw-answer", b"failed=upstream_refused; sent=none"),
)


def refused_upload(*, is_tunnel: bool = True) -> tuple[ClientStream, Exchange, Mock, Mock]:
    """Return a stream that has sent four bytes, its exchange, its client and its handler."""
    downstream, request = Mock(spec=Downstream, client_address=Mock()), placeholder_request()
    request.method = b"PUT"
    exchange = Exchange(downstream, request, 0.0, 60.0)
    exchange.received = 4
    exchange.stop_buffering()
    session = Mock(reports=is_tunnel, names=headers.response_names(), bounds=BOUNDS)
    stream = ClientStream(session, Mock())
    stream.exchange = exchange
    stream.take_head(REFUSAL, False)
    return stream, exchange, downstream, session.handler


def test_the_client_stays_paused_until_the_host_has_caught_up() -> None:
    stream, exchange, downstream, handler = refused_upload()
    downstream.pause_reading.assert_called_once()
    stream.take_body(b"ab", False)
    stream.block(False)  # the host has taken what was queued for it
    downstream.resume_reading.assert_not_called()
    assert not handler.method_calls
    stream.take_body(b"cd", False)
    assert (exchange.pending, exchange.replayable) == ([b"ab", b"cd"], True)
    assert [(name, arguments[2]) for name, arguments, _ in handler.method_calls] == [("reply", b"")]


@pytest.mark.parametrize("returned", [b"", b"abc", b"abcde"])
def test_a_body_of_another_size_is_not_sent_again(returned: bytes) -> None:
    stream, exchange, _, handler = refused_upload()
    stream.take_body(returned, True)
    handler.reply.assert_called_once()
    assert not exchange.replayable


def test_an_app_cannot_return_a_body() -> None:
    stream, exchange, _, _ = refused_upload(is_tunnel=False)
    stream.take_body(b"abcd", False)
    assert (exchange.pending, exchange.replayable) == (None, False)
