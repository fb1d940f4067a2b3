"""Calculates how an event affected the requests around it. All times are in seconds."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

READ = "GET"
WRITE = "POST"
SLOW_SECONDS = 1.0
"""A response that takes longer is not normal, even if it is successful."""
STABLE_SECONDS = 10.0
"""Service has recovered only if it stays normal for this long."""


@dataclass(slots=True)
class Request:
    """A request, which may still be waiting for its response.

    Attributes:
        due: When it was scheduled, so that a stalled client cannot hide a delay.
        region: The region whose app responded, or None unless the request has succeeded.
        error: Why it failed.
    """

    method: str
    due: float
    finished: float = math.inf
    region: str | None = None
    error: str = ""

    @property
    def seconds(self) -> float:
        return self.finished - self.due

    def is_normal(self, region: str) -> bool:
        return self.region == region and self.seconds <= SLOW_SECONDS


@dataclass(frozen=True, slots=True)
class Impact:
    """The figures of one event.

    Attributes:
        recovery: The time until service was normal, or infinity if it did not recover.
        failed_reads: A count, or infinity if all reads were still failing at the end.
        failed_writes: The same for writes.
        slowest: The duration of the slowest successful request.
    """

    recovery: float
    failed_reads: float
    failed_writes: float
    slowest: float


@dataclass(frozen=True, slots=True)
class Observation:
    """The period from an event at `start` until `end`.

    Attributes:
        requests: The client's requests, in the order in which they were due.
        region: The region that should serve the app after the event.
        methods: The methods that should work after the event.
    """

    requests: Sequence[Request]
    start: float
    end: float
    region: str
    methods: Sequence[str] = (READ, WRITE)

    def recovery(self) -> float:
        """Return the time until the first response after which every new request was normal."""
        return max(map(self._recovery, self.methods))

    def impact(self) -> Impact:
        """Return the figures. Call this after all requests have finished."""
        affected = self._affected(READ) + self._affected(WRITE)
        return Impact(
            recovery=self.recovery(),
            failed_reads=self._failures(READ),
            failed_writes=self._failures(WRITE),
            slowest=max((request.seconds for request in affected if request.region), default=0),
        )

    def slow_reads(self) -> Counter[int]:
        """Count the reads that succeeded slowly, by the second in which they were due."""
        return Counter(
            math.floor(request.due - self.start)
            for request in self._affected(READ)
            if request.region and request.seconds > SLOW_SECONDS
        )

    def _affected(self, method: str) -> list[Request]:
        """Return the period's requests, including those that were in flight at its start."""
        return [
            request
            for request in self.requests
            if request.method == method
            and request.finished >= self.start
            and request.due <= self.end
        ]

    def _recovery(self, method: str) -> float:
        requests = self._affected(method)
        first_normal = None
        for request in reversed(requests):
            if not request.is_normal(self.region):
                break
            first_normal = request
        if first_normal is None or self.end - first_normal.due < STABLE_SECONDS:
            return math.inf
        return 0 if first_normal is requests[0] else first_normal.finished - self.start

    def _failures(self, method: str) -> float:
        requests = self._affected(method)
        latest = [request for request in requests if request.due >= self.end - STABLE_SECONDS]
        if not any(request.region for request in latest):
            return math.inf  # A count would show only how long the benchmark waited.
        return sum(request.region is None for request in requests)
