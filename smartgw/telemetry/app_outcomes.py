"""Summarizes what an app's clients got, in a form that adds up across workers and gateways.

Times are ages in seconds, because the clocks of gateways may differ.
"""

import zlib
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from smartgw.base.errors import Reason

ABANDONED: Final = "abandoned"
"""The reason of a request whose client waited for a response, and gave up."""
APP_ERROR: Final = "app_error"
"""The reason of a request that the app answered with a 5xx status."""
CAUSED_BY_URL: Final = frozenset(
    (
        ABANDONED,
        APP_ERROR,
        Reason.PEER_TIMEOUT,
        Reason.UPSTREAM_MALFORMED,
        Reason.UPSTREAM_RESET,
        Reason.UPSTREAM_TIMEOUT,
    )
)
"""The failures that a working app can have for one of its URLs."""
NEVER: Final = 1e9
"""The age of something that has not happened."""
_MAX_PATHS: Final = 8


def path_digest(target: bytes) -> int:
    """Return a small number that stands for the path of a request target."""
    return zlib.crc32(target.partition(b"?")[0]) & 0xFFFF


HOME_PAGE: Final = path_digest(b"/")


@dataclass
class RequestGroup:
    """Requests that ended in the same way.

    Attributes:
        paths: The digests of a few of their paths.
        seconds: The longest duration.
        oldest, newest: The ages of the first and the last request.
        request_id: The ID of the last failed request.
    """

    count: int = 0
    paths: set[int] = field(default_factory=set)
    seconds: float = 0.0
    oldest: float = 0.0
    newest: float = NEVER
    request_id: str = ""

    def describe(self, target: bytes, seconds: float) -> None:
        """Record the path and the duration of a request that has just ended."""
        if len(self.paths) < _MAX_PATHS:
            self.paths.add(path_digest(target))
        self.seconds = max(self.seconds, seconds)
        self.newest = 0.0

    def add(self, other: RequestGroup, age: float = 0.0) -> None:
        """Add requests that were summarized `age` seconds ago."""
        self.count += other.count
        self.paths.update(islice(other.paths - self.paths, _MAX_PATHS - len(self.paths)))
        self.seconds = max(self.seconds, other.seconds)
        self.oldest = max(self.oldest, other.oldest + age)
        if other.newest + age <= self.newest:
            self.newest = other.newest + age
            self.request_id = other.request_id


@dataclass
class Outcomes:
    """The outcomes of an app's requests, counted at the gateway that the client connected to.

    Attributes:
        served: Responses below 500. If there are none, it may describe an earlier one.
        failed: The failures by reason: a gateway error, `APP_ERROR` or `ABANDONED`.
        intended: The 5xx responses that somebody has configured, such as a maintenance page or the
            refusals of a suspended app. They are part of its outages, but not of its status.
    """

    served: RequestGroup = field(default_factory=RequestGroup)
    failed: dict[str, RequestGroup] = field(default_factory=dict)
    intended: int = 0

    def failures(self, reason: str) -> RequestGroup:
        """Return the entry in which failures with this reason are counted."""
        if reason not in self.failed:
            self.failed[reason] = RequestGroup()
        return self.failed[reason]

    def add(self, other: Outcomes, age: float = 0.0) -> None:
        """Add outcomes that were summarized `age` seconds ago."""
        self.served.add(other.served, age)
        self.intended += other.intended
        for reason, requests in other.failed.items():
            self.failures(reason).add(requests, age)

    @property
    def failure_rate(self) -> float:
        """The fraction of requests that failed."""
        failed = sum(requests.count for requests in self.failed.values())
        return failed / max(1, failed + self.served.count)
