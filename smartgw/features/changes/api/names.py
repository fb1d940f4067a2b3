"""Authorizes a change by the names of its records, before they are parsed (contract 16.16)."""

import contextlib

from smartgw.base.rights import Right
from smartgw.control.api.operations import Call
from smartgw.control.api.rights import need, unknown
from smartgw.features.apps.queries import app_tenant
from smartgw.features.apps.records import app_key
from smartgw.features.changes.api.models import ChangeWrite
from smartgw.state.desired import Desired
from smartgw.state.interface import MAX_CHANGE, DurableState, StateUnavailable
from smartgw_hosts.protocol.ids import check_app_id


async def authorize_names(call: Call, body: ChangeWrite, durable: DurableState) -> None:
    """Raise ApiError if the names in a change already show that the caller may not make it.

    This only saves work. The parsed change is authorized again when it is stored.
    """
    if call.tenants is not None and len(body.apps) + len(body.rules) <= MAX_CHANGE:
        if body.enrolments or body.zones or body.tenants or body.plugins is not None:
            call.allow(None)
        if _foreign_app(call, body, durable.desired) is not None:
            # It may have been registered at another gateway a moment ago.
            with contextlib.suppress(StateUnavailable):
                await durable.look()
            if (app_id := _foreign_app(call, body, durable.desired)) is not None:
                raise unknown("app", app_id)
    need(call.service.rights, Right.READ if body.dry_run else Right.WRITE)
    if body.rollout is not None:
        need(call.service.rights, Right.ROLLOUT)


def _foreign_app(call: Call, body: ChangeWrite, desired: Desired) -> str | None:
    """Return an app in the change that is neither the caller's nor created by the change."""
    for app_id in (*body.apps, *body.rules):
        try:
            key = app_key(check_app_id(app_id))
        except ValueError:
            continue  # reported as an invalid name, without parsing the record
        is_new = app_id in body.apps and key not in desired.records
        if not is_new and not call.sees(app_tenant(desired, app_id)):
            return app_id
    return None
