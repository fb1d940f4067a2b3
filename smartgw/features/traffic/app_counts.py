"""Counts requests by app, for `/metrics/apps`."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from smartgw.base.table_quota import TableQuota
from smartgw.telemetry.model_counts import ModelCounts
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER, UNKNOWN, HostCounts, TrafficCounts

MAX_APPS: Final = 1000
MAX_PAIRS: Final = 1000
"""Maximum number of (app, API key) pairs. Like `MAX_APPS` and `MAX_UPSTREAMS`, it is per tenant."""
MAX_UPSTREAMS: Final = 10_000
"""Maximum number of (app, route, upstream) combinations."""
_RESERVED_PER_TENANT: Final = 16
"""Number of label values of each kind that are guaranteed to every tenant, regardless of other
tenants' usage.
"""
type CallLabels = tuple[str, str, int]
"""App id, caller and status."""


@dataclass(slots=True)
class AppTotals:
    """An app's request counts: in total, by gateway error reason, and by route and upstream."""

    requests: HostCounts = field(default_factory=HostCounts)
    errors: Counter[str] = field(default_factory=Counter)
    upstreams: Counter[tuple[str, str]] = field(default_factory=Counter)
    tenant: str = ""


class AppCounts:
    """Per-app request counters, capped per tenant. Counting starts at the first read.

    Attributes:
        models: Model call metrics, which are collected from startup.
    """

    def __init__(self, tenant_of: Callable[[str], str] = lambda _: "") -> None:
        """Create empty counters. `tenant_of` maps an app ID to its tenant."""
        self._tenant_of = tenant_of
        self._app_quota = TableQuota(MAX_APPS, _RESERVED_PER_TENANT)
        self._pair_quota = TableQuota(MAX_PAIRS, _RESERVED_PER_TENANT)
        self._upstream_quota = TableQuota(MAX_UPSTREAMS, _RESERVED_PER_TENANT)
        self.models = ModelCounts(tenant_of)
        self._enabled = False
        self._apps = {OTHER: AppTotals()}
        # Maps each pair to the tenant whose quota it counts against.
        self._pairs: dict[tuple[str, str], str] = {}
        self._calls: Counter[CallLabels] = Counter()
        self._units: Counter[CallLabels] = Counter()

    def read(self) -> Mapping[str, AppTotals]:
        """Return the counts by app."""
        self._enabled = True
        return dict(self._apps)

    def read_calls(self) -> tuple[Mapping[CallLabels, int], Mapping[CallLabels, int]]:
        """Return the request counts and unit totals by app, caller and status."""
        return dict(self._calls), dict(self._units)

    def add(self, counts: TrafficCounts, is_registered: Callable[[str], bool]) -> None:
        """Add the counts from one reporting interval."""
        self.models.add(counts.models, is_registered)
        if not self._enabled:
            return
        for app_id in [*self._apps]:
            if app_id != OTHER and not is_registered(app_id):
                removed_app = self._apps.pop(app_id)
                self._app_quota.remove(removed_app.tenant)
                self._upstream_quota.remove(removed_app.tenant, len(removed_app.upstreams))
                for pair in [pair for pair in self._pairs if pair[0] == app_id]:
                    self._pair_quota.remove(self._pairs.pop(pair))
                for counter in (self._calls, self._units):
                    for labels in [labels for labels in counter if labels[0] == app_id]:
                        del counter[labels]
        app_ids = {app_id for app_id, _ in chain(counts.hosts, counts.errors)}
        totals = {app_id: self._totals(app_id, is_registered) for app_id in app_ids}
        for (app_id, host_id), host in counts.hosts.items():
            total = totals[app_id].requests
            if host_id:
                total.add(host)
            else:
                total.add_requests(host)
        for (app_id, reason), count in counts.errors.items():
            totals[app_id].errors[reason] += count
        for (app_id, route, upstream), count in counts.upstreams.items():
            if app_id in self._apps:
                # Skip untracked apps, because their label values are unbounded.
                self._count_upstream(self._apps[app_id], (route, upstream), count)
        for (app_id, caller, status, _, _), numbers in counts.calls.items():
            labels = (*self._caller_labels(app_id, caller, is_registered), status)
            self._calls[labels] += numbers[0]
            self._units[labels] += numbers[1]

    def _count_upstream(self, app: AppTotals, labels: tuple[str, str], count: int) -> None:
        if labels not in app.upstreams and not self._upstream_quota.available(app.tenant):
            labels = OTHER, OTHER
        if labels not in app.upstreams:
            self._upstream_quota.add(app.tenant)
        app.upstreams[labels] += count

    def _caller_labels(
        self, app_id: str, caller: str, is_registered: Callable[[str], bool]
    ) -> tuple[str, str]:
        """Return the app and caller labels. Only API keys are labeled individually."""
        if not is_registered(app_id):
            return OTHER, OTHER
        if caller in (ANONYMOUS, UNKNOWN):
            return app_id, caller
        pair = app_id, caller
        # Token and session caller IDs contain a space, which separates the issuer from the subject.
        if " " in caller:
            return app_id, OTHER
        if pair not in self._pairs:
            tenant = self._tenant_of(app_id)
            if not self._pair_quota.available(tenant):
                return app_id, OTHER
            self._pair_quota.add(tenant)
            self._pairs[pair] = tenant
        return pair

    def _totals(self, app_id: str, is_registered: Callable[[str], bool]) -> AppTotals:
        if app_id not in self._apps:
            tenant = self._tenant_of(app_id)
            if not is_registered(app_id) or not self._app_quota.available(tenant):
                return self._apps[OTHER]
            self._app_quota.add(tenant)
            self._apps[app_id] = AppTotals(tenant=tenant)
        return self._apps[app_id]
