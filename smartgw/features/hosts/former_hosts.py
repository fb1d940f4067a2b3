"""Keeps an app's hosts and API keys from passing to its next owner, or to a new app with its ID.

A grant is an enrollment, a join token or an API key. It keeps the ID of a deleted app, so that a
rollback finds it unchanged, and loses the ID when a new app takes it.

When an app moves to another tenant, the join tokens for that app alone are suspended, and the other
enrollments and join tokens lose its ID. A rollback of the move reverses both.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, replace
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import tenant_in
from smartgw.control.tenants.refusals import QuotaExceeded, enforced_quotas
from smartgw.features.apps.deleted import (
    CONTROLLER_PREFIXES,
    DeletedApp,
    active_marker,
    get_marker,
    has_newer_marker,
    was_deleted,
)
from smartgw.features.apps.queries import DEPLOYED, app_tenant
from smartgw.features.apps.records import App, app_key
from smartgw.features.hosts.records import (
    BY_WILDCARD_TENANT,
    HostDrain,
    is_revoked,
    reserved_hosts,
    suspended_tokens_of,
    token_key,
    token_tenant,
    tokens_naming,
    tokens_of_tenant,
)
from smartgw.features.hosts.tokens import AGENT_TOKEN_PREFIX, EnrollmentToken
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.config_state import ConfigState, Skipped, StateChange
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import Record, describe_key, key_of, kind_at
from smartgw.state.lookups import BY_APP
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern

MAX_LATER_GRANTS: Final = 100
"""How many grants can be prepared for a deleted app's successor. Any others lose the ID."""

_Grant = Enrollment | EnrollmentToken | ApiKey


def revoke_former_grants(state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
    """Remove the apps that get another owner or replace a deleted app from their earlier grants.

    A grant that the same change writes is meant for the new app, and is left alone.
    """
    # An app ID may itself look like a wildcard, which must not remove that wildcard.
    apps = {
        app.app_id: app for app in change.values() if isinstance(app, App) and "*" not in app.app_id
    }
    moved = {app_id for app_id, app in apps.items() if _moves(state, app)}
    replaced = {
        app_id: marker
        for app_id in apps
        if (marker := active_marker(state, app_id)) and not marker.staged
        if app_id in moved or not intent.keeps_access(app_key(app_id))
    }

    def is_revoked(grant: _Grant, app_id: str) -> bool:
        if app_id in moved and not isinstance(grant, ApiKey):
            if app_key(app_id) not in state.records:
                return True
            return not _can_be_suspended(grant) and not _predates_undone_change(
                state, grant, intent
            )
        if (marker := replaced.get(app_id)) is None:
            return False
        if isinstance(grant, EnrollmentToken) and grant.token_id.startswith(AGENT_TOKEN_PREFIX):
            return False  # its gateway would create it again, and all agents would have to enroll
        if key_of(grant) in marker.later_grants or intent.keeps_access(key_of(grant)):
            return False
        return _reaches(grant, marker.tenant) or _reaches(grant, apps[app_id].effective_tenant)

    return _without_patterns(state, change, _grants(state, {*moved, *replaced}), is_revoked)


def _can_be_suspended(grant: _Grant) -> bool:
    """Return whether a grant is a join token that is of no use once it loses one app."""
    if not isinstance(grant, EnrollmentToken) or grant.token_id.startswith(AGENT_TOKEN_PREFIX):
        return False
    return len(grant.apps) == 1 and ("*" not in grant.apps[0] or grant.app_id is not None)


def _predates_undone_change(state: ConfigState, grant: _Grant, intent: Intent) -> bool:
    """Return whether a grant is older than the move that is being undone, and was left alone by it.

    This applies to the platform's hosts, which keep serving an app that it hands to a tenant.
    """
    stored = state.stored(key_of(grant))
    return stored is not None and stored.time < intent.undone_at


@dataclass(frozen=True, slots=True)
class LostGrant:
    """An enrollment or join token as it was before a move, and the apps that it lost by it."""

    before: Enrollment | EnrollmentToken
    apps: tuple[str, ...]
    was_deleted: bool

    def restored(self, state: ConfigState) -> StateChange:
        """Return the grant with these apps again, unless it has been revoked or replaced since."""
        key = key_of(self.before)
        match self.before, state.record(key):
            case Enrollment() as old, None if self.was_deleted:
                return {key: old}
            case Enrollment() as old, Enrollment() as current if current.key == old.key:
                return {key: replace(current, apps=self._added_to(current.apps))}
            case EnrollmentToken() as old, EnrollmentToken() as token if token.digest == old.digest:
                if not token.suspended_for:
                    return {key: replace(token, apps=self._added_to(token.apps))}
        return {}

    def _added_to(self, apps: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*apps, *self.apps)))


def lost_grant(before: object, after: object, moved: Set[str]) -> LostGrant | None:
    """Return what a record lost, if the only change to it was to remove the `moved` apps."""
    if not isinstance(before, Enrollment | EnrollmentToken) or moved.isdisjoint(before.apps):
        return None
    kept = tuple(app for app in before.apps if app not in moved)
    if after != (replace(before, apps=kept) if kept else None):
        return None
    return LostGrant(before, tuple(app for app in before.apps if app in moved), after is None)


def record_later_grants(state: ConfigState, change: StateChange) -> StateChange:
    """Return the updated markers of the deleted apps whose IDs a change adds to grants.

    A grant's revision cannot show when it got an ID, because joining and rotating also write it.
    """
    markers: dict[str, DeletedApp] = {}
    for key, grant in change.items():
        if not isinstance(grant, _Grant):
            continue
        for app_id in _added_apps(state.record(key), grant):
            marker = markers.get(app_id) or active_marker(state, app_id)
            if marker and key not in marker.later_grants and _has_room(marker, grant):
                markers[app_id] = replace(marker, later_grants=(*marker.later_grants, key))
    return {marker.key: marker for marker in markers.values()}


def _added_apps(before: Record | None, grant: _Grant) -> set[str]:
    """Return the apps that a write grants. An enrollment with another key is for another host."""
    is_new_host = (
        isinstance(before, Enrollment) and isinstance(grant, Enrollment) and before.key != grant.key
    )
    if is_new_host or not isinstance(before, _Grant):
        return set(grant.apps)
    return set(grant.apps).difference(before.apps)


def _has_room(marker: DeletedApp, grant: _Grant) -> bool:
    """Other tenants' keys get only half of the room, so that they cannot crowd out the owner."""
    limit = MAX_LATER_GRANTS if _reaches(grant, marker.tenant) else MAX_LATER_GRANTS // 2
    return len(marker.later_grants) < limit


def warn_about_grants(state: ConfigState, change: StateChange, intent: Intent) -> None:
    """Tell the author of a change which grants stop working, because it deletes or reuses apps."""
    for key, after in revoke_former_grants(state, change, intent).items():
        before = state.record(key)
        assert isinstance(before, _Grant)
        is_revoked_key = isinstance(after, ApiKey) and after.revoked is not None
        kept = after.apps if isinstance(after, _Grant) and not is_revoked_key else ()
        lost = name_some(set(before.apps).difference(kept))
        message = f"{describe_key(key)} was for the former app {lost}, and does not carry over"
        intent.warn(state, Effect(key, "revoked", message))
    deleted = {
        app.app_id: app
        for key, after in change.items()
        if after is None and (app := state.get(key, App))
        if "*" not in app.app_id and not app.app_id.startswith(CONTROLLER_PREFIXES)
    }
    # Each type has its own warning, because a tenant may not see the platform's records.
    stopped = defaultdict[tuple[str, type], list[str]](list)
    for grant in _grants(state, deleted):
        if isinstance(grant, EnrollmentToken) and grant.app_id is not None:
            continue  # suspending it has its own warning
        for app_id in deleted.keys() & grant.apps:
            if key_of(grant) not in change and _reaches(grant, deleted[app_id].effective_tenant):
                stopped[app_id, type(grant)].append(key_of(grant))
    for (app_id, _), keys in stopped.items():
        message = (
            f"access to app {app_id} ends for {name_some(map(describe_key, keys))}; a rollback "
            f"restores it, but creating a new app named {app_id} revokes it for good"
        )
        intent.warn(state, Effect(min(keys), "revoked", message))


def has_grants(state: ConfigState, app: App) -> bool:
    """Return whether a grant names an app exactly."""
    return any(_reaches(grant, app.effective_tenant) for grant in _grants(state, (app.app_id,)))


def without_grants(state: ConfigState, app: App) -> StateChange:
    """Return the change that takes an app out of its grants for good, and deletes those left empty.

    An ordinary deletion keeps them for a rollback, and they would pile up behind expired apps.
    """
    change: dict[str, Record | None] = {}
    for grant in () if "*" in app.app_id else _grants(state, (app.app_id,)):
        if isinstance(grant, EnrollmentToken) and grant.token_id.startswith(AGENT_TOKEN_PREFIX):
            continue
        if isinstance(grant, Enrollment) and is_revoked(grant):
            continue  # it keeps a host out
        if _reaches(grant, app.effective_tenant):
            apps = tuple(other for other in grant.apps if other != app.app_id)
            change[key_of(grant)] = replace(grant, apps=apps) if apps else None
            if isinstance(grant, EnrollmentToken) and not apps:
                change |= {HostDrain(grant.cluster, host).key: None for host, _ in grant.hosts}
    return change


def revoke_tenant_grants(state: ConfigState, change: StateChange, tenants: Set[str]) -> StateChange:
    """Remove deleted tenants' wildcards and join tokens, so that no later tenant gets them."""

    def is_revoked(grant: _Grant, pattern: str) -> bool:
        if isinstance(grant, EnrollmentToken):
            owner = grant.suspended_for or token_tenant(state, grant)
            if owner in tenants:
                return True
        return not isinstance(grant, ApiKey) and split_pattern(pattern)[1] in tenants

    grants: list[_Grant] = []
    for tenant in sorted(tenants):
        grants += tokens_of_tenant(state, tenant)
        grants += suspended_tokens_of(state, tenant)
        grants += state.find(EnrollmentToken, BY_WILDCARD_TENANT, tenant)
        grants += state.find(Enrollment, BY_WILDCARD_TENANT, tenant)
    return _without_patterns(state, change, grants, is_revoked)


def _without_patterns(
    state: ConfigState,
    change: StateChange,
    grants: Iterable[_Grant],
    is_revoked: Callable[[_Grant, str], bool],
) -> StateChange:
    revoked: dict[str, Record | None] = {}
    for grant in grants:
        apps = tuple(app for app in grant.apps if not is_revoked(grant, app))
        if apps == grant.apps or (key := key_of(grant)) in change:
            continue
        if apps:
            revoked[key] = replace(grant, apps=apps)
        elif isinstance(grant, ApiKey):
            revoked[key] = replace(grant, revoked=_deleted_at(state, grant.apps))
        else:
            revoked[key] = None
    return revoked


def _deleted_at(state: ConfigState, app_ids: tuple[str, ...]) -> int:
    """Return when the markers of these deleted apps were last written, in Unix seconds."""
    markers = filter(None, (get_marker(state, app_id) for app_id in app_ids))
    return int(max(stored.time for marker in markers if (stored := state.stored(marker.key))))


def is_own_deleted_app(state: ConfigState, app: App) -> bool:
    """Return whether a tenant deleted this app, and the platform has not used its ID since."""
    marker = get_marker(state, app.app_id)
    if marker is None or marker.tenant != app.effective_tenant:
        return False
    has_later_hosts = any(
        key_of(grant) in marker.later_grants or _is_full(marker)
        for grant in _grants(state, (app.app_id,))
        if not isinstance(grant, ApiKey)
    )
    return app.app_id not in state.index(DEPLOYED) and not has_later_hosts


def _is_full(marker: DeletedApp) -> bool:
    return len(marker.later_grants) >= MAX_LATER_GRANTS


def _reaches(grant: _Grant, tenant: str) -> bool:
    """Return whether a grant applies to the apps that it names if they belong to this tenant."""
    return not isinstance(grant, ApiKey) or grant.tenant == tenant


def _grants(state: ConfigState, app_ids: Iterable[str]) -> Iterable[_Grant]:
    """Return the grants that name any of these apps exactly, except for revoked API keys."""
    grants: list[_Grant] = []
    for app_id in sorted(app_ids):
        grants += state.find(Enrollment, BY_APP, app_id)
        grants += state.find(EnrollmentToken, BY_APP, app_id)
        grants += (key for key in state.find(ApiKey, BY_APP, app_id) if key.revoked is None)
    return {key_of(grant): grant for grant in grants}.values()


def _moves(state: ConfigState, app: App) -> bool:
    if (tenant := app_tenant(state, app.app_id)) is not None:
        # An invitation creates an app for the platform, which may then hand it over with its hosts.
        return tenant not in (DEFAULT_TENANT, app.effective_tenant)
    marker = get_marker(state, app.app_id)
    return marker is not None and marker.tenant != app.effective_tenant


def stop_app_tokens(state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
    """Suspend the tokens of the apps that a change deletes or moves to another tenant.

    Otherwise the former owner's hosts would receive the requests of the next owner.
    """
    lost = {
        before.app_id: before.effective_tenant
        for key, after in change.items()
        if isinstance(before := state.record(key), App) and _loses_hosts(before, after)
    }
    stopped: dict[str, Record | None] = {}
    for token in (token for app_id in lost for token in tokens_naming(state, app_id)):
        if not _can_be_suspended(token) or (app_id := token.apps[0]) not in lost:
            continue
        key = token_key(token.token_id)
        is_deleted = change[app_key(app_id)] is None
        if token.app_id is None and (is_deleted or key in change):
            continue  # the platform's tokens outlast a deletion, and may be meant for the new owner
        if is_deleted or not _predates_undone_change(state, token, intent):
            stopped[key] = None if key in change else replace(token, suspended_for=lost[app_id])
    return stopped


def resume_app_tokens(
    state: ConfigState, change: StateChange, intent: Intent
) -> dict[str, EnrollmentToken | None]:
    """Resume the suspended tokens of the apps that a rollback restores or moves back.

    A new app revokes them, and so does any other move back to their tenant.
    """
    created = _created_apps(state, change)
    moved = {
        app.app_id: app
        for key, app in change.items()
        if isinstance(app, App) and (old := state.get(key, App))
        if old.effective_tenant != app.effective_tenant
    }
    tokens: dict[str, EnrollmentToken | None] = {}
    for token in _grants(state, {*created, *moved}):
        if not isinstance(token, EnrollmentToken) or not token.suspended_for:
            continue
        if (key := token_key(token.token_id)) in change:
            continue
        if app := created.get(token.apps[0]):
            is_resumed = (
                _is_restored(state, app, intent) and token.suspended_for == app.effective_tenant
            )
        elif (app := moved.get(token.apps[0])) and token.suspended_for == app.effective_tenant:
            is_resumed = intent.keeps_access(app_key(app.app_id))
        else:
            continue
        tokens[key] = replace(token, suspended_for=None) if is_resumed else None
    return tokens


def check_resumed_hosts(
    state: ConfigState, change: StateChange, intent: Intent, now: float
) -> None:
    """Raise QuotaExceeded if a rollback brings back more hosts than their tenant has room for."""
    resumed = {
        key: token for key, token in resume_app_tokens(state, change, intent).items() if token
    }
    if not resumed:
        return
    after, _ = state.with_change({**change, **resumed})
    for tenant in filter(None, {token_tenant(after, token) for token in resumed.values()}):
        limits = tenant_in(after, tenant)
        usage = reserved_hosts(state, tenant, now)
        needed = reserved_hosts(after, tenant, now)
        is_exceeded = needed > max(usage, limits.limit(Quota.HOSTS))
        if is_exceeded and Quota.HOSTS in enforced_quotas(limits, intent):
            raise QuotaExceeded(limits, Quota.HOSTS, usage=usage, needed=needed)


def check_newer_grants(state: ConfigState, change: StateChange, intent: Intent) -> None:
    """Raise ChangeRefused if a new app may inherit a grant that this version cannot revoke."""
    for app_id, app in _created_apps(state, change).items():
        if has_newer_marker(state, app_id):
            raise ChangeRefused(
                "newer_version",
                f"the app {app_id} was deleted by a newer version; upgrade this gateway before you "
                "use the ID again",
            )
        if not was_deleted(state, app_id) or _is_restored(state, app, intent):
            continue
        quoted = json.dumps(app_id, ensure_ascii=False).encode()
        for key in state.unreadable:
            entry = state.records.get(key)
            may_name_app = isinstance(entry, Skipped) and entry.newer and quoted in entry.value
            if may_name_app and issubclass(kind_at(key).model, _Grant):
                raise ChangeRefused(
                    "newer_version",
                    f"a credential for the deleted app {app_id} was written by a newer version; "
                    "upgrade this gateway before you use the ID again",
                )


def _created_apps(state: ConfigState, change: StateChange) -> dict[str, App]:
    added = (record for key, record in change.items() if key not in state.records)
    return {app.app_id: app for app in added if isinstance(app, App)}


def _is_restored(state: ConfigState, app: App, intent: Intent) -> bool:
    """Return whether writing an app undoes its deletion."""
    marker = active_marker(state, app.app_id)
    if marker is None or marker.staged or marker.tenant != app.effective_tenant:
        return False
    return intent.keeps_access(app_key(app.app_id))


def _loses_hosts(before: App, after: object) -> bool:
    if not isinstance(after, App):
        return True
    # The platform's own hosts keep serving an app that the platform hands to a tenant.
    return before.effective_tenant not in (DEFAULT_TENANT, after.effective_tenant)
