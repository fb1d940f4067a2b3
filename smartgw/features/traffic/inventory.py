"""Indexes the hosts and apps of the whole installation, so that listing them is cheap."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from smartgw.features.hosts.api.hosts import UNKNOWN, HostRow
from smartgw.features.hosts.registry.records import HostState

STATE_RANKS: Final[Mapping[str, int]] = {
    HostState.UNHEALTHY: 0,
    HostState.PROVISIONAL: 1,
    HostState.DRAINED: 2,
    HostState.HEALTHY: 3,
}
"""Host states from worst to best."""

HostKey = tuple[str, str]
"""A cluster and a host id."""


@dataclass(slots=True)
class HostCount:
    """A number of hosts, and how many of them are healthy."""

    total: int = 0
    healthy: int = 0
    unknown: int = 0

    def add(self, host: HostRow) -> None:
        """Count a host, unless it was revoked."""
        if host.is_revoked:
            return
        self.unknown += host.state == UNKNOWN
        self.total += 1
        self.healthy += host.state == HostState.HEALTHY

    def as_json(self) -> dict[str, int]:
        """Return a `HostTotals`."""
        unknown = {"unknown": self.unknown} if self.unknown else {}
        return {"total": self.total, "healthy": self.healthy, **unknown}

    def describe(self, *, is_complete: bool) -> str:
        """Say how the hosts are doing. `is_complete` is False if there may be further hosts."""
        not_serving = self.total - self.healthy - self.unknown
        parts = [f"{not_serving:,} not serving"] if not_serving else []
        if self.unknown:
            parts.append(f"{self.unknown:,} in an unknown state")
        if parts:
            return ", ".join(parts)
        if not is_complete:
            return "Some hosts may not be listed"
        return "All are serving" if self.total else "None is connected"


@dataclass(slots=True, eq=False)
class HostIndex:
    """The hosts of all clusters.

    Attributes:
        order: The keys of `hosts`, by host id and then by cluster.
        by_app: The hosts of each app. A host counts only once it has proved its key.
        keys_by_app: The hosts that name each app, including those that have not.
    """

    hosts: dict[HostKey, HostRow] = field(default_factory=dict)
    order: Sequence[HostKey] = ()
    by_app: dict[str, HostCount] = field(default_factory=dict)
    keys_by_app: dict[str, list[HostKey]] = field(default_factory=dict)
    by_cluster: dict[str, HostCount] = field(default_factory=dict)

    def fill(self, rows: Iterable[HostRow]) -> None:
        """Add the hosts that each gateway knows. `order` is not set.

        A tunnel host may be connected to only some gateways of its cluster, so its best state wins.
        """
        for host in rows:
            key = host.cluster, host.host_id
            if key not in self.hosts or state_rank(host) > state_rank(self.hosts[key]):
                self.hosts[key] = host
        by_app: defaultdict[str, HostCount] = defaultdict(HostCount)
        by_cluster: defaultdict[str, HostCount] = defaultdict(HostCount)
        for key, host in self.hosts.items():
            by_cluster[host.cluster].add(host)
            for app_id in host.apps:
                self.keys_by_app.setdefault(app_id, []).append(key)
            for app_id in host.apps if host.is_authenticated else ():
                by_app[app_id].add(host)
        self.by_app = dict(by_app)
        self.by_cluster = dict(by_cluster)


def state_rank(host: HostRow) -> int:
    """Return a number that is higher for better states."""
    return STATE_RANKS.get(host.state, 0)


class AppEntry(NamedTuple):
    """An app in the catalog.

    Attributes:
        tenant: None if the app is not registered.
        text: The names and labels by which a search finds the app.
    """

    app_id: str
    tenant: str | None
    text: str
