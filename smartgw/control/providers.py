"""The types of the `Context` members that a feature provides for the features below it."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.protocol.identity import PublicKey

if TYPE_CHECKING:
    from smartgw_hosts.joining.messages import NatsAccess

ClaimSteps = Callable[[str, Callable[[str], bool]], list[dict[str, str]]]
"""Returns the `explain` steps for the claims that the selected apps have on a hostname."""
PendingChanges = Callable[[ConfigState, str], Iterable[StateChange]]
"""Returns the uncommitted changes in a tenant's rollouts."""
RecentTraffic = Callable[[Collection[str] | None, float], tuple[int, int]]
"""Returns the total and failed requests of some apps (None for all) in the last seconds."""


class AppDeletions:
    """Finds the records that depend on an app. This base class cannot, so it refuses to delete."""

    async def prepare(self, desired: ConfigState) -> None:
        """Build the index that `cascade` needs."""

    def cascade(self, app_id: str, desired: ConfigState) -> StateChange:
        """Return the records to delete with an app. Raises an error if it must stay."""
        raise ChangeRefused("in_use", "apps cannot be deleted without the changes feature")


class Tenancy:
    """The tenants of apps and their quotas at one moment. This base class has only one tenant."""

    def tenant_of(self, app_id: str, granted: tuple[str, ...]) -> str:
        """Return the tenant that an app's containers count toward, given their agent's patterns."""
        return DEFAULT_TENANT

    def max_containers(self, tenant: str) -> int | None:
        """Return how many containers a tenant's quota allows, or None if it has no quota."""
        return None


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

    @property
    def issues_credentials(self) -> bool:
        """Whether this gateway can sign NATS credentials."""

    async def issue_credentials(self, host_id: str, key: PublicKey, nats_user: str) -> "NatsAccess":
        """Return the credentials of an authenticated host. Raises HandshakeRefused."""


class EnrollingToken(Protocol):
    """The join token that enrolled a host."""

    @property
    def token_id(self) -> str: ...

    @property
    def hosts(self) -> Sequence[tuple[str, PublicKey]]:
        """The IDs and keys of all hosts that the token has enrolled."""
