"""Stores recent requests for lookup by id, app or host."""

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Set
from itertools import chain, islice
from operator import attrgetter
from typing import Final, NamedTuple

from smartgw.base.errors import ERROR_SPECS

SLOW_REQUEST_SECONDS: Final = 1.0
"""Responses that take at least this many seconds count as failures."""
MAX_REQUESTS_PER_KIND: Final = 1000
"""The limit for each app and kind."""
MAX_FAILURES: Final = 20_000
MAX_SUCCESSES: Final = 10_000
_KEPT_AFTER_EVICTION: Final = 0.95
"""Eviction visits every queue, so it makes room for more than the next request."""
_EXPIRY_INTERVAL_SECONDS: Final = 60.0
FRESH_SECONDS: Final = 10.0
"""Requests that ended this recently share a list that is too short for all of them."""
RETENTION_SECONDS: Final = 7 * 86_400
MAX_PATH: Final = 200
NOT_KEPT: Final = (
    f"A gateway keeps the last {MAX_REQUESTS_PER_KIND:,} requests of each app and reason for up to "
    f"{RETENTION_SECONDS // 86_400} days, and only a sample under load. A restart keeps only "
    "recent failures. For other requests, search the access log for the ID, or look for the time "
    "in the app's outages."
)
OK: Final = "ok"
DISCONNECTED: Final = "disconnected"
APP_REFUSED: Final = "app_refused"
RULE_REFUSED: Final = "rule_refused"
API_REFUSED: Final = "api_refused"
_SUCCESSES: Final = frozenset((OK, DISCONNECTED))
"""The kinds in which nothing went wrong at the gateway or the app."""
MESSAGES: Final = {
    OK: "The request was answered.",
    DISCONNECTED: "The client disconnected before the response.",
    APP_REFUSED: "The app itself returned this status. The gateway let the request through.",
    RULE_REFUSED: "The app's rules or access settings returned this status.",
    API_REFUSED: "The credential is missing or invalid, or does not permit this API call.",
    "app_error": "The app returned this error.",
    "slow": "The response took more than a second.",
    **{reason.value: spec.text for reason, spec in ERROR_SPECS.items()},
}
"""Describes each kind of request."""


class FinishedRequest(NamedTuple):
    """A finished request.

    `started` is a monotonic time. Query strings, bodies and credentials are not stored.

    Attributes:
        kind: The reason of a gateway error, or another key of `MESSAGES`.
        status: The HTTP status, or 0 if the client disconnected before the response.
        app_id, host_id, cluster: Empty if the request did not reach one.
        sender: The cluster that forwarded the request, or empty.
        attempts: The number of hosts and clusters that were tried.
        cause: Why a guard, a login service or a limit failed the request, or empty.
        tenant: The tenant that owned the app at the time, or empty.
        caller: The signed-in user, the ID of the API key, or the user that a failed sign-in form
            named. Otherwise empty.
        sampled: Whether similar requests at about the same time were left out.
        retry_after: The seconds from the end of the request until a limit admits the client, or 0.
        route, upstream: What the rules chose, or a catalog's model and deployment. Otherwise empty.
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
    caller: str = ""
    sampled: bool = False
    retry_after: int = 0
    route: str = ""
    upstream: str = ""

    @property
    def ended(self) -> float:
        """The monotonic time of the last byte."""
        return self.started + self.seconds

    def has_status(self, pattern: str) -> bool:
        """Return whether the status matches a code such as "503", or a class such as "5xx"."""
        return str(self.status).startswith(pattern.rstrip("x"))

    def contains(self, text: str) -> bool:
        """Search the fields that a tenant may see, ignoring case."""
        request = f"{self.method} {self.hostname}{self.path}"
        summary = (
            f"{request} {self.status} {self.kind} {self.client} {self.request_id} {self.caller}"
        )
        return text.lower() in f"{summary} {MESSAGES[self.kind]}".lower()


def is_same_id(pasted: str, request_id: str) -> bool:
    """Compare request IDs regardless of case, and of the period that ends a sentence."""
    return pasted.lower().rstrip(".") == request_id.lower().rstrip(".")


def list_priority(kind: str, age: float, newer: int) -> tuple[bool, int, bool, float]:
    """Return a sort key that puts first the requests that a list should keep.

    Fresh requests take turns by app and kind, so that a busy app cannot hide a quiet one. Older
    requests fill the remaining room, newest first.

    Args:
        age: The seconds since the request ended.
        newer: The number of newer requests of the same app and kind.
    """
    if age > FRESH_SECONDS:
        return True, 0, False, age
    return False, newer, kind in _SUCCESSES, age


type _Key = tuple[str, str, str]
"""A tenant, an app and a kind."""
type _Queues = dict[_Key, list[FinishedRequest]]
"""The most recently active queue is last.

Most queues are short, and a short list takes a tenth of the memory of a deque.
"""


def _evict(queues: _Queues, limit: int) -> None:
    """Enforce a limit by dropping the oldest requests of the largest tenants' longest queues."""
    total = sum(map(len, queues.values()))
    if total <= limit:
        return
    longest: defaultdict[str, list[tuple[int, float, _Key]]] = defaultdict(list)
    for key, stored in queues.items():
        longest[key[0]].append((-len(stored), stored[0].started, key))
    largest = []
    for tenant, heap in longest.items():
        heapq.heapify(heap)
        largest.append((sum(item[0] for item in heap), heap[0][1], tenant))
    heapq.heapify(largest)
    for _ in range(total - int(limit * _KEPT_AFTER_EVICTION)):
        negative_size, _started, tenant = heapq.heappop(largest)
        heap = longest[tenant]
        key = heapq.heappop(heap)[2]
        stored = queues[key]
        del stored[0]
        if stored:
            heapq.heappush(heap, (-len(stored), stored[0].started, key))
        else:
            del queues[key]
        if heap:
            heapq.heappush(largest, (negative_size + 1, heap[0][1], tenant))


def _newest_matches(
    queues: _Queues,
    is_selected: Callable[[_Key], bool],
    is_match: Callable[[FinishedRequest], bool] | None,
    limit: int,
) -> list[list[FinishedRequest]]:
    """Return the newest `limit` matches of each of the `limit` queues that matched last."""
    newest: list[tuple[float, int, list[FinishedRequest]]] = []
    for position, (key, stored) in enumerate(reversed(queues.items())):
        if not is_selected(key):
            continue
        if len(newest) == limit and stored[-1].ended <= newest[0][0]:
            break  # the remaining queues have been idle for even longer
        if is_match is None:
            matches = stored[-limit:]
        else:
            matches = list(islice(filter(is_match, reversed(stored)), limit))[::-1]
        if matches:
            heapq.heappush(newest, (matches[-1].ended, -position, matches))
            if len(newest) > limit:
                heapq.heappop(newest)
    return [matches for _, _, matches in newest]


def _prioritized(
    stored: list[FinishedRequest], now: float
) -> Iterator[tuple[tuple[bool, int, bool, float], float, FinishedRequest]]:
    """Yield the requests of one queue, newest first, behind their sort keys."""
    for newer, request in enumerate(reversed(stored)):
        yield list_priority(request.kind, now - request.ended, newer), -request.started, request


class RecentRequestLog:
    """Stores recent requests. Each app and kind has a queue, so a flood spares the others."""

    def __init__(self) -> None:
        self._failures: _Queues = {}
        self._successes: _Queues = {}
        self._next_expiry = 0.0

    def __iter__(self) -> Iterator[FinishedRequest]:
        return chain(*self._failures.values(), *self._successes.values())

    def add(self, requests: Iterable[FinishedRequest]) -> None:
        """Add requests that ended after those that were added before."""
        for request in sorted(requests, key=attrgetter("ended")):
            queues = self._successes if request.kind in _SUCCESSES else self._failures
            key = request.tenant, request.app_id, request.kind
            stored = queues.pop(key, [])
            queues[key] = stored
            stored.append(request)
            if len(stored) > MAX_REQUESTS_PER_KIND:
                del stored[0]
        _evict(self._failures, MAX_FAILURES)
        _evict(self._successes, MAX_SUCCESSES)

    def restore(self, earlier: Iterable[FinishedRequest]) -> None:
        """Add the requests of an earlier process."""
        requests = [*earlier, *self]
        self._failures = {}
        self._successes = {}
        self.add(requests)

    def disown(self, apps: Set[str], tenants: Set[str]) -> None:
        """Detach requests from deleted apps and tenants, whose names others may take.

        They can still be found by their IDs. Those of a deleted tenant become the platform's.
        """
        for queues in (self._failures, self._successes):
            former = [key for key in queues if key[0] in tenants or key[1] in apps]
            for tenant, app_id, kind in former:
                owner = "" if tenant in tenants else tenant
                detached = queues.pop((tenant, app_id, kind))
                merged = [request._replace(app_id="", tenant=owner) for request in detached]
                merged += queues.get((owner, "", kind), ())
                merged.sort(key=attrgetter("ended"))
                queues[owner, "", kind] = merged[-MAX_REQUESTS_PER_KIND:]
            if former:
                by_activity = sorted(queues.items(), key=lambda item: item[1][-1].ended)
                queues.clear()
                queues.update(by_activity)

    def newest_failures(self, limit: int) -> list[FinishedRequest]:
        """Return up to `limit` failures, which tenants and then their apps share equally."""
        queues = {key: stored.copy() for key, stored in self._failures.items()}
        _evict(queues, limit)
        return list(chain.from_iterable(queues.values()))

    def expire(self, now: float) -> None:
        """Free the room of old requests, such as those of deleted tenants. `now` is monotonic."""
        if now < self._next_expiry:
            return
        self._next_expiry = now + _EXPIRY_INTERVAL_SECONDS
        for queues in (self._failures, self._successes):
            for key, stored in list(queues.items()):
                while stored and stored[0].ended < now - RETENTION_SECONDS:
                    del stored[0]
                if not stored:
                    del queues[key]

    def find(
        self,
        limit: int,
        *,
        now: float = math.inf,
        failed: bool = False,
        request_id: str = "",
        app_id: str = "",
        host_id: str = "",
        status: str = "",
        reason: str = "",
        text: str = "",
        tenants: Collection[str] | None = None,
        period: tuple[float, float] | None = None,
    ) -> list[FinishedRequest]:
        """Return up to `limit` requests, newest first.

        Empty filters match every request, and so does None for `tenants`. `failed` leaves out
        successes. With the monotonic time `now`, `list_priority` decides which requests fit.
        `period` has the earliest and the latest `started`.
        """

        def is_match(request: FinishedRequest) -> bool:
            return (
                (not request_id or is_same_id(request_id, request.request_id))
                and host_id in ("", request.host_id)
                and request.has_status(status)
                and (not text or request.contains(text))
                and (period is None or period[0] <= request.started <= period[1])
            )

        def is_selected(key: _Key) -> bool:
            tenant, app, kind = key
            # Requests without a tenant are the platform's, even if a JWT names the tenant "".
            is_visible = tenants is None or (tenant != "" and tenant in tenants)
            return is_visible and app_id in ("", app) and reason in ("", kind)

        request_filter = is_match if request_id or host_id or status or text or period else None
        candidates: list[list[FinishedRequest]] = []
        for queues in (self._failures,) if failed else (self._failures, self._successes):
            candidates += _newest_matches(queues, is_selected, request_filter, limit)
        merged = heapq.merge(*(_prioritized(stored, now) for stored in candidates))
        found = [match[2] for match in islice(merged, limit)]
        return sorted(found, key=lambda request: request.started, reverse=True)

    def last_cause(self, tenant: str, app_id: str, kind: str) -> str:
        """Return the cause of an app's newest failure of this kind, or ""."""
        stored = self._failures.get((tenant, app_id, kind))
        return stored[-1].cause if stored else ""
