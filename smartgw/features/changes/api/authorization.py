"""Decides whether a caller may apply a change, or see and roll back a past one."""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from smartgw.base.permissions import Permission
from smartgw.control.api.operations import (
    ApiRequest,
)
from smartgw.control.api.responses import (
    require_permission,
    resolve_tenant,
    unknown,
)
from smartgw.features.apps.queries import app_tenant, get_app
from smartgw.features.apps.records import (
    App,
    app_key,
    app_of_key,
    tenant_of_policy_key,
)
from smartgw.features.changes.api.document import (
    ChangeDocument,
    ChangeWrite,
)
from smartgw.features.changes.history import (
    PastRecord,
    past_app,
)
from smartgw.features.changes.managers import (
    is_inventory,
)
from smartgw.features.tenants.former import was_deleted_after
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import (
    MAX_CHANGE,
    StateStore,
    StateUnavailable,
)
from smartgw.state.kinds import kind_at
from smartgw_hosts.protocol.ids import check_app_id


async def authorize_names(call: ApiRequest, body: ChangeWrite, durable: StateStore) -> None:
    """Raise ApiError if the record names alone show that the caller is not authorized.

    This is only an optimization. The parsed change is authorized again when it is stored.
    """
    if call.tenants is not None and len(body.apps) + len(body.rules) <= MAX_CHANGE:
        if body.enrollments or body.zones or body.tenants or body.plugins is not None:
            call.allow(None)
        if _foreign_app(call, body, durable.state) is not None:
            # The app may have been registered at another gateway a moment ago.
            with contextlib.suppress(StateUnavailable):
                await durable.sync()
            if (app_id := _foreign_app(call, body, durable.state)) is not None:
                raise unknown("app", app_id)
    require_permission(
        call.service.permissions, Permission.READ if body.dry_run else Permission.WRITE
    )
    if body.rollout is not None:
        require_permission(call.service.permissions, Permission.ROLLOUT)


def _foreign_app(call: ApiRequest, body: ChangeWrite, desired: ConfigState) -> str | None:
    """Return an app in the change that the caller neither owns nor is creating, or None."""
    for app_id in (*body.apps, *body.rules):
        try:
            key = app_key(check_app_id(app_id))
        except ValueError:
            continue  # reported as an invalid name, without parsing the record
        is_new = app_id in body.apps and key not in desired.records
        if not is_new and not call.can_access(app_tenant(desired, app_id)):
            return app_id
    return None


def authorize(
    call: ApiRequest, document: ChangeDocument, desired: ConfigState, *, dry_run: bool
) -> None:
    """Raise ApiError unless the change is authorized. Apps default to the caller's tenant."""
    # A dry run reveals current records but changes nothing, so it needs only read permission.
    permissions, permission = (
        call.service.permissions,
        Permission.READ if dry_run else Permission.WRITE,
    )
    if permissions.tenants is None:
        require_permission(permissions, permission)
        return
    if document.zones:
        call.allow(None)
    named_tenants = document.app_tenants
    apps = {
        key: replace(app, tenant=resolve_tenant(permissions, named_tenants.get(key, app.tenant)))
        for key, app in document.contents.items()
        if isinstance(app, App)
    }
    document.contents.update(apps)
    # Don't reject a move from another tenant's app, because the error would reveal which app serves
    # the domain.
    document.sources = {
        key: app_id
        for key, app_id in document.sources.items()
        if call.can_access(app_tenant(desired, app_id))
    }
    for key, content in [*document.contents.items()]:
        if (tenant := tenant_of_policy_key(key)) is not None:
            call.allow(tenant, unknown("tenant", tenant))
        elif not (app_id := _app_of(key)):
            call.allow(None)
        elif not call.can_access(app_tenant(desired, app_id)):
            owner_key = app_key(app_id)
            is_new = owner_key not in desired.records and (
                owner_key in apps or owner_key in document.invalid
            )
            if content is None and not is_new:
                del document.contents[key]  # deleting a missing record is not an error
            elif not is_new:
                raise unknown("app", app_id)
    require_permission(permissions, permission)


async def can_access_past_change(
    call: ApiRequest, past: Sequence[PastRecord], durable: StateStore, generation: int
) -> bool:
    """Return whether the caller owned all records of a past change, and still does.

    Raises ChangeRefused or StateUnavailable.
    """
    if call.can_access(None):
        return True
    keys = {item.key for item in past if not is_inventory(item.key)}
    policies = {key for key in keys if tenant_of_policy_key(key) is not None}
    if not keys or not all(call.can_access(tenant_of_policy_key(key)) for key in policies):
        return False
    app_ids = set(map(_app_of, keys - policies))
    apps = [app for item in past for app in (item.before, item.after) if isinstance(app, App)]
    # Rules don't record their tenant, and the app ID may have belonged to another tenant when the
    # change was made.
    for app_id in app_ids - {app.app_id for app in apps}:
        if not app_id or (app := await past_app(durable, app_id, generation)) is None:
            return False
        apps.append(app)
    apps += filter(None, map(partial(get_app, durable.state), app_ids))
    tenants = {app.effective_tenant for app in apps}
    if not all(map(call.can_access, tenants)):
        return False
    # The caller may be another customer, who has been given the name of a deleted tenant.
    revision = generation - durable.state.generation_offset
    for tenant in tenants.union(filter(None, map(tenant_of_policy_key, policies))):
        if await was_deleted_after(durable, tenant, revision):
            return False
    return True


def can_access_record(call: ApiRequest, desired: ConfigState, key: str) -> bool:
    """Return whether the caller's token grants access to a record."""
    app_id = _app_of(key)
    return call.can_access(app_tenant(desired, app_id) if app_id else tenant_of_policy_key(key))


def _app_of(key: str) -> str:
    return app_of_key(kind_at(key).parent(key) or key) or ""
