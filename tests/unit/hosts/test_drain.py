"""A replaced host waits for requests until their own deadline, and only briefly for streams."""

import math

import pytest

from smartgw_hosts.sidecar.drain import UNKNOWN_LENGTH_SECONDS, request_seconds

OK = b"HTTP/1.1 200 OK\r\n"


@pytest.mark.parametrize(
    ("head", "seconds"),
    [
        (b"", math.inf),
        (OK + b"Content-Length: 9000000", math.inf),
        (OK + b"Transfer-Encoding: chunked", UNKNOWN_LENGTH_SECONDS),
        (OK + b"Content-Type: text/event-stream; charset=utf-8", 7),
        (b"\r\n:status:200\r\ncontent-type:application/grpc+proto", 7),
        (b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket", 7),
    ],
)
def test_only_streams_get_the_shutdown_timeout(head: bytes, seconds: float) -> None:
    assert request_seconds(head, 7) == seconds
