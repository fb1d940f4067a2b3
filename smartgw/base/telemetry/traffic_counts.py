"""Counts requests by app and host, in the batches in which the access log takes them (17.8)."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from zlib import crc32

from smartgw.base.table_quota import TableQuota
from smartgw.base.telemetry.failed_requests import WrongRequest
from smartgw.base.telemetry.model_counts import ModelHistograms, ModelLabels

MAX_KEYS: Final = 1000
"""Rows of one tenant in each table of `TrafficCounts`, between two reports."""
MAX_WRONG: Final = 5000
_SECTION_BITS: Final = 1024
_SECTION_BYTES: Final = 64
ANONYMOUS: Final = "(anonymous)"
UNKNOWN: Final = "(unknown)"
OTHER: Final = "(other)"
"""Stand for callers without a credential, with a wrong one, and for those without a row of their
own."""
CallKey = tuple[str, str, int, bool, str]
"""App id, caller, status, whether the gateway rejected the request with a 4xx, and model."""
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
        unanswered: requests that a host received but did not respond to, by app id and host id.
        upstreams: requests by app id, route and upstream, if the app's rules chose these.
        calls: requests, units, input, cached input and output tokens, calls with an estimated cost,
            and the cost, by `CallKey`. Only for apps that identify callers or have budgets.
        models: the histograms of model calls.
        wrong: the last requests that went wrong. `add` leaves them out.
        sections: by app id, the `section_bit` of some served requests.
        sides: the requests for apps in rollouts, and those that went wrong, by `SideKey`.
        tenants: the tenant of each counted app. It stays empty if there is only one tenant.
        quotas: the rows that each tenant holds, by the name of the table.
    """

    hosts: dict[tuple[str, str], HostCounts] = field(default_factory=dict)
    errors: dict[tuple[str, str], int] = field(default_factory=dict)
    forwards: dict[str, int] = field(default_factory=dict)
    refused: dict[tuple[str, str], int] = field(default_factory=dict)
    unanswered: dict[tuple[str, str], int] = field(default_factory=dict)
    upstreams: dict[tuple[str, str, str], int] = field(default_factory=dict)
    calls: dict[CallKey, list[int]] = field(default_factory=dict)
    models: dict[ModelLabels, ModelHistograms] = field(default_factory=dict)
    wrong: deque[WrongRequest] = field(default_factory=lambda: deque(maxlen=MAX_WRONG))
    sections: dict[str, int] = field(default_factory=dict)
    sides: dict[SideKey, list[int]] = field(default_factory=dict)
    tenants: dict[str, str] = field(default_factory=dict)
    quotas: dict[str, TableQuota] = field(default_factory=dict)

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

    def serve(self, app_id: str, sections: int) -> None:
        """Record the `section_bit` of requests that an app has served."""
        if app_id in self.sections or self._take_row("sections", app_id):
            self.sections[app_id] = self.sections.get(app_id, 0) | sections

    def refuse(self, app_id: str, client: str, count: int = 1) -> None:
        """Count requests over the rate limit."""
        self._count("refused", self.refused, (app_id, client), count)

    def fail(self, app_id: str, reason: str) -> None:
        """Count an error of the gateway."""
        self._count("errors", self.errors, (app_id, reason), 1)

    def count_unanswered(self, app_id: str, host_id: str) -> None:
        """Count a request that a host did not respond to, in addition to `count`."""
        self._count("unanswered", self.unanswered, (app_id, host_id), 1)

    def choose(self, app_id: str, route: str, upstream: str) -> None:
        """Count a request that got an upstream of a route."""
        self._count("upstreams", self.upstreams, (app_id, route, upstream), 1)

    def call(self, key: CallKey, numbers: list[int]) -> None:
        """Add numbers of `calls`."""
        known = self.calls.get(key)
        if known is None:
            app_id, _, status, refused, model = key
            if not self._take_row("calls", app_id):
                # Usage is billed, so it stays with its app. Keeping only the class of the status
                # limits these rows to a few per app.
                key = (app_id, OTHER, status // 100 * 100, refused, model)
                if model and key not in self.calls and not self._take_row("call_models", app_id):
                    key = (app_id, OTHER, key[2], refused, OTHER)
            known = self.calls.setdefault(key, [0] * len(numbers))
        for place, number in enumerate(numbers):
            known[place] += number

    def model_histograms(self, labels: ModelLabels) -> ModelHistograms:
        """Return the histograms in which to count calls with these labels."""
        if labels not in self.models and not self._take_row("models", labels.app_id):
            labels = labels.overflow()
        if labels not in self.models:
            self.models[labels] = ModelHistograms()
        return self.models[labels]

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
        self.tenants.update(other.tenants)
        for call, numbers in other.calls.items():
            self.call(call, numbers)
        for labels, histograms in other.models.items():
            self.model_histograms(labels).add(histograms)
        for side, numbers in other.sides.items():
            self.side(side, numbers[0], numbers[1])
        for app_id, sections in other.sections.items():
            self.serve(app_id, sections)
        for cluster, forwarded in other.forwards.items():
            self.forward(cluster, forwarded)
        for key, counts in other.hosts.items():
            if (host := self._host(key)) is not None:
                host.add(counts)
                added.hosts[key] = counts
        for table, mine, theirs, new in (
            ("refused", self.refused, other.refused, added.refused),
            ("errors", self.errors, other.errors, added.errors),
            ("unanswered", self.unanswered, other.unanswered, added.unanswered),
        ):
            for key, count in theirs.items():
                if self._count(table, mine, key, count):
                    new[key] = count
        for chosen, times in other.upstreams.items():
            if self._count("upstreams", self.upstreams, chosen, times):
                added.upstreams[chosen] = times
        return added

    def _host(self, key: tuple[str, str]) -> HostCounts | None:
        host = self.hosts.get(key)
        if host is None and self._take_row("hosts", key[0]):
            host = self.hosts[key] = HostCounts()
        return host

    def _count(self, table: str, counts: dict[Any, int], key: tuple[str, ...], count: int) -> bool:
        """Add a count whose key begins with an app id. Return False if there is no room."""
        if key not in counts and not self._take_row(table, key[0]):
            return False
        counts[key] = counts.get(key, 0) + count
        return True

    def _take_row(self, table: str, app_id: str) -> bool:
        """Charge a new row to the tenant of an app. Return False if its share is used up."""
        quota = self.quotas.get(table)
        if quota is None:
            quota = TableQuota(MAX_KEYS)
            self.quotas[table] = quota
        tenant = self.tenants.get(app_id, "")
        if not quota.available(tenant):
            return False
        quota.add(tenant)
        return True


def section_bit(method: bytes, target: bytes) -> int:
    """Return the bit that stands for a method and the first segment of a path in a bit set."""
    segment = target[1:_SECTION_BYTES].partition(b"?")[0].partition(b"/")[0]
    return 1 << (crc32(method + b"/" + segment) % _SECTION_BITS)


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
