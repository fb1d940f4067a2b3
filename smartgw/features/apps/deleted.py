"""Remembers deleted apps, so that a host that still runs one cannot register it again.

A marker has no effect while its app exists. It can therefore be written before the deletion, and
creating the app again need not remove it, so neither step leaves a gap for a host.

An expired app needs one too, even if no grant covers it now. Its file or container outlives it, so
the next invitation with a wildcard would bring it back. The marker also lets a tenant roll the
deletion back, passes the ownership epoch on to a new app with the ID, and makes creating that app
without the former policy need `force`.
"""

from collections import defaultdict
from collections.abc import Set
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Annotated, Final, Protocol

from pydantic import Field

from smartgw.base.codec import OPTIONAL
from smartgw.control.api.models import AppId, Id
from smartgw.features.apps.holders import SITE_PREFIX
from smartgw.features.apps.orphaned import ORPHANED_HOSTNAMES, OrphanedHostname, orphan_markers
from smartgw.features.apps.policy_history import PolicyHistory, get_history, updated_histories
from smartgw.features.apps.queries import app_tenant, get_app
from smartgw.features.apps.records import MAX_OWNER_EPOCH, App, app_key, app_of_key
from smartgw.state.config_state import ConfigState, LinkedKind, Skipped, StateChange
from smartgw.state.interface import Intent
from smartgw.state.kinds import key_of
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

DELETED_APPS: Final = "deleted_apps"
MAX_DELETED_APPS: Final = 20_000
CONTROLLER_PREFIXES: Final = (SITE_PREFIX, BACKEND_PREFIX)
"""Hosts never register apps with these IDs, so such apps need no marker."""


@dataclass(frozen=True, slots=True)
class DeletedApp:
    """The marker of a deleted app.

    Attributes:
        tenant: The app's last tenant.
        announced: Whether a host has announced the app since. Such markers are kept the longest.
        owner: The app's last `owner`. That cluster may still have its data.
        owner_epoch: The app's last ownership epoch, which every later app with its ID continues.
        policy: The app's last policy.
        overridden: See `PolicyHistory`.
        later_grants: The record keys of the enrollments, join tokens and API keys that got the ID
            after the deletion. They are meant for the next app.
        staged: Whether only a rollout has used the ID, so that no app has left any access behind.
    """

    app_id: AppId
    tenant: Id
    announced: bool = False
    owner: Annotated[Id | None, OPTIONAL] = None
    owner_epoch: Annotated[int, Field(ge=0, le=MAX_OWNER_EPOCH), OPTIONAL] = 0
    policy: Annotated[str | None, OPTIONAL] = None
    overridden: Annotated[tuple[str, ...], OPTIONAL] = ()
    later_grants: Annotated[tuple[str, ...], OPTIONAL] = ()
    staged: Annotated[bool, OPTIONAL] = False

    @property
    def key(self) -> str:
        return _marker_key(self.app_id)

    def place(self, app: App, *, keeps_owner: bool = False) -> App:
        """Return an app that is created, rolled back or restored, with the last placement.

        The epoch never falls. The owner applies only within the tenant, whose data it has.
        """
        has_placement = self.owner is not None or self.owner_epoch > 0
        if not has_placement or app.owner_epoch > self.owner_epoch:
            return app
        owner = app.owner if keeps_owner or self.tenant != app.effective_tenant else self.owner
        return app.with_placement_of(App(app.app_id, owner=owner, owner_epoch=self.owner_epoch))


def _marker_key(app_id: str) -> str:
    return f"{DELETED_APPS}.{app_id.encode().hex()}"


def was_deleted(state: ConfigState, app_id: str) -> bool:
    """Return whether an app has a marker, even an unreadable one."""
    return _marker_key(app_id) in state.records


def has_newer_marker(state: ConfigState, app_id: str) -> bool:
    """Return whether an app's marker is unreadable because a newer version wrote it."""
    entry = state.records.get(_marker_key(app_id))
    return isinstance(entry, Skipped) and entry.newer


def get_marker(state: ConfigState, app_id: str) -> DeletedApp | None:
    """Return an app's marker, or None."""
    return state.get(_marker_key(app_id), DeletedApp)


def marker_for(app: App) -> DeletedApp:
    """Return the marker that deleting an app leaves."""
    return DeletedApp(
        app.app_id,
        app.effective_tenant,
        owner=app.owner,
        owner_epoch=app.owner_epoch,
        policy=app.policy,
    )


def active_marker(state: ConfigState, app_id: str) -> DeletedApp | None:
    """Return an app's marker, or None if it has none or exists again."""
    return None if app_key(app_id) in state.records else get_marker(state, app_id)


def with_former_placement(state: ConfigState, app: App, *, sets_owner: bool) -> App:
    """Give a new app the placement of the deleted app with its ID, if there is one.

    Args:
        sets_owner: Whether the request includes `owner`, which then takes precedence.
    """
    if (marker := active_marker(state, app.app_id)) is None:
        return app
    # The new app may have a database, so it must not inherit `any`.
    return marker.place(app, keeps_owner=sets_owner or marker.owner == ANY_CLUSTER)


def deletion_markers(state: ConfigState, change: StateChange) -> StateChange:
    """Return the markers that are missing for the apps that a change deletes."""
    deleted = (key for key, record in change.items() if record is None and key in state.records)
    markers = (
        marker_for(get_app(state, app_id) or App(app_id, tenant=app_tenant(state, app_id)))
        for app_id in filter(None, map(app_of_key, deleted))
        if not app_id.startswith(CONTROLLER_PREFIXES)
    )
    return state.effective_change(
        {
            marker.key: replace(marker, overridden=_overridden(state, marker.app_id))
            for marker in markers
        }
    )


def _overridden(state: ConfigState, app_id: str) -> tuple[str, ...]:
    """Return an app's policy history, which may have moved to its marker ahead of the deletion."""
    stored, app = state.stored(_marker_key(app_id)), state.stored(app_key(app_id))
    is_ahead = stored is not None and app is not None and stored.revision > app.revision
    marker = get_marker(state, app_id) if is_ahead else None
    return get_history(state, app_id).overridden or (marker.overridden if marker else ())


def _revived_histories(state: ConfigState, change: StateChange) -> StateChange:
    """Return the policy histories of the deleted apps that a change brings back as they were."""
    histories = (
        PolicyHistory(app.app_id, marker.overridden)
        for key, app in change.items()
        if isinstance(app, App) and key not in state.records
        if (marker := get_marker(state, app.app_id)) and marker.overridden
        if (marker.tenant, marker.policy) == (app.effective_tenant, app.policy)
    )
    return state.effective_change({history.key: history for history in histories})


def _implied(state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
    markers = deletion_markers(state, change) if intent.leaves_markers else {}
    return {**markers, **_revived_histories(state, change)}


def rollout_markers(state: ConfigState, change: StateChange) -> StateChange:
    """Return markers for the apps that a rollout creates, because aborting it deletes them.

    The hostnames of the apps that it deletes need theirs too, from the first wave on, and so do
    the policies that it overrides.
    """
    markers = (
        DeletedApp(app.app_id, app.effective_tenant, staged=True)
        for key, app in change.items()
        if isinstance(app, App) and key not in state.records and not was_deleted(state, app.app_id)
    )
    orphans = filter(None, orphan_markers(state, change).values())
    histories = filter(None, updated_histories(state, change).values())
    return {key_of(marker): marker for marker in (*markers, *orphans, *histories)}


def evict_markers(
    state: ConfigState,
    *,
    count: int,
    limit: int = MAX_DELETED_APPS,
    invited: Set[str] = frozenset(),
) -> StateChange:
    """Return the deletions of up to `count` markers if a kind has more than `limit`.

    They are the oldest of the tenant with the most markers, so no tenant can flush another's. The
    `invited` apps keep theirs, because their hosts would register them again without a policy.
    """
    keys = max(state.listed(DELETED_APPS), state.listed(ORPHANED_HOSTNAMES), key=len)
    if len(keys) <= limit:
        return {}
    by_tenant = defaultdict[str, list[tuple[bool, int, str]]](list)
    for key in keys:
        stored = state.stored(key)
        if stored and isinstance(marker := stored.record, DeletedApp | OrphanedHostname):
            if isinstance(marker, DeletedApp) and marker.policy and marker.app_id in invited:
                continue
            is_announced = isinstance(marker, DeletedApp) and marker.announced
            by_tenant[marker.tenant].append((is_announced, stored.revision, key))
    largest = max(by_tenant.values(), key=len, default=[])
    return {key: None for _, _, key in sorted(largest)[:count]}


DELETED_APP_KIND: Final = LinkedKind(
    prefix=DELETED_APPS,
    model=DeletedApp,
    key=attrgetter("key"),
    describe=lambda name: f"deleted app {bytes.fromhex(name).decode()}",
    listed=lambda _: True,
    implied=_implied,
    is_part=True,
)


class AppDeletions(Protocol):
    """Finds the records that depend on an app."""

    def cascade(self, app_id: str, desired: ConfigState) -> StateChange:
        """Return the records to delete with an app. Raises an error if it must stay."""
