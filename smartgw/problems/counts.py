"""Counts requests by app and host, in the batches in which the access log takes them (17.8)."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from smartgw.problems.requests import WrongRequest

MAX_KEYS: Final = 1000
"""Pairs of app and host, and of app and refused client, between two reports."""
MAX_WRONG: Final = 5000
ANONYMOUS: Final = "(anonymous)"
UNKNOWN: Final = "(unknown)"
OTHER: Final = "(other)"
"""Stand for callers without a credential, with a wrong one, and for those without a row of their
own."""
CallKey = tuple[str, str, int, bool]
"""App id, caller, status, and whether the gateway refused the request for the caller's sake."""
SideKey = tuple[str, int, bool]
"""Id and step of a rollout, and whether a request had its new rules."""


# Without slots, which the compiler gives its classes anyhow and cannot have made for it.


@dataclass(eq=False)
class HostCounts:
    """The requests of one app at one host.

    Attributes:
        failed: answers of the app itself with a status of 500 or more.
        statuses: requests by the first digit of the status, 0 without a response.
        seconds: the sum of the durations in `times`.
        times: requests by duration. In bucket n, the square of the milliseconds has n bits.
    """

    requests: int = 0
    failed: int = 0
    statuses: list[int] = field(default_factory=lambda: [0] * 6)
    seconds: float = 0.0
    times: dict[int, int] = field(default_factory=dict)

    def add(self, other: "HostCounts", sign: int = 1) -> None:
        """Add other counts to these, or subtract them with a `sign` of -1."""
        self.requests += sign * other.requests
        self.failed += sign * other.failed
        self.seconds += sign * other.seconds
        for digit, count in enumerate(other.statuses):
            self.statuses[digit] += sign * count
        times = self.times
        for bucket, count in other.times.items():
            times[bucket] = times.get(bucket, 0) + sign * count

    def add_requests(self, other: "HostCounts") -> None:
        """Add requests that no host of this cluster answered, without failures and durations."""
        self.requests += other.requests
        for digit, count in enumerate(other.statuses):
            self.statuses[digit] += count


@dataclass(eq=False)
class TrafficCounts:
    """The counts of a period.

    Attributes:
        hosts: by app id and host id. The host is "" if none of this cluster answered: then another
            cluster did, or the gateway itself.
        errors: errors of the gateway, by app id and reason.
        forwards: requests that other clusters answered for this one, by cluster.
        refused: requests over the rate limit, by app id and client.
        upstreams: requests by app id, route and upstream, if the app's rules chose these.
        calls: requests, units, and tokens of input, cached input and output, by `CallKey`. Only of
            apps whose records speak of callers or costs.
        wrong: the last requests that went wrong. `add` leaves them out.
        sides: the requests for apps in rollouts, and those that went wrong, by `SideKey`.
    """

    hosts: dict[tuple[str, str], HostCounts] = field(default_factory=dict)
    errors: dict[tuple[str, str], int] = field(default_factory=dict)
    forwards: dict[str, int] = field(default_factory=dict)
    refused: dict[tuple[str, str], int] = field(default_factory=dict)
    upstreams: dict[tuple[str, str, str], int] = field(default_factory=dict)
    calls: dict[CallKey, list[int]] = field(default_factory=dict)
    wrong: deque[WrongRequest] = field(default_factory=lambda: deque(maxlen=MAX_WRONG))
    sides: dict[SideKey, list[int]] = field(default_factory=dict)

    def count(
        self, app_id: str, host_id: str, status: int, duration: float, *, answered: bool = True
    ) -> None:
        """Count a request. `duration` is in seconds. `answered`: the app did so, somewhere."""
        host = self._host((app_id, host_id))
        if host is None:
            return
        host.requests += 1
        host.statuses[status // 100] += 1
        # A WebSocket lasts as long as both sides like, and a client that left waited for nothing.
        if answered and status >= 200:
            if status >= 500:
                host.failed += 1
            host.seconds += duration
            ms = int(duration * 1000)
            bucket = (ms * ms).bit_length()
            host.times[bucket] = host.times.get(bucket, 0) + 1

    def refuse(self, app_id: str, client: str, count: int = 1) -> None:
        """Count requests over the rate limit."""
        _count(self.refused, (app_id, client), count)

    def fail(self, app_id: str, reason: str) -> None:
        """Count an error of the gateway."""
        _count(self.errors, (app_id, reason), 1)

    def choose(self, app_id: str, route: str, upstream: str) -> None:
        """Count a request that got an upstream of a route."""
        _count(self.upstreams, (app_id, route, upstream), 1)

    def call(self, key: CallKey, numbers: list[int]) -> None:
        """Add numbers of `calls`."""
        known = self.calls.get(key)
        if known is None:
            if len(self.calls) >= MAX_KEYS:
                key = (OTHER, OTHER, *key[2:])
            known = self.calls.setdefault(key, [0] * len(numbers))
        for place, number in enumerate(numbers):
            known[place] += number

    def side(self, key: SideKey, requests: int, wrong: int) -> None:
        """Add numbers of `sides`."""
        known = self.sides.setdefault(key, [0, 0])
        known[0] += requests
        known[1] += wrong

    def forward(self, cluster: str, count: int = 1) -> None:
        """Count requests that another cluster answered."""
        self.forwards[cluster] = self.forwards.get(cluster, 0) + count

    def add(self, other: "TrafficCounts") -> "TrafficCounts":
        """Add other counts to these, as far as there is room. Return what was added."""
        added = TrafficCounts()
        for call, numbers in other.calls.items():
            self.call(call, numbers)
        for side, numbers in other.sides.items():
            self.side(side, numbers[0], numbers[1])
        for cluster, forwarded in other.forwards.items():
            self.forward(cluster, forwarded)
        for key, counts in other.hosts.items():
            if (host := self._host(key)) is not None:
                host.add(counts)
                added.hosts[key] = counts
        for mine, theirs, new in (
            (self.refused, other.refused, added.refused),
            (self.errors, other.errors, added.errors),
        ):
            new.update({key: count for key, count in theirs.items() if _count(mine, key, count)})
        for chosen, times in other.upstreams.items():
            if _count(self.upstreams, chosen, times):
                added.upstreams[chosen] = times
        return added

    def _host(self, key: tuple[str, str]) -> HostCounts | None:
        host = self.hosts.get(key)
        if host is None and len(self.hosts) < MAX_KEYS:
            host = self.hosts[key] = HostCounts()
        return host


def _count(counts: dict[Any, int], key: tuple[str, ...], count: int) -> bool:
    """Add a count. Return False if there is no room."""
    if len(counts) >= MAX_KEYS and key not in counts:
        return False
    counts[key] = counts.get(key, 0) + count
    return True


def add_up(counts: dict[str, int], name: str, step: int) -> None:
    """Add `step`. A name whose count is 0 is left out."""
    left = counts.get(name, 0) + step
    if left:
        counts[name] = left
    else:
        counts.pop(name, None)


def median_ms(times: Mapping[int, float]) -> float:
    """Return the median duration in milliseconds."""
    return quantile_ms(times, 0.5)


def quantile_ms(times: Mapping[int, float], share: float) -> float:
    """Return the duration that this share of requests stays below, in milliseconds.

    It is the middle of its bucket, and 0 without requests.
    """
    left = sum(times.values()) * share
    for bucket, count in sorted(times.items()):
        left -= count
        if left <= 0 < count:
            return float(2 ** ((bucket - 0.5) / 2)) if bucket else 0.5
    return 0.0
