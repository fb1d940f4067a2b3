"""Keeps an app's hosts and API keys from passing to its next owner, or to a new app with its ID.

A grant is an enrollment, a join token or an API key. It keeps the ID of a deleted app, so that a
rollback finds it unchanged, and loses the ID when a new app takes it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.deleted import CONTROLLER_PREFIXES, DeletedApp, active_marker, get_marker
from smartgw.features.apps.queries import DEPLOYED, app_tenant
from smartgw.features.apps.records import App, app_key
from smartgw.features.hosts.records import (
    app_tokens,
    token_key,
)
from smartgw.features.hosts.tokens import AGENT_TOKEN_PREFIX, EnrollmentToken
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import warn
from smartgw.state.kinds import Record, all_kinds, describe_key, key_of
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern

MAX_LATER_GRANTS: Final = 100
"""How many grants can be prepared for a deleted app's successor. Any others lose the ID."""

_Grant = Enrollment | EnrollmentToken | ApiKey
_KEEPS_ACCESS: Final[ContextVar[Callable[[str], bool]]] = ContextVar(
    "keeps_access", default=lambda _: False
)


@contextmanager
def keeping_access(is_kept: Callable[[str], bool]) -> Iterator[None]:
    """Exempt some apps and grants, by record key, when this block writes a tenant's deleted app."""
    token = _KEEPS_ACCESS.set(is_kept)
    try:
        yield
    finally:
        _KEEPS_ACCESS.reset(token)


def revoke_former_grants(state: ConfigState, change: StateChange) -> StateChange:
    """Remove the apps that get another owner or replace a deleted app from their earlier grants.

    A grant that the same change writes is meant for the new app, and is left alone.
    """
    is_kept = _KEEPS_ACCESS.get()
    # An app ID may itself look like a wildcard, which must not remove that wildcard.
    apps = {
        app.app_id: app for app in change.values() if isinstance(app, App) and "*" not in app.app_id
    }
    moved = {app_id for app_id, app in apps.items() if _moves(state, app)}
    replaced = {
        app_id: marker
        for app_id in apps
        if (marker := active_marker(state, app_id)) and not marker.staged
        if app_id in moved or not is_kept(app_key(app_id))
    }

    def is_revoked(grant: _Grant, app_id: str) -> bool:
        if app_id in moved and not isinstance(grant, ApiKey):
            return True
        if (marker := replaced.get(app_id)) is None:
            return False
        if isinstance(grant, EnrollmentToken) and grant.token_id.startswith(AGENT_TOKEN_PREFIX):
            return False  # its gateway would create it again, and all agents would have to enroll
        if key_of(grant) in marker.later_grants or is_kept(key_of(grant)):
            return False
        return _reaches(grant, marker.tenant) or _reaches(grant, apps[app_id].effective_tenant)

    return _without_patterns(state, change, is_revoked) if moved or replaced else {}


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


def warn_about_grants(state: ConfigState, change: StateChange) -> None:
    """Tell the author of a change which grants stop working, because it deletes or reuses apps."""
    for key, after in revoke_former_grants(state, change).items():
        before = state.record(key)
        assert isinstance(before, _Grant)
        is_revoked_key = isinstance(after, ApiKey) and after.revoked is not None
        kept = after.apps if isinstance(after, _Grant) and not is_revoked_key else ()
        lost = name_some(set(before.apps).difference(kept))
        message = f"{describe_key(key)} was for the former app {lost}, and does not carry over"
        warn(state, Effect(key, "revoked", message))
    deleted = {
        app.app_id: app
        for key, after in change.items()
        if after is None and (app := state.get(key, App))
        if "*" not in app.app_id and not app.app_id.startswith(CONTROLLER_PREFIXES)
    }
    # Each type has its own warning, because a tenant may not see the platform's records.
    stopped = defaultdict[tuple[str, type], list[str]](list)
    for grant in _grants(state) if deleted else ():
        ends_with_app = isinstance(grant, EnrollmentToken) and grant.app_id is not None
        for app_id in deleted.keys() & grant.apps:
            if ends_with_app:
                message = f"{describe_key(key_of(grant))} is revoked, even if you roll back"
                warn(state, Effect(app_key(app_id), "revoked", message))
            elif key_of(grant) not in change and _reaches(grant, deleted[app_id].effective_tenant):
                stopped[app_id, type(grant)].append(key_of(grant))
    for (app_id, _), keys in stopped.items():
        message = (
            f"access to app {app_id} ends for {name_some(map(describe_key, keys))}; a rollback "
            "restores it until the ID is used again, and a new app does not inherit it"
        )
        warn(state, Effect(min(keys), "revoked", message))


def has_grants(state: ConfigState, app: App) -> bool:
    """Return whether a grant names an app exactly."""
    naming = (grant for grant in _grants(state) if app.app_id in grant.apps)
    return any(_reaches(grant, app.effective_tenant) for grant in naming)


def revoke_wildcards(state: ConfigState, change: StateChange, tenants: Set[str]) -> StateChange:
    """Remove the wildcards for deleted tenants, which would cover the next tenant of that name."""

    def is_revoked(grant: _Grant, pattern: str) -> bool:
        return not isinstance(grant, ApiKey) and split_pattern(pattern)[1] in tenants

    return _without_patterns(state, change, is_revoked) if tenants else {}


def _without_patterns(
    state: ConfigState, change: StateChange, is_revoked: Callable[[_Grant, str], bool]
) -> StateChange:
    revoked: dict[str, Record | None] = {}
    for grant in _grants(state):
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
        for grant in _grants(state)
        if app.app_id in grant.apps and not isinstance(grant, ApiKey)
    )
    return app.app_id not in state.index(DEPLOYED) and not has_later_hosts


def _is_full(marker: DeletedApp) -> bool:
    return len(marker.later_grants) >= MAX_LATER_GRANTS


def _reaches(grant: _Grant, tenant: str) -> bool:
    """Return whether a grant applies to the apps that it names if they belong to this tenant."""
    return not isinstance(grant, ApiKey) or grant.tenant == tenant


def _grants(state: ConfigState) -> Iterator[_Grant]:
    for kind in all_kinds():
        if issubclass(kind.model, _Grant):
            yield from state.listed_records(kind.prefix, kind.model)


def _moves(state: ConfigState, app: App) -> bool:
    if (tenant := app_tenant(state, app.app_id)) is not None:
        # An invitation creates an app for the platform, which may then hand it over with its hosts.
        return tenant not in (DEFAULT_TENANT, app.effective_tenant)
    marker = get_marker(state, app.app_id)
    return marker is not None and marker.tenant != app.effective_tenant


def revoke_orphaned_tokens(state: ConfigState, change: StateChange) -> dict[str, None]:
    """Return the deletions of the tokens whose apps a change deletes or takes from a tenant.

    Otherwise the former owner's hosts would receive the requests of the next owner.
    """
    lost = {
        before.app_id
        for key, after in change.items()
        if isinstance(before := state.record(key), App) and _loses_hosts(before, after)
    }
    if not lost:
        return {}
    return {token_key(token.token_id): None for token in app_tokens(state) if token.app_id in lost}


def _loses_hosts(before: App, after: object) -> bool:
    if not isinstance(after, App):
        return True
    # The platform's own hosts keep serving an app that the platform hands to a tenant.
    return before.effective_tenant not in (DEFAULT_TENANT, after.effective_tenant)
