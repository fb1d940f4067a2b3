"""Ensures that only a move changes the owner of an existing app.

An app's placement is its `owner`, `owner_epoch`, `moving_to` and `unpinning`. Code that replaces an
app carries the placement over with `keep_placement`. `check_placement` runs on every write to the
shared state, so a write that fails to do so is rejected instead of separating the app from its
data.
"""

from dataclasses import replace

from smartgw.features.apps.records import App, app_key
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.shell import shell


class UnknownCluster(ChangeRefused):
    """A request names a cluster that cannot own apps."""

    status = 400


class DirectoryUnknown(ChangeRefused):
    """A cluster cannot be verified, because no directory is active."""

    status = 503


def keep_placement(requested: App, current: Record | None, *, sets_owner: bool) -> App:
    """Return the app to store, with the placement of the record that it replaces.

    Args:
        sets_owner: Whether the request includes `owner`. That value is kept, so that
            `check_placement` rejects it if it differs from the current one.
    """
    if not isinstance(current, App):
        return requested
    kept = requested.with_placement_of(current)
    return replace(kept, owner=requested.owner) if sets_owner else kept


def same_placement(first: App, second: App) -> bool:
    """Return whether two versions of an app have the same owner, epoch and move."""
    return first.with_placement_of(second) == first


def check_placement(
    view: ClusterView, state: ConfigState, change: StateChange, intent: Intent
) -> None:
    """Validate the placement of each app in a change.

    Raises:
        ChangeRefused: The change alters a placement, deletes an app during its move, or creates an
            app in an unknown cluster.
    """
    if intent.moves_apps:
        return
    for key, after in change.items():
        before = state.record(key)
        if not isinstance(before, App):
            if isinstance(after, App) and after.owner not in (None, ANY_CLUSTER):
                check_known(view, str(after.owner))
        elif isinstance(after, App):
            if not same_placement(before, after):
                raise needs_move(before, after.owner)
        elif before.moving_to is not None:
            raise ChangeRefused(
                "needs_move",
                f'App "{before.app_id}" cannot be deleted while it is moving to '
                f'"{before.moving_to}". Finish or abort the move with `smartgw apps move` first.',
            )


def check_same_owner(deleted: App, current: App) -> None:
    """Raise ChangeRefused if a deleted app would get a new owner by replacing an unrelated one."""
    if deleted.owner != current.owner or current.moving_to is not None:
        raise ChangeRefused(
            "needs_move",
            f'Another app is now named "{current.app_id}", and its owner does not have the deleted '
            "app's data. Delete that app first, or keep it and use another name.",
        )


def check_known(view: ClusterView, cluster: str) -> None:
    """Raise ChangeRefused unless a cluster is known and can own apps."""
    if view.mode is Mode.NONE:
        known = [view.own_id]
    elif view.clusters is None:
        raise DirectoryUnknown(
            "directory_unknown",
            f'Cluster "{cluster}" cannot be verified because the cluster directory is unavailable. '
            "Run `smartgw status` for details, and try again.",
        )
    else:
        known = sorted(item.id for item in view.clusters.clusters if item.can_own_apps)
    if cluster not in known:
        message = f'Unknown cluster "{cluster}". Known clusters: {", ".join(known)}.'
        raise UnknownCluster("unknown_cluster", message, {"clusters": known})


def move_command(app_id: str, owner: str | None) -> str:
    """Return the command that gives an app this `owner`. None removes the pin."""
    if owner is None:
        return shell(t"smartgw apps move {app_id} --unpin")
    return shell(t"smartgw apps move {app_id} --to {owner}")


def owner_notice(app: App) -> Effect:
    """Return the warning for an app that returns with an owner that may not have its data."""
    message = (
        f"writes to app {app.app_id} go to {app.owner or 'its default owner'}; if its data is in "
        f"another cluster, run: {move_command(app.app_id, 'CLUSTER')}"
    )
    return Effect(app_key(app.app_id), "notice", message)


def needs_move(app: App, owner: str | None) -> ChangeRefused:
    """Return the error for a change that would give an existing app a different owner."""
    current = "is not pinned" if app.owner is None else f'has the owner "{app.owner}"'
    target = "CLUSTER" if owner == app.owner else owner
    message = (
        f'App "{app.app_id}" {current}, and only a move can change the owner of an existing app. '
        f"Run: {move_command(app.app_id, target)}"
    )
    return ChangeRefused("needs_move", message)
