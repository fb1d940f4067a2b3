"""The API representation of a host, and the operation that returns its details."""

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Self

from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import Endpoints, Reply, endpoint
from smartgw.control.api.relay import ReadCall
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.control.live_status import Statuses
from smartgw.features.hosts.api.models import HostDetail
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw_hosts.protocol.messages import RejectionReason
from smartgw_hosts.protocol.release import is_outdated
from smartgw_hosts.tunnel.inventory import MAX_PROBLEMS, split_host_id
from smartgw_hosts.version import own_release

UNKNOWN: Final = "unknown"
"""The state of a host whose cluster does not respond."""


class HostRow(NamedTuple):
    """A host as one gateway sees it. `since` is in Unix seconds."""

    host_id: str
    gateway: str
    state: str
    reason: str
    since: float
    address: str | None
    version: str
    verified: bool
    apps: tuple[str, ...]
    region: str = ""
    detail: str = ""
    pending_address: str | None = None
    pending_reason: str = ""
    refused_apps: tuple[tuple[str, str], ...] = ()
    label_problems: tuple[str, ...] = ()
    release: str = ""

    @classmethod
    def of(cls, host: HostRecord, gateway: str, dialed: TunneledHosts) -> Self:
        """Return the row of a host that this gateway, named `cluster/id`, knows."""
        agent = dialed.agents.get(host.host_id)
        problems = () if agent is None else agent.problems[:MAX_PROBLEMS]
        return cls(
            host_id=host.host_id,
            gateway=gateway,
            state=str(host.state),
            reason=host.reason,
            since=round(host.since + time.time() - time.monotonic(), 1),
            address=None if split_host_id(host.host_id)[0] in dialed else host.address,
            version=host.version,
            verified=host.verified_at is not None,
            apps=host.apps,
            region=host.region,
            release=host.release,
            detail=host.detail,
            pending_address=host.pending_address,
            pending_reason=host.pending_reason,
            refused_apps=host.refused_apps,
            label_problems=tuple(f"{problem.source}: {problem.message}" for problem in problems),
        )

    @property
    def cluster(self) -> str:
        """The host's cluster, which is that of its gateway."""
        return self.gateway.partition("/")[0]

    @property
    def is_authenticated(self) -> bool:
        """Whether the host has proved its key.

        A tunnel host does so when it connects, even if it has never reached its app.
        """
        return self.verified or self.address is None

    @property
    def is_revoked(self) -> bool:
        """Whether the host has lost its enrollment."""
        return (self.state, self.reason) == (HostState.UNHEALTHY, RejectionReason.NOT_ENROLLED)

    @property
    def has_ended(self) -> bool:
        """Whether the host was revoked or has left on purpose, and so needs no attention."""
        return self.is_revoked or self.reason == "left"

    def condition(self, *, is_avoided: bool) -> str:
        """Return the one word that describes the host to people."""
        if self.has_ended:
            return "revoked" if self.is_revoked else "stopped"
        return "avoided" if is_avoided else self.state

    def as_json(self, statuses: Statuses) -> dict[str, Any]:
        """Return a `HostSummary`, which says nothing about apps other than `apps`."""
        is_healthy = self.state == HostState.HEALTHY
        avoided = statuses.avoided_at_host(self.cluster, self.host_id) if is_healthy else ()
        avoided = [item for item in avoided if item.app_id in self.apps]
        fields = self._asdict()
        del fields["verified"]
        return fields | {
            "cluster": self.cluster,
            "gateway": None if self.state == UNKNOWN else self.gateway,
            "condition": self.condition(is_avoided=bool(avoided)),
            "avoided": [item.model_dump(mode="json") for item in avoided],
            "outdated": is_outdated(self.release, own_release()),
            "tunnel": self.address is None,
            "since": rfc3339(self.since),
            "since_seconds": round(max(0.0, time.time() - self.since), 1),
            "refused_apps": [{"app_id": app, "reason": why} for app, why in self.refused_apps],
        }


class HostsApi(Endpoints, tag="hosts"):
    """Reads one host. The traffic feature lists the hosts of all clusters."""

    def __init__(
        self,
        gateway: Context,
        known: KnownHosts,
        dialed: TunneledHosts,
        is_closed: Callable[[str], bool],
    ) -> None:
        self._is_closed = is_closed
        self._gateway = gateway
        self._known = known
        self._dialed = dialed

    @endpoint("GET", "/api/v3/hosts/{host_id}", HostDetail, relayed=True)
    async def read_host(self, call: ReadCall) -> Reply:
        """Get a host.

        Returns the details of a host known to this gateway.
        """
        host = self._known.find(call.path["host_id"])
        if host is None:
            raise unknown_host(call.path["host_id"])
        now = time.monotonic()
        offset = time.time() - now
        tunnels = self._dialed.tunnels(host.host_id)
        details = {
            "verified_at": None if host.verified_at is None else rfc3339(host.verified_at + offset),
            "open_port": [] if tunnels else [*filter(self._is_closed, host.apps)],
            "key": host.key.text,
            "weight": host.weight,
            "deployment": host.deployment,
            "http2": host.http2,
            "boot": host.boot,
            "tunnels": [
                {
                    "replica": replica,
                    "since": rfc3339(tunnel.since + offset),
                    "seconds": round(now - tunnel.since, 3),
                    "rtt_seconds": round(tunnel.round_trip, 4) or None,
                    "from_host": tunnel.link.host and tunnel.link.host._asdict(),
                    "to_host": tunnel.link.gateway and tunnel.link.gateway._asdict(),
                }
                for (replica, _), tunnel in tunnels.items()
            ],
            "last_tunnel_end": self._dialed.last_end(host.host_id) or None,
        }
        row = HostRow.of(host, self._gateway.heartbeat.name, self._dialed)
        return Reply(row.as_json(self._gateway.extensions.statuses) | details)


def unknown_host(host_id: str) -> ApiError:
    """Return the error for an unknown host."""
    return ApiError(404, "unknown_host", f"host {host_id} was not found", parameter="host_id")
