"""Stores recent failed requests for lookup by id, app or host."""

import heapq
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple

from smartgw.base.errors import ERROR_SPECS

SLOW_REQUEST_SECONDS: Final = 1.0
"""Responses that take at least this many seconds are recorded even if they succeed."""
MAX_REQUESTS_PER_KIND: Final = 1000
MAX_REQUESTS: Final = 20_000
"""The limit for all tenants and kinds together."""
RETENTION_SECONDS: Final = 7 * 86_400
MAX_PATH: Final = 200
MESSAGES: Final = {
    "app_error": "The app returned this error.",
    "slow": "The response took more than a second.",
    **{reason.value: spec.text for reason, spec in ERROR_SPECS.items()},
}
"""Describes each kind of failed request."""


class FailedRequest(NamedTuple):
    """A request that failed, was rejected or was slow.

    `started` is a monotonic time. Query strings, bodies and credentials are not stored.

    Attributes:
        kind: The reason of a gateway error, or else `app_error` or `slow`.
        status: The HTTP status, or 0 if the client disconnected before the response.
        app_id, host_id, cluster: Empty if the request did not reach one.
        sender: The cluster that forwarded the request, or empty.
        attempts: The number of hosts and clusters that were tried.
        cause: Why a login service or a route's rate limit failed the request, or empty.
        tenant: The tenant that owned the app at the time, or empty.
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
    tenant: str = ""

    def has_status(self, pattern: str) -> bool:
        """Return whether the status matches a code such as "503", or a class such as "5xx"."""
        return str(self.status).startswith(pattern.rstrip("x"))

    def contains(self, text: str) -> bool:
        """Search the fields that a tenant may see, ignoring case."""
        request = f"{self.method} {self.hostname}{self.path}"
        summary = f"{request} {self.status} {self.kind} {self.client} {self.request_id}"
        return text.lower() in f"{summary} {MESSAGES[self.kind]}".lower()


class FailedRequestLog:
    """Stores recent requests. Each tenant and kind has a queue, so a flood spares the others."""

    def __init__(self) -> None:
        self._requests: dict[tuple[str, str], deque[FailedRequest]] = {}

    def __iter__(self) -> Iterator[FailedRequest]:
        return chain.from_iterable(self._requests.values())

    def add(self, requests: Iterable[FailedRequest]) -> None:
        """Add requests, oldest first."""
        for request in requests:
            key = request.tenant, request.kind
            if key not in self._requests:
                self._requests[key] = deque(maxlen=MAX_REQUESTS_PER_KIND)
            self._requests[key].append(request)
        if (excess := sum(map(len, self._requests.values())) - MAX_REQUESTS) > 0:
            self._evict(excess)

    def _evict(self, count: int) -> None:
        """Remove `count` requests, each time the oldest one of the longest queue."""
        longest = [(-len(stored), stored[0].started, key) for key, stored in self._requests.items()]
        heapq.heapify(longest)
        for _ in range(count):
            key = heapq.heappop(longest)[2]
            stored = self._requests[key]
            stored.popleft()
            if stored:
                heapq.heappush(longest, (-len(stored), stored[0].started, key))
            else:
                del self._requests[key]

    def expire(self, now: float) -> None:
        """Free the room of old requests, such as those of deleted tenants. `now` is monotonic."""
        for (tenant, kind), stored in list(self._requests.items()):
            while stored and stored[0].started + stored[0].seconds < now - RETENTION_SECONDS:
                stored.popleft()
            if not stored:
                del self._requests[tenant, kind]

    def find(
        self,
        limit: int,
        *,
        request_id: str = "",
        app_id: str = "",
        host_id: str = "",
        status: str = "",
        reason: str = "",
        text: str = "",
        tenants: Collection[str] | None = None,
    ) -> list[FailedRequest]:
        """Return up to `limit` requests, newest first.

        Empty filters match every request, and so does None for `tenants`.
        """

        def matching(requests: Iterable[FailedRequest]) -> Iterator[FailedRequest]:
            for request in requests:
                if (
                    request_id in ("", request.request_id)
                    and app_id in ("", request.app_id)
                    and host_id in ("", request.host_id)
                    and request.has_status(status)
                    and (not text or request.contains(text))
                ):
                    yield request

        matches = (
            request
            for (tenant, kind), requests in self._requests.items()
            if reason in ("", kind) and (tenants is None or tenant in tenants)
            for request in islice(matching(reversed(requests)), limit)
        )
        return heapq.nlargest(limit, matches, key=lambda request: request.started)

    def last_cause(self, kind: str, app_id: str) -> str:
        """Return the cause of an app's newest request of this kind, or ""."""
        return next((request.cause for request in self.find(1, app_id=app_id, reason=kind)), "")
