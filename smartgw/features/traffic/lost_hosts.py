"""Lists the hosts of clusters that do not respond, so that they are unknown instead of gone."""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence

from smartgw.features.apps.queries import get_app
from smartgw.features.hosts.api.hosts import UNKNOWN, HostRow
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState
from smartgw_hosts.protocol.enrollment import Enrollment

_REASON = "cluster_unreachable"


class LostHosts:
    """Remembers the last hosts of each cluster. Without those, its enrollments stand in."""

    def __init__(self) -> None:
        self._last_listed: dict[str, list[Sequence[HostRow]]] = {}
        self._lost: dict[str, Sequence[HostRow]] = {}

    def update(
        self, lists: Mapping[str, Sequence[HostRow]], clusters: Collection[str], state: ConfigState
    ) -> list[Sequence[HostRow]]:
        """Return the hosts of each of the `clusters` that has no gateway in `lists`."""
        listed: dict[str, list[Sequence[HostRow]]] = {}
        for gateway, hosts in lists.items():
            listed.setdefault(gateway.partition("/")[0], []).append(hosts)
        lost = {}
        for cluster in sorted(set(clusters) - listed.keys()):
            if cluster in self._lost:
                lost[cluster] = self._lost[cluster]
            else:
                lost[cluster] = self._hosts_of(cluster, state)
        self._last_listed = listed
        self._lost = lost
        return list(lost.values())

    def _hosts_of(self, cluster: str, state: ConfigState) -> list[HostRow]:
        now = time.time()
        if cluster in self._last_listed:
            rows = (host for hosts in self._last_listed[cluster] for host in hosts)
            return [
                host._replace(state=UNKNOWN, reason=_REASON, detail="", since=now)
                for host in rows
                if not host.has_ended
            ]
        return [
            HostRow(
                host_id=enrollment.host_id,
                gateway=f"{cluster}/",
                state=UNKNOWN,
                reason=_REASON,
                since=now,
                address="",
                version="",
                verified=True,
                apps=tuple(app for app in enrollment.apps if get_app(state, app) is not None),
            )
            for enrollment in _enrollments(state)
            if enrollment.cluster == cluster and (enrollment.expires or now) >= now
        ]


def _enrollments(state: ConfigState) -> Iterable[Enrollment]:
    yield from state.listed_records(ENROLLMENTS, Enrollment)
    for token in state.listed_records(TOKENS, EnrollmentToken):
        yield from token.enrollments
