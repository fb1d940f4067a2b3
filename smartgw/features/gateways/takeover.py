"""Decides which cluster owns each app once a set of machines has been removed."""

from collections.abc import Set
from dataclasses import dataclass, replace

from smartgw.features.apps.records import App
from smartgw.features.gateways.membership import Membership
from smartgw.routing.clusters.placement import STEPS_PER_MOVE
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.ownership.clusters import owner


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeoverPlan:
    """How a removal changes the set of clusters.

    Attributes:
        before: The clusters in the directory before the removal.
        after: The clusters in the directory after the removal.
        lost: The clusters whose apps get another owner. A cluster whose machines are about to join
            again leaves the directory too, but keeps its apps.
        to: The cluster that takes over, or None if there is a choice that has not been made.
        advised: The cluster that has standbys for the most apps, as `smartgw status` names it.
    """

    before: Set[str]
    after: Set[str]
    lost: Set[str]
    to: str | None
    advised: str | None = None

    @classmethod
    def of(
        cls, membership: Membership, *, dead: Set[str], rejoining: Set[str], to: str | None
    ) -> TakeoverPlan:
        """Plan the removal of the machines with these IDs. Raises ChangeRefused."""
        alive = [machine for machine in membership.active if machine.id not in dead]
        before = {machine.cluster for machine in membership.active}
        surviving = {machine.cluster for machine in alive}
        after = {machine.cluster for machine in alive if machine.id not in rejoining}
        if not after:
            raise ChangeRefused("last_machine", "At least one active machine must remain.")
        if to is None and len(surviving) == 1:
            (to,) = surviving
        if to is not None and to not in after:
            raise ChangeRefused(
                "unknown_cluster",
                f'Cluster "{to}" cannot take over, because it would have no machine after the '
                f"removal. The remaining clusters are: {', '.join(sorted(after))}.",
            )
        return cls(before=before, after=after, lost=before - surviving, to=to)

    def owner_of(self, app: App) -> str:
        """Return the app's owner before the removal."""
        return app.owner or owner(app.app_id, self.before)

    def involves(self, app: App) -> bool:
        """Return whether a lost cluster owns the app, or is the target of its move."""
        return self.owner_of(app) in self.lost or app.moving_to in self.lost

    def next_owner(self, app: App) -> str:
        """Return the app's owner after the removal. Raises ChangeRefused if that needs `to`."""
        current = self.owner_of(app)
        if current not in self.lost:
            return current
        # The target of a move in progress may already have the primary database.
        if app.moving_to is not None and app.moving_to not in self.lost:
            return app.moving_to
        if self.to is None:
            options = " or ".join(f"--to {cluster}" for cluster in sorted(self.after))
            advice = f" The most standbys are in {self.advised}." if self.advised else ""
            raise ChangeRefused(
                "cluster_owns_apps",
                f'Cluster "{current}" owns apps, such as "{app.app_id}". Choose the cluster that '
                f"takes them over with {options}.{advice}",
            )
        return self.to

    def changes(self, app: App) -> bool:
        """Return whether the app's record must change before the directory does."""
        # The hash depends on the number of clusters, so it also moves apps between survivors.
        is_rehashed = app.owner is None and owner(app.app_id, self.after) != self.owner_of(app)
        return is_rehashed or self.involves(app)

    def placed(self, app: App) -> App:
        """Return the app's record after the removal. Raises ChangeRefused like `next_owner`."""
        if not self.changes(app):
            return app
        # Gateways tell a new owner from a pin in place by the number of steps.
        is_whole_move = app.moving_to is None and self.owner_of(app) in self.lost
        steps = STEPS_PER_MOVE if is_whole_move else 1
        pinned = replace(app, owner=self.next_owner(app), owner_epoch=app.owner_epoch + steps)
        return replace(pinned, moving_to=None, unpinning=False) if self.involves(app) else pinned
