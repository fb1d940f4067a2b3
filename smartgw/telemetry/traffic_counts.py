"""Counts requests by app and host, in the same batches as the access log."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from smartgw.base.table_quota import TableQuota
from smartgw.telemetry.app_outcomes import Outcomes
from smartgw.telemetry.model_counts import CallReport, ModelHistograms, ModelLabels
from smartgw.telemetry.recent_requests import RecentRequestLog
from smartgw.telemetry.usage_row import MeteredUsage

MAX_KEYS: Final = 1000
"""The maximum number of rows per tenant in each `TrafficCounts` table between two reports."""
ANONYMOUS: Final = "(anonymous)"
UNKNOWN: Final = "(unknown)"
OTHER: Final = "(other)"
"""Placeholder names for callers with no credential, with an invalid credential, or over the row
limit.
"""
CallKey = tuple[str, str, int, bool, str]
"""App id, caller, status, whether the gateway rejected the request with a 4xx, and model."""
VariantKey = tuple[str, int, bool]
"""Rollout id, step, and whether the request used the new rules."""


# No `slots=True`: mypyc does not support it, and compiled classes have fixed attributes anyway.


@dataclass(eq=False)
class HostCounts:
    """Request counts for one app on one host.

    Attributes:
        statuses: Requests by the first digit of the status, or 0 if there was no response.
        seconds: The sum of the durations in `times`.
        times: A latency histogram. In bucket n, the square of the milliseconds has n bits.
    """

    requests: int = 0
    statuses: list[int] = field(default_factory=lambda: [0] * 6)
    seconds: float = 0.0
    times: dict[int, int] = field(default_factory=dict)

    def count(self, status: int, duration: float, answered: bool) -> None:
        """Count a request. See `TrafficCounts.count`."""
        self.requests += 1
        self.statuses[status // 100] += 1
        # The duration of a WebSocket or of an abandoned request says nothing about latency.
        if answered and status >= 200:
            self.seconds += duration
            ms = int(duration * 1000)
            bucket = (ms * ms).bit_length()
            self.times[bucket] = self.times.get(bucket, 0) + 1

    def add(self, other: HostCounts) -> None:
        """Add other counts to these."""
        self.requests += other.requests
        self.seconds += other.seconds
        for digit, count in enumerate(other.statuses):
            self.statuses[digit] += count
        times = self.times
        for bucket, count in other.times.items():
            times[bucket] = times.get(bucket, 0) + count

    def add_requests(self, other: HostCounts) -> None:
        """Add requests that no local host served, ignoring their durations."""
        self.requests += other.requests
        for digit, count in enumerate(other.statuses):
            self.statuses[digit] += count


@dataclass(eq=False)
class TrafficCounts:
    """Traffic counts for one reporting period.

    Attributes:
        hosts: Requests by app id and host id. The host is "" if another cluster or the gateway
            itself responded.
        errors: Gateway errors by app id and reason.
        returned: The part of each row of `errors` that went back to a forwarding gateway, which
            then tried elsewhere or counted an error of its own.
        forwards: Requests served by other clusters, by cluster.
        refused: Rate-limited requests by app id and client.
        unanswered: Requests that a host received but did not respond to, by app id and host id.
        upstreams: Requests by app id, route and upstream, for apps with routing rules.
        calls: Requests, units, input, cached input and output tokens, calls with an estimated
            cost, and the cost, by `CallKey`. For the metrics of apps with callers or budgets.
        usage: What `UsageMeter` has counted. The same labels can appear more than once.
        models: The histograms of model calls.
        deployments: Calls by catalog, model and deployment id, timed until the first token.
        recent_requests: The most recent requests. `add` does not merge them.
        variants: Total and failed requests for apps in rollouts, by `VariantKey`.
        tenants: The tenant of each counted app. It stays empty if there is only one tenant.
        quotas: The rows that each tenant holds, by table name.
        received: The part of each row of `hosts` that other clusters forwarded to this gateway.
        outcomes: What this gateway's own clients got, by app id.
        visited: The apps that sleep or expire, and have had an open request.
    """

    hosts: dict[tuple[str, str], HostCounts] = field(default_factory=dict)
    errors: dict[tuple[str, str], int] = field(default_factory=dict)
    returned: dict[tuple[str, str], int] = field(default_factory=dict)
    forwards: dict[str, int] = field(default_factory=dict)
    refused: dict[tuple[str, str], int] = field(default_factory=dict)
    unanswered: dict[tuple[str, str], int] = field(default_factory=dict)
    upstreams: dict[tuple[str, str, str], int] = field(default_factory=dict)
    calls: dict[CallKey, list[int]] = field(default_factory=dict)
    models: dict[ModelLabels, ModelHistograms] = field(default_factory=dict)
    recent_requests: RecentRequestLog = field(default_factory=RecentRequestLog)
    variants: dict[VariantKey, list[int]] = field(default_factory=dict)
    tenants: dict[str, str] = field(default_factory=dict)
    quotas: dict[str, TableQuota] = field(default_factory=dict)
    received: dict[tuple[str, str], HostCounts] = field(default_factory=dict)
    deployments: dict[tuple[str, str, str], HostCounts] = field(default_factory=dict)
    usage: list[MeteredUsage] = field(default_factory=list)
    outcomes: dict[str, Outcomes] = field(default_factory=dict)
    visited: set[str] = field(default_factory=set)

    def count(
        self,
        app_id: str,
        host_id: str,
        status: int,
        duration: float,
        *,
        answered: bool = True,
        from_peer: bool = False,
    ) -> None:
        """Count a request.

        Args:
            duration: In seconds.
            answered: The app responded.
            from_peer: Another cluster forwarded the request.
        """
        key = (app_id, host_id)
        host = self._host(key)
        if host is None:
            return
        host.count(status, duration, answered)
        if from_peer:
            self._received(key).count(status, duration, answered)

    def outcomes_of(self, app_id: str) -> Outcomes:
        """Return a row of `outcomes`, which is discarded if the table is full."""
        outcomes = self.outcomes.get(app_id)
        if outcomes is None:
            outcomes = Outcomes()
            if self._take_row("outcomes", app_id):
                self.outcomes[app_id] = outcomes
        return outcomes

    def count_rate_limited(self, app_id: str, client: str) -> None:
        """Count a request over the rate limit."""
        self._count("refused", self.refused, (app_id, client), 1)

    def count_error(self, app_id: str, reason: str, *, for_sender: bool = False) -> None:
        """Count a gateway error. For `for_sender`, see `returned`."""
        self._count("errors", self.errors, (app_id, reason), 1)
        if for_sender:
            self._count("returned", self.returned, (app_id, reason), 1)

    def count_unanswered(self, app_id: str, host_id: str) -> None:
        """Count a request that a host did not respond to, in addition to `count`."""
        self._count("unanswered", self.unanswered, (app_id, host_id), 1)

    def count_upstream(self, app_id: str, route: str, upstream: str) -> None:
        """Count a request that a route sent to an upstream."""
        self._count("upstreams", self.upstreams, (app_id, route, upstream), 1)

    def count_call(self, key: CallKey, numbers: list[int]) -> None:
        """Add usage numbers to a row of `calls`."""
        row = self.calls.get(key)
        if row is None:
            app_id, _, status, refused, model = key
            if not self._take_row("calls", app_id):
                # Reducing the status to its class limits the overflow rows to a few per app.
                key = (app_id, OTHER, status // 100 * 100, refused, model)
                if model and key not in self.calls and not self._take_row("call_models", app_id):
                    key = (app_id, OTHER, key[2], refused, OTHER)
            row = self.calls.setdefault(key, [0] * len(numbers))
        for index, number in enumerate(numbers):
            row[index] += number

    def model_histograms(self, labels: ModelLabels) -> ModelHistograms:
        """Return the histograms in which to count calls with these labels."""
        if labels not in self.models and not self._take_row("models", labels.app_id):
            labels = labels.overflow()
        if labels not in self.models:
            self.models[labels] = ModelHistograms()
        return self.models[labels]

    def count_deployments(self, app_id: str, report: CallReport) -> None:
        """Count a call at each deployment that it was sent to, as a 5xx wherever it failed."""
        for deployment_id in report.abandoned:
            self._deployment((app_id, report.model, deployment_id)).count(500, 0.0, answered=False)
        if report.deployment:
            seconds = report.time_to_first_token
            self._deployment((app_id, report.model, report.deployment)).count(
                500 if report.failed else 200, seconds or 0.0, answered=seconds is not None
            )

    def count_variant(self, key: VariantKey, requests: int, failed: int) -> None:
        """Count requests and failures for a rollout variant."""
        row = self.variants.setdefault(key, [0, 0])
        row[0] += requests
        row[1] += failed

    def count_forward(self, cluster: str, count: int = 1) -> None:
        """Count requests that another cluster served."""
        self.forwards[cluster] = self.forwards.get(cluster, 0) + count

    def add(self, other: TrafficCounts) -> None:
        """Merge other counts into these, within the row limits."""
        self.tenants.update(other.tenants)
        for call, numbers in other.calls.items():
            self.count_call(call, numbers)
        self.usage += other.usage
        self.visited |= other.visited
        for labels, histograms in other.models.items():
            self.model_histograms(labels).add(histograms)
        for deployment, counts in other.deployments.items():
            self._deployment(deployment).add(counts)
        for side, numbers in other.variants.items():
            self.count_variant(side, numbers[0], numbers[1])
        for cluster, forwarded in other.forwards.items():
            self.count_forward(cluster, forwarded)
        for key, counts in other.hosts.items():
            if (host := self._host(key)) is not None:
                host.add(counts)
                if (received := other.received.get(key)) is not None:
                    self._received(key).add(received)
        for app_id, outcomes in other.outcomes.items():
            self.outcomes_of(app_id).add(outcomes)
        for key, count in other.refused.items():
            self._count("refused", self.refused, key, count)
        for key, count in other.errors.items():
            self._count("errors", self.errors, key, count)
        for key, count in other.returned.items():
            self._count("returned", self.returned, key, count)
        for key, count in other.unanswered.items():
            self._count("unanswered", self.unanswered, key, count)
        for chosen, count in other.upstreams.items():
            self._count("upstreams", self.upstreams, chosen, count)

    def _host(self, key: tuple[str, str]) -> HostCounts | None:
        host = self.hosts.get(key)
        if host is None and self._take_row("hosts", key[0]):
            host = self.hosts[key] = HostCounts()
        return host

    def _deployment(self, key: tuple[str, str, str]) -> HostCounts:
        """Return a row of `deployments`, which is discarded if the table is full."""
        counts = self.deployments.get(key)
        if counts is None:
            counts = HostCounts()
            if self._take_row("deployments", key[0]):
                self.deployments[key] = counts
        return counts

    def _received(self, key: tuple[str, str]) -> HostCounts:
        counts = self.received.get(key)
        if counts is None:
            counts = HostCounts()
            self.received[key] = counts
        return counts

    def _count(self, table: str, counts: dict[Any, int], key: tuple[str, ...], count: int) -> None:
        """Increment a count whose key starts with an app id, unless the table is full."""
        if key in counts or self._take_row(table, key[0]):
            counts[key] = counts.get(key, 0) + count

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


def adjust_count(counts: dict[str, int], name: str, step: int) -> None:
    """Add `step` to a count, and remove the entry when it reaches zero."""
    total = counts.get(name, 0) + step
    if total:
        counts[name] = total
    else:
        counts.pop(name, None)


def quantile_ms(times: Mapping[int, float], quantile: float) -> float:
    """Return a latency quantile in milliseconds.

    The result is the midpoint of the quantile's bucket, or 0 if there are no requests.
    """
    remaining = sum(times.values()) * quantile
    for bucket, count in sorted(times.items()):
        remaining -= count
        if remaining <= 0 < count:
            return float(2 ** ((bucket - 0.5) / 2)) if bucket else 0.5
    return 0.0
