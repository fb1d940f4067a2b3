"""The extension points through which optional features add to the core."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from smartgw.control.live_status import Statuses
from smartgw.telemetry.runtime import Runtime

if TYPE_CHECKING:
    from aiohttp import web

    from smartgw.control.api.operations import Operation
    from smartgw.proxy.auth.jwt import Caller
    from smartgw.state.quorum import LostQuorum
    from smartgw.state.service import SyncedState
    from smartgw_hosts.joining.messages import NatsAccess
    from smartgw_hosts.protocol.identity import PublicKey

RecentTraffic = Callable[[Collection[str] | None, float], tuple[int, int]]
"""Returns the total and failed requests of some apps (None for all) in the last seconds."""


class HostAccess(Protocol):
    """What an installation that `smartgw init` created offers to its hosts."""

    def gateway_urls(self, cluster_id: str) -> Sequence[str]:
        """Return the URLs of a cluster's gateways, in order of preference."""

    def alternate_urls(self) -> Mapping[str, tuple[str, ...]]:
        """Return the other URLs of this cluster's gateways, by their `tunnels.url`."""

    def own_urls(self) -> Sequence[str]:
        """Return the URLs that lead to this gateway and to no other."""

    def peer_url(self) -> str:
        """Return this machine's URL in the cluster directory, or "" if it is not a member."""

    def gateway_invitation(self, secret: str) -> str:
        """Return the text with which a machine joins. Raises ApiError."""

    def internal_ports(self, cluster_id: str, *, for_gateway: bool) -> Sequence[int]:
        """Return the ports that open when a gateway, or else a direct host, joins a cluster."""

    @property
    def issues_credentials(self) -> bool:
        """Whether this gateway can sign NATS credentials."""

    async def issue_credentials(self, host_id: str, key: PublicKey, nats_user: str) -> NatsAccess:
        """Return the credentials of an authenticated host. Raises HandshakeRefused."""


class RemoteGateways:
    """The registered remote gateways. This base class knows none."""

    def registered(self) -> Mapping[str, Collection[str]]:
        """Return the tenants of each remote gateway, by its name."""
        return {}

    def with_bundles(self) -> Mapping[str, Collection[str]]:
        """Return those of `registered` that have fetched a bundle, and so may be serving."""
        return {}

    def authenticate(self, request: web.Request) -> Caller | None:
        """Return the remote gateway that made an API call, or None if it is not registered."""
        return None

    def tenants_of(self, caller: Caller) -> Collection[str]:
        """Return the tenants of the remote gateway that made an API call."""
        return ()

    def keys_for(self, apps: Collection[str]) -> tuple[PublicKey, ...]:
        """Return the keys of the remote gateways that may call a host with these apps."""
        return ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteMode:
    """What differs in a gateway that is itself remote.

    Attributes:
        state: Follows signed bundles instead of the shared state in NATS.
        is_served: Returns whether a listener serves an API operation. Its second argument is True
            for the internal listener.
    """

    state: SyncedState
    is_served: Callable[[Operation, bool], bool]


@dataclass(slots=True, kw_only=True)
class Extensions:
    """Everything that the core uses from optional features.

    Each field has a default with which the core works safely, and at most one feature replaces it
    in `Feature.extend`. A service without such a default belongs in the core.
    """

    statuses: Statuses = field(default_factory=Statuses)
    """Whether apps and hostnames are live."""
    healthy_hosts: Callable[[str], Collection[tuple[str, str]] | None] = lambda app_id: None
    """Returns the versions and regions of an app's healthy hosts, or None if they are unknown."""
    recent_traffic: RecentTraffic = lambda apps, seconds: (0, 0)
    """The baseline with which a rollout compares its error rate."""
    reaches_gateways: Callable[[str], Awaitable[bool]] | None = None
    """Returns whether requests for a domain arrive at the gateways."""
    answers_dns_challenge: Callable[[str], bool] = lambda name: False
    """Returns whether the gateways can publish a CA's DNS challenge at a name."""
    remote_gateways: RemoteGateways = field(default_factory=RemoteGateways)
    remote_mode: RemoteMode | None = None
    """Set if this gateway has `state.sources`."""
    host_access: HostAccess | None = None
    members_of: Callable[[str], Collection[str]] = lambda cluster: ()
    """Returns the IDs of a cluster's machines, running or not. A manual setup has none."""
    removal_command: Callable[[str], str] = lambda cluster: ""
    """Returns the command that removes a lost cluster's machines, or "" in a manual setup."""
    has_predecessor: Callable[[], bool] = lambda: False
    """Returns whether a process that this one has replaced may still be finishing requests."""
    is_disk_full: Callable[[], bool] = lambda: False
    """Returns whether this machine's disk is too full for NATS, which explains failed writes."""
    lost_quorum: Callable[[], LostQuorum | None] = lambda: None
    """Explains a lost quorum in terms of machines, which a manual setup does not have."""
    is_expected_problem: Callable[[str], bool] = lambda problem_id: False
    """Returns whether a problem is a normal step of this machine's setup, join or departure."""
    is_restoring: Callable[[], bool] = lambda: False
    """Returns whether `init --restore` has yet to fill the shared state."""
    runtime: Runtime = field(default_factory=Runtime)
    """What runs the gateway, which decides the commands in advice."""
