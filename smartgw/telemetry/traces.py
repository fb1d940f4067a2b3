"""Builds the spans of a request: a server span, and a client span per attempt.

Follows W3C Trace Context and the JSON encoding of OTLP.
"""

import re
from typing import Any, Final

from smartgw_hosts.http.heads import RequestHead

_HEADER_PREFIX: Final = b"traceparent:"
# Versions after 00 may append more fields. All-zero ids are invalid.
_PARENT: Final = re.compile(
    rb"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?"
)
_SERVER, _CLIENT, _FAILED = 2, 3, 2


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
        span = self._id(len(self.attempts))
        lines = [
            line for line in request.lines if line[: len(_HEADER_PREFIX)].lower() != _HEADER_PREFIX
        ]
        lines.append(f"traceparent: 00-{self.trace_id}-{span}-01".encode())
        return request.copy(request.method, request.target, request.authority, lines)

    def spans(
        self, started: float, ended: float, facts: dict[str, Any], offset: float
    ) -> list[Any]:
        """Return the spans in OTLP format.

        Args:
            started, ended: The request's start and end, as monotonic times.
            facts: The request's span attributes.
            offset: The difference between Unix time and monotonic time.
        """
        method = facts["http.request.method"]
        failed = facts["http.response.status_code"] >= 500
        spans = [
            self._span(
                number=0,
                parent=self.parent,
                kind=_SERVER,
                name=method,
                started=started,
                ended=ended,
                facts=facts,
                offset=offset,
            )
        ]
        # Each attempt ends when the next one starts. A rejected request has no attempts.
        ends = [*(start for start, _ in self.attempts), ended][1:]
        for number, ((start, target), end) in enumerate(zip(self.attempts, ends, strict=True), 1):
            attempt_attributes = {"server.address": target}
            server_span_id = self._id(0)
            spans.append(
                self._span(
                    number,
                    parent=server_span_id,
                    kind=_CLIENT,
                    name=method,
                    started=start,
                    ended=end,
                    facts=attempt_attributes,
                    offset=offset,
                )
            )
        if failed:
            spans[0]["status"] = {"code": _FAILED}
        return spans

    def _span(
        self,
        number: int,
        parent: str,
        kind: int,
        name: str,
        started: float,
        ended: float,
        facts: dict[str, Any],
        offset: float,
    ) -> dict[str, Any]:
        return {
            "traceId": self.trace_id,
            "spanId": self._id(number),
            "parentSpanId": parent,
            "name": name,
            "kind": kind,
            "startTimeUnixNano": str(int((started + offset) * 1e9)),
            "endTimeUnixNano": str(int((ended + offset) * 1e9)),
            "attributes": attributes(facts),
        }

    def _id(self, number: int) -> str:
        return f"{(self.span + number) % 2**64:016x}"


def parse_traceparent(value: bytes) -> tuple[str, str, bool] | None:
    """Parse a traceparent value into trace id, parent id and sampled flag, or None if invalid."""
    match = _PARENT.fullmatch(value)
    if match is None:
        return None
    return match[1].decode(), match[2].decode(), bool(int(match[3], 16) & 1)


def attributes(facts: dict[str, Any]) -> list[dict[str, Any]]:
    """Convert attributes to OTLP format, omitting empty values."""
    return [
        {
            "key": key,
            "value": {"intValue": str(value)} if isinstance(value, int) else {"stringValue": value},
        }
        for key, value in facts.items()
        if value
    ]
