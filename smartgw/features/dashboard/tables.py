"""Sorts and filters the dashboard's app and host tables (contract 17.15).

There may be 100,000 apps, so they are scanned in batches and only the visible rows are built.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Protocol, TypeVar

from smartgw.base.telemetry.problem import Severity
from smartgw.base.telemetry.traffic_counts import HostCounts, median_ms
from smartgw.control.health.traffic import TrafficWatch
from smartgw.control.health.traffic_history import is_failure
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import App
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.state.config_state import ConfigState
from smartgw_hosts.registry.records import HostRecord, HostState

T = TypeVar("T")
R_contra = TypeVar("R_contra", contravariant=True)
Column = Callable[[T], Any]
"""Returns one cell of a row: a string, a number or None."""


class SortableTable(Protocol[R_contra]):
    """A table whose rows can be of any type. Only the visible rows are rendered."""

    @property
    def columns(self) -> Mapping[str, Column[R_contra]]:
        """The sortable columns. The first is the ID, which breaks ties."""

    def urgency(self, row: R_contra) -> tuple[int, str]:
        """Return a key that sorts rows with problems first, then by ID."""

    def matches(self, row: R_contra, text: str) -> bool:
        """Return whether a row contains `text`, which must be lowercase."""


_STATE_RANKS: Final = {HostState.HEALTHY: 2, HostState.DRAINED: 1}


class AppTable:
    """The table of registered and announced apps. Each row is an app ID.

    Args:
        owner: returns the owner cluster of an app.
        severities: the severity of each app's worst problem.
    """

    def __init__(
        self,
        desired: ConfigState | None,
        owner: Callable[[str], str | None],
        hosts: HostMonitor,
        traffic: TrafficWatch,
        severities: Mapping[str, Severity],
    ) -> None:
        self._desired = ConfigState() if desired is None else desired
        self._hosts = hosts
        self._traffic = traffic
        self._severities = severities
        self.columns: Mapping[str, Column[str]] = {
            "app_id": str,
            "state": lambda app_id: (app := get_app(self._desired, app_id)) and app.state.value,
            "problem": lambda app_id: self._severities.get(app_id),
            "owner": owner,
            "healthy": lambda app_id: hosts.host_counts(app_id)[0],
            "hosts": lambda app_id: hosts.host_counts(app_id)[1],
            "requests": lambda app_id: self._total(app_id).requests,
            "failed": self._failed,
            "median_ms": lambda app_id: _median(self._total(app_id)),
            "limit": lambda app_id: (app := get_app(self._desired, app_id)) and app.limit,
        }

    def all(self) -> Iterator[str]:
        """Yield all ids."""
        for app in self._desired.all_of(App):
            yield app.app_id
        for app_id in self._hosts.apps:
            if get_app(self._desired, app_id) is None:
                yield app_id

    def urgency(self, app_id: str) -> tuple[int, str]:
        """See `SortableTable`."""
        if severity := self._severities.get(app_id):
            return severity.rank, app_id
        healthy, known = self._hosts.host_counts(app_id)
        return (5 if healthy == known else 4 if healthy else 3), app_id

    def matches(self, app_id: str, text: str) -> bool:
        """Match against the app's ID, its hostnames and the severity of its problem."""
        app = get_app(self._desired, app_id)
        names = () if app is None else app.claims
        return (
            text in app_id.lower()
            or any(text in name for name in names)
            or text == self._severities.get(app_id)
        )

    def row(self, app_id: str) -> dict[str, Any]:
        """Return the cells of a row."""
        return {name: column(app_id) for name, column in self.columns.items()}

    def _total(self, app_id: str) -> HostCounts:
        return self._traffic.minute(app_id).total()

    def _failed(self, app_id: str) -> int:
        minute = self._traffic.minute(app_id)
        errors = minute.errors.items()
        gateway_errors = sum(count for reason, count in errors if is_failure(reason))
        return minute.total().failed + gateway_errors


class HostTable:
    """The table of hosts. `traffic` supplies the request counts for the last minute."""

    def __init__(self, traffic: TrafficWatch) -> None:
        self._traffic = traffic
        self.columns: Mapping[str, Column[HostRecord]] = {
            "host_id": lambda host: host.host_id,
            "state": lambda host: str(host.state),
            "reason": lambda host: host.reason,
            "since": lambda host: host.since,
            "apps": lambda host: len(host.apps),
            "address": lambda host: host.address,
            "requests": lambda host: self.total(host).requests,
            "failed": lambda host: self.total(host).failed,
            "median_ms": lambda host: _median(self.total(host)),
        }

    def urgency(self, host: HostRecord) -> tuple[int, str]:
        """See `SortableTable`."""
        return _STATE_RANKS.get(host.state, 0), host.host_id

    def matches(self, host: HostRecord, text: str) -> bool:
        """Match against all visible cells."""
        cells = host.host_id, str(host.state), host.reason, host.address, *host.apps
        return any(text in cell.lower() for cell in cells)

    def counts(self, host: HostRecord) -> dict[str, Any]:
        """Return the traffic cells of a row."""
        total = self.total(host)
        return {
            "requests": total.requests,
            "failed": total.failed,
            "median_ms": _median(total),
        }

    def total(self, host: HostRecord) -> HostCounts:
        """Return a host's response counts, summed over all of its apps."""
        total = HostCounts()
        for app_id in host.apps:
            if (counts := self._traffic.minute(app_id).hosts.get(host.host_id)) is not None:
                total.add(counts)
        return total


def _median(counts: HostCounts) -> float | None:
    return round(median_ms(counts.times), 1) if counts.times else None
