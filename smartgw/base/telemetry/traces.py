"""The spans of a request: its own, and one for each attempt (contract 17.27).

Follows W3C Trace Context and the JSON form of OTLP.
"""

import re
from typing import Any, Final

from smartgw_hosts.http.heads import RequestHead

_FIELD: Final = b"traceparent:"
# Versions after 00 may have more at the end. Ids of zeros alone are invalid.
_PARENT: Final = re.compile(
    rb"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?"
)
_SERVER, _CLIENT, _FAILED = 2, 3, 2


class Trace:
    """A sampled request, until its spans are sent.

    Attributes:
        parent: the span that the client has sent, empty if there is none.
        span: the id of the request's own span. The attempts have those after it.
        attempts: the start of each, as a monotonic time, and its host or cluster.
    """

    __slots__ = ("attempts", "parent", "span", "trace_id")

    def __init__(self, trace_id: str, parent: str, span: int) -> None:
        self.trace_id = trace_id
        self.parent = parent
        self.span = span
        self.attempts: list[tuple[float, str]] = []

    def sent(self, request: RequestHead) -> RequestHead:
        """Return a request as the present attempt sends it, with itself as the parent."""
        span = self._id(len(self.attempts))
        lines = [line for line in request.lines if line[: len(_FIELD)].lower() != _FIELD]
        lines.append(f"traceparent: 00-{self.trace_id}-{span}-01".encode())
        return request.again(request.method, request.target, request.authority, lines)

    def spans(
        self, started: float, ended: float, facts: dict[str, Any], offset: float
    ) -> list[Any]:
        """Return the spans for OTLP.

        Args:
            started, ended: when the request was, as monotonic times.
            facts: attributes of the request.
            offset: the difference between Unix time and monotonic time.
        """
        method = facts["http.request.method"]
        failed = facts["http.response.status_code"] >= 500
        made = [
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
        ends = [*(start for start, _ in self.attempts[1:]), ended]
        for number, ((start, place), end) in enumerate(zip(self.attempts, ends, strict=True), 1):
            what = {"server.address": place}
            own = self._id(0)
            made.append(
                self._span(
                    number,
                    parent=own,
                    kind=_CLIENT,
                    name=method,
                    started=start,
                    ended=end,
                    facts=what,
                    offset=offset,
                )
            )
        if failed:
            made[0]["status"] = {"code": _FAILED}
        return made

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


def read_parent(sent: bytes) -> tuple[str, str, bool] | None:
    """Return the ids of trace and parent, and whether it is sampled. None if it is invalid."""
    found = _PARENT.fullmatch(sent)
    if found is None:
        return None
    return found[1].decode(), found[2].decode(), bool(int(found[3], 16) & 1)


def attributes(facts: dict[str, Any]) -> list[dict[str, Any]]:
    """Return attributes for OTLP, without empty ones."""
    return [
        {
            "key": key,
            "value": {"intValue": str(value)} if isinstance(value, int) else {"stringValue": value},
        }
        for key, value in facts.items()
        if value
    ]
