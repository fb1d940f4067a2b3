"""Keeps an app internal after its last deployment is removed (contract 13.14).

Otherwise, editing a catalog would publish a model server without any key, and a tenant could do so
to an app of the platform by dropping the deployment that it was granted.
"""

from smartgw.features.apps.queries import (
    DEPLOYED,
    deployments_of,
    get_app,
    is_catalog_only,
    name_holder,
    stored_deployments,
)
from smartgw.features.apps.records import App, app_key
from smartgw.state.desired import Desired, StateChange


def keep_internal(desired: Desired, change: StateChange) -> dict[str, App]:
    """Return the records to write so that a change does not open any deployed app.

    An app that the change itself deletes stays deleted.
    """
    dropped: set[str] = set()
    for key, record in change.items():
        dropped |= stored_deployments(key, desired.records.get(key)) - deployments_of(record)
    if not dropped:
        return {}
    after, _ = desired.after(change)
    records = {}
    for app_id in sorted(dropped):
        key = app_key(app_id)
        app = get_app(after, app_id)
        if app_id in after.index(DEPLOYED) or not is_catalog_only(desired, app_id):
            continue
        if app is None:
            # Hosts may announce an app that has no record. It is served under its default label.
            if key in change or key in after.records or name_holder(after, app_id) is not None:
                continue
            app = App(app_id)
        if app.follows_catalogs and not (app.terms and app.terms.internal):
            records[key] = app.as_internal()
    return records
