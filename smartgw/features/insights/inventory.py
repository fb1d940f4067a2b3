"""Indexes the hosts and apps of the whole installation, so that listing them is cheap."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from smartgw.features.apps.records import App
from smartgw.state.config_state import ConfigState, record_of
from smartgw_hosts.registry.records import HostState

STATE_RANKS: Final[Mapping[str, int]] = {
    HostState.UNHEALTHY: 0,
    HostState.PROVISIONAL: 1,
    HostState.DRAINED: 2,
    HostState.HEALTHY: 3,
}
"""Host states from worst to best."""

HostKey = tuple[str, str]
"""A cluster and a host id."""


class HostRow(NamedTuple):
    """A host as one gateway sees it. `since` is in Unix seconds."""

    host_id: str
    state: str
    reason: str
    since: float
    address: str | None
    version: str
    verified: bool
    apps: tuple[str, ...]

    @property
    def is_authenticated(self) -> bool:
        """Whether the host has proved its key.

        A tunnel host does so when it connects, even if it has never reached its app.
        """
        return self.verified or self.address is None


@dataclass(slots=True)
class HostCount:
    """A number of hosts, and how many of them are healthy."""

    total: int = 0
    healthy: int = 0

    def add(self, host: HostRow) -> None:
        """Count a host."""
        self.total += 1
        self.healthy += host.state == HostState.HEALTHY

    def as_json(self) -> dict[str, int]:
        """Return the counts as a JSON object."""
        return {"total": self.total, "healthy": self.healthy}


@dataclass(slots=True, eq=False)
class HostIndex:
    """The hosts of all clusters.

    Attributes:
        order: The keys of `hosts`, by host id and then by cluster.
        by_app: The hosts of each app. A host counts only once it has proved its key.
    """

    hosts: dict[HostKey, HostRow] = field(default_factory=dict)
    order: Sequence[HostKey] = ()
    by_app: dict[str, HostCount] = field(default_factory=dict)
    by_cluster: dict[str, HostCount] = field(default_factory=dict)

    def fill(self, by_gateway: Mapping[str, Iterable[HostRow]]) -> Iterator[None]:
        """Add the hosts that each gateway knows, yielding between hosts. `order` is not set.

        A tunnel host may be connected to only some gateways of its cluster, so its best state wins.
        """
        for name, hosts in by_gateway.items():
            cluster = name.partition("/")[0]
            for host in hosts:
                known = self.hosts.get((cluster, host.host_id))
                if known is None or state_rank(host) > state_rank(known):
                    self.hosts[cluster, host.host_id] = host
                yield
        by_app: defaultdict[str, HostCount] = defaultdict(HostCount)
        by_cluster: defaultdict[str, HostCount] = defaultdict(HostCount)
        for (cluster, _), host in self.hosts.items():
            by_cluster[cluster].add(host)
            for app_id in host.apps if host.is_authenticated else ():
                by_app[app_id].add(host)
            yield
        self.by_app = dict(by_app)
        self.by_cluster = dict(by_cluster)


def state_rank(host: HostRow) -> int:
    """Return a number that is higher for better states."""
    return STATE_RANKS.get(host.state, 0)


class AppEntry(NamedTuple):
    """An app in the catalog.

    Attributes:
        tenant: None if the app is not registered.
        text: The lowercase names by which a search finds the app.
    """

    app_id: str
    tenant: str | None
    text: str


def registered_apps(state: ConfigState) -> Iterator[AppEntry | None]:
    """Yield each registered app, and None for each other record."""
    for stored in state.records.values():
        app = record_of(stored)
        if isinstance(app, App):
            text = "\n".join((app.app_id.lower(), *app.claims))
            yield AppEntry(app.app_id, app.effective_tenant, text)
        else:
            yield None
