"""The services that are available to a feature."""

from typing import TYPE_CHECKING

from smartgw.control.api.services import ApiServices
from smartgw.routing.clusters.view import Mode

if TYPE_CHECKING:
    from smartgw.control.api.application import Api
    from smartgw.control.credential_use import CredentialUse
    from smartgw.control.extensions import Extensions
    from smartgw.control.staleness import StalenessWatcher
    from smartgw.control.visits import Visits


class Context(ApiServices):
    """The services of a gateway. `control/core.py` creates, starts and stops them.

    Features use these services and subscribe to them, but never assign to them.
    """

    credential_use: CredentialUse
    staleness: StalenessWatcher
    visits: Visits

    # Available once all features have been created.
    api: Api
    extensions: Extensions
    """What the optional features provide."""

    def machines(self) -> dict[str, str]:
        """Return the ID of each machine, running or not, by its name `cluster/gateway`."""
        listed = self.view.clusters
        clusters = {
            self.settings.cluster,
            *(each.id for each in (listed.clusters if listed else ())),
        }
        members_of = self.extensions.members_of
        return {f"{name}/{member}": member for name in clusters for member in members_of(name)}

    def is_member(self, cluster: str, gateway: str | None = None) -> bool:
        """Return whether a cluster, or one of its gateways, is part of the installation now.

        Records and reports outlive their authors, and a restore brings old ones back. Code that
        counts them or waits for their authors must therefore ask this whenever it reads them.

        The list of machines decides for a gateway. The directory decides for a cluster, and for the
        gateways of a manual setup. Without either, nothing is known to have been removed. Remote
        gateways are in neither list.
        """
        members_of = self.extensions.members_of
        if gateway is not None and self.settings.gateway in members_of(self.settings.cluster):
            return gateway in members_of(cluster)
        view = self.view
        return view.mode in (Mode.NONE, Mode.UNKNOWN) or view.lists(cluster)
