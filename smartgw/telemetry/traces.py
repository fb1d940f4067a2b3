"""Reads and propagates the trace context of a request, following W3C Trace Context."""

import re
from typing import Final

from smartgw_hosts.http.heads import RequestHead

_HEADER_PREFIX: Final = b"traceparent:"
# Versions after 00 may append more fields. All-zero ids are invalid.
_PARENT: Final = re.compile(
    rb"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?"
)


class Trace:
    """The trace state of a sampled request, held until its spans are exported.

    Attributes:
        parent: The parent span id sent by the client, or empty.
        span: The id of the server span. Attempts use the ids that follow it.
        attempts: The monotonic start time and the host or cluster of each attempt.
    """

    __slots__ = ("attempts", "parent", "span", "trace_id")

    def __init__(self, trace_id: str, parent: str, span: int) -> None:
        self.trace_id = trace_id
        self.parent = parent
        self.span = span
        self.attempts: list[tuple[float, str]] = []

    def with_traceparent(self, request: RequestHead) -> RequestHead:
        """Return the request with a traceparent header that refers to the current attempt."""
        span = self.span_id(len(self.attempts))
        lines = [
            line for line in request.lines if line[: len(_HEADER_PREFIX)].lower() != _HEADER_PREFIX
        ]
        lines.append(f"traceparent: 00-{self.trace_id}-{span:016x}-01".encode())
        return request.copy(request.method, request.target, request.authority, lines)

    def span_id(self, number: int) -> int:
        """Return the id of an attempt's span, counting from 1, or of the server span for 0."""
        return (self.span + number) % 2**64


def parse_traceparent(value: bytes) -> tuple[str, str, bool] | None:
    """Parse a traceparent value into trace id, parent id and sampled flag, or None if invalid."""
    match = _PARENT.fullmatch(value)
    if match is None:
        return None
    return match[1].decode(), match[2].decode(), bool(int(match[3], 16) & 1)
