"""Keeps the last requests that went wrong, to find them by id, app or host (contract 17.10)."""

import heapq
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

SLOW: Final = 1.0
"""Seconds from which an answer is among them, although it is no error."""
MAX_EACH: Final = 1000
MAX_PATH: Final = 200


class WrongRequest(NamedTuple):
    """A request that failed, was refused or took long.

    `started` is monotonic. Query, bodies and credentials are not kept.

    Attributes:
        kind: the reason of an error of ours, else `app_error` or `slow`.
        status: 0 if the client left before an answer.
        app_id, host_id, cluster: "" if it got to none.
        sender: the cluster that forwarded it to this one, or "".
        attempts: the hosts and clusters that were tried.
        cause: why a login service failed, else "".
    """

    kind: str
    request_id: str
    started: float
    seconds: float
    client: str
    method: str
    hostname: str
    path: str
    status: int
    app_id: str
    host_id: str
    cluster: str
    sender: str
    attempts: int
    cause: str = ""


class RequestBook:
    """Keeps 1,000 requests of each kind, so that many of one do not push out the others."""

    def __init__(self) -> None:
        self._kinds: dict[str, deque[WrongRequest]] = {}

    def add(self, requests: Iterable[WrongRequest]) -> None:
        """Add requests, the oldest first."""
        for request in requests:
            self._kinds.setdefault(request.kind, deque(maxlen=MAX_EACH)).append(request)

    def find(
        self, most: int, *, request_id: str = "", app_id: str = "", host_id: str = ""
    ) -> list[WrongRequest]:
        """Return at most `most` requests, the newest first. An empty text means any."""

        def of(kept: Iterable[WrongRequest]) -> Iterator[WrongRequest]:
            for one in kept:
                if (
                    request_id in ("", one.request_id)
                    and app_id in ("", one.app_id)
                    and host_id in ("", one.host_id)
                ):
                    yield one

        found = (one for kept in self._kinds.values() for one in islice(of(reversed(kept)), most))
        return heapq.nlargest(most, found, key=lambda one: one.started)

    def last_cause(self, kind: str, app_id: str) -> str:
        """Return the cause of an app's newest request of this kind, or ""."""
        kept = reversed(self._kinds.get(kind, deque()))
        return next((one.cause for one in kept if one.app_id == app_id), "")
