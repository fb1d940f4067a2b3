"""Keeps the changes of a tenant's service to its own records (contract 16.16)."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from smartgw.base.rights import Right
from smartgw.control.api.operations import Call
from smartgw.control.api.rights import need, tenant_named, unknown
from smartgw.features.apps.queries import app_tenant, get_app
from smartgw.features.apps.records import App, app_key, app_of_key
from smartgw.features.changes.api.document import ChangeDocument
from smartgw.features.changes.history import PastRecord, past_app
from smartgw.features.dns.records import is_inventory
from smartgw.state.desired import Desired
from smartgw.state.interface import DurableState
from smartgw.state.kinds import kind_at


def authorise(call: Call, document: ChangeDocument, desired: Desired, *, dry_run: bool) -> None:
    """Raise ApiError unless a caller may make a change. Apps without a tenant become its own."""
    # A dry run shows the present records, and changes none.
    rights, right = call.service.rights, Right.READ if dry_run else Right.WRITE
    if rights.tenants is None:
        need(rights, right)
        return
    if document.zones:
        call.allow(None)
    apps = {
        key: replace(app, tenant=tenant_named(rights, app.tenant))
        for key, app in document.wanted.items()
        if isinstance(app, App)
    }
    document.wanted.update(apps)
    # Rejecting a move from a foreign app would reveal which app serves the domain.
    document.sources = {
        key: app_id
        for key, app_id in document.sources.items()
        if call.sees(app_tenant(desired, app_id))
    }
    for key, content in [*document.wanted.items()]:
        if not (app_id := _app_of(key)):
            call.allow(None)
        elif not call.sees(app_tenant(desired, app_id)):
            own = app_key(app_id)
            is_new = own not in desired.records and (own in apps or own in document.invalid)
            if content is None and not is_new:
                del document.wanted[key]  # to delete what is missing is no fault
            elif not is_new:
                raise unknown("app", app_id)
    need(rights, right)


async def sees_past(
    call: Call, past: Sequence[PastRecord], durable: DurableState, generation: int
) -> bool:
    """Return whether all records of a past change were the caller's, and still are.

    Raises ChangeRefused, StateUnavailable.
    """
    if call.sees(None):
        return True
    app_ids = {_app_of(one.key) for one in past if not is_inventory(one.key)}
    if not app_ids:
        return False
    apps = [app for one in past for app in (one.before, one.after) if isinstance(app, App)]
    # Rules name no tenant, and the id of their app may have been another tenant's then.
    for app_id in app_ids - {app.app_id for app in apps}:
        if not app_id or (app := await past_app(durable, app_id, generation)) is None:
            return False
        apps.append(app)
    apps += filter(None, map(partial(get_app, durable.desired), app_ids))
    return all(call.sees(app.belongs_to) for app in apps)


def sees_record(call: Call, desired: Desired, key: str) -> bool:
    """Return whether a record is one that the caller's token covers."""
    app_id = _app_of(key)
    return call.sees(app_tenant(desired, app_id) if app_id else None)


def _app_of(key: str) -> str:
    return app_of_key(kind_at(key).parent(key) or key) or ""
