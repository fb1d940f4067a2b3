"""How long a host that another process has replaced waits for each of its requests."""

import math
import re
from typing import Final

UNKNOWN_LENGTH_SECONDS: Final = 300.0
"""For traffic that may or may not end by itself."""
SWITCH_SECONDS: Final = 2.0
"""The time for all gateways to turn to the new process, and for their last requests to arrive."""
_STREAM: Final = re.compile(
    rb"\AHTTP/1\.\d 101|\r\ncontent-type:[ \t]*"
    rb"(?:text/event-stream|application/(?:grpc|x-ndjson)|multipart/x-mixed-replace)",
    re.IGNORECASE,
)
_LENGTH: Final = re.compile(rb"\r\ncontent-length:", re.IGNORECASE)


def stream_seconds(shutdown_timeout: float) -> float:
    """Return how long streams and idle connections stay open."""
    return max(shutdown_timeout, SWITCH_SECONDS)


def request_seconds(response_head: bytes, shutdown_timeout: float) -> float:
    """Return how long to wait for a request, whose `response_head` is empty until it is answered.

    An ordinary request needs no limit here, because its gateway ends it at its own deadline.
    """
    if _STREAM.search(response_head):
        return stream_seconds(shutdown_timeout)
    if not response_head or _LENGTH.search(response_head):
        return math.inf
    return max(shutdown_timeout, UNKNOWN_LENGTH_SECONDS)
