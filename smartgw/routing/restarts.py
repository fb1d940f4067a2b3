"""Decides whether an app without a usable host is restarting, busy or down.

Times are monotonic seconds.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from smartgw.routing.clusters.siblings import SiblingTable
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.snapshot import HostEntry, VirtualHost, in_subset
from smartgw.routing.table import HostUpdate

MAX_OUTAGES: Final = 4_096
_MAX_SIBLING_TABLES: Final = 32


@dataclass(slots=True)
class Outage:
    """The times of the first and the latest request that found no usable host of an app."""

    started: float
    last_request: float


class Restarts:
    """Remembers the hosts that were healthy a moment ago, and how long apps have been unavailable.

    Attributes:
        timeout: how long a restart may take, or 0 if requests never wait for one.
        hosts_of: see `RoutingTable.hosts_of`.
        outages: by app ID. An app's entry is removed when the app serves a request, and not when
            its host becomes healthy, because an app that crashes on startup may open its port.
    """

    def __init__(self) -> None:
        self.timeout = 0.0
        self.hosts_of: Callable[[str, str], Iterable[str]] = lambda _app, _tenant: ()
        self.outages: dict[str, Outage] = {}
        self._departed: dict[str, tuple[HostEntry, float]] = {}
        self._unresponsive: dict[str, tuple[HostEntry, float]] = {}
        self._siblings = SiblingTable({})
        self._former_siblings: deque[tuple[SiblingTable, float]] = deque(maxlen=_MAX_SIBLING_TABLES)

    def siblings_changed(self, siblings: SiblingTable, now: float) -> None:
        """Record a change of the hosts that this gateway reaches through its siblings."""
        self._former_siblings.append((self._siblings, now))
        self._siblings = siblings

    def host_changed(self, before: HostEntry | None, host: HostUpdate, now: float) -> None:
        """Record a change of a host, whose entry in the routing table was `before`."""
        if host.cut or host.drained:
            self.forget(host.host_id)
            return
        if host.unresponsive:
            self._departed.pop(host.host_id, None)
        else:
            self._unresponsive.pop(host.host_id, None)
        if before is not None and not before.drained and not host.routed:
            absent = self._unresponsive if host.unresponsive else self._departed
            absent[host.host_id] = before, now

    def forget(self, host_id: str) -> None:
        """Stop expecting a host to return."""
        self._departed.pop(host_id, None)
        self._unresponsive.pop(host_id, None)

    def has_busy_host(
        self, target: VirtualHost, deployment_id: str, now: float, request_timeout: float
    ) -> bool:
        """Return whether a host of `target` is unresponsive, but may only be busy.

        Slow requests that occupy all workers of an app look like a frozen app, until the time for
        which a request may run is over.
        """
        if not (self.timeout and self._unresponsive):
            return False
        return self._has_host(self._unresponsive, target, deployment_id, now - request_timeout)

    def expects_host(
        self, target: VirtualHost, deployment_id: str, now: float, *, forwarded: bool = False
    ) -> bool:
        """Return whether a request that no host of `target` can serve should wait for one.

        Args:
            deployment_id: the deployment of a model call, or empty.
            forwarded: the request has had its one hop, so the hosts of siblings do not count.
        """
        expected = self._had_host(target, deployment_id, now, forwarded)
        outage = self.outages.get(target.app_id)
        if outage is None or now - outage.last_request >= self.timeout:
            if not expected:
                return False
            if len(self.outages) >= MAX_OUTAGES:
                del self.outages[next(iter(self.outages))]
            outage = self.outages[target.app_id] = Outage(started=now, last_request=now)
        outage.last_request = now
        return expected and now - outage.started < self.timeout

    def would_expect_host(self, target: VirtualHost, deployment_id: str, now: float) -> bool:
        """Predict `expects_host` for a client's request, without recording an outage."""
        outage = self.outages.get(target.app_id)
        is_ongoing = outage is not None and now - outage.last_request < self.timeout
        elapsed = now - outage.started if outage is not None and is_ongoing else 0.0
        return elapsed < self.timeout and self._had_host(target, deployment_id, now, False)

    def has_one_spelling(self, app: VirtualHost, now: float, *, has_peers: bool) -> bool:
        """Return whether no host that removes `/v1` is in sight of an app that has none here.

        Only another gateway, or a host that connects later, can then serve a request. Both check
        again, but an older gateway does not, so there must be some evidence of what it would reach.
        """
        absent = [
            entry
            for host_id in self.hosts_of(app.app_id, app.tenant)
            if (entry := self._departed.get(host_id) or self._unresponsive.get(host_id))
        ]
        if not all(host.one_spelling for host, _ in absent):
            return False
        is_restarting = any(now - left_at < self.timeout for _, left_at in absent)
        return is_restarting or not (has_peers or self._was_at_sibling(app, None, now))

    def _had_host(
        self, target: VirtualHost, deployment_id: str, now: float, forwarded: bool
    ) -> bool:
        # A host that has just stopped is still in the routing table.
        if target.hosts or self._has_host(
            self._departed, target, deployment_id, now - self.timeout
        ):
            return True
        return not forwarded and self._was_at_sibling(target, deployment_id, now)

    def _was_at_sibling(self, target: VirtualHost, deployment_id: str | None, now: float) -> bool:
        subset = target.upstream if isinstance(target.upstream, HostSubset) else None
        recent = [table for table, until in self._former_siblings if now - until < self.timeout]
        tables = [self._siblings, *recent]
        return any(table.serving(target.app_id, subset, deployment_id) for table in tables)

    def _has_host(
        self,
        absent: dict[str, tuple[HostEntry, float]],
        target: VirtualHost,
        deployment_id: str,
        since: float,
    ) -> bool:
        """Return whether a host of `target` has become one of the `absent` hosts after `since`."""
        subset = target.upstream
        group = subset.group if isinstance(subset, HostSubset) else ""
        for host_id in self.hosts_of(target.app_id, target.tenant):
            if host_id not in absent:
                continue
            host, departed_at = absent[host_id]
            selected = not isinstance(subset, HostSubset) or in_subset(host, subset)
            recent = departed_at > since
            if selected and recent and host.deployment in (group, group or deployment_id):
                return True
        return False
