"""Works out what a restore destroys or exposes."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import App
from smartgw.features.changes.backup.archive import Records
from smartgw.features.changes.backup.restore import plan_restore
from smartgw.routing.policy import AppState
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, Draft, links_at
from smartgw.state.effects import Effect
from smartgw.state.review import Review


def review_restore(restored: Records, current: Records) -> Review:
    """Return the effects of replacing the shared state `current` with `restored`."""
    draft = Draft(ConfigState())
    for entry in current.values():
        draft.apply_entry(entry)
    before, _ = draft.build(max((entry.revision for entry in current.values()), default=0), "")

    plan = plan_restore(BucketKind.STATE, restored, current)
    writes = [*(replace(entry, value=None) for entry in plan.delete), *plan.overwrite, *plan.add]
    draft = Draft(before)
    for entry in writes:
        # A draft ignores entries that are older than those it has.
        draft.apply_entry(replace(entry, revision=before.revision + 1 + entry.revision))
    after, _ = draft.build(before.revision, "")
    return Review(by_cause={entry.key: [*_effects(before, after, entry.key)] for entry in writes})


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the usual effects, and the changes that any other write would have asked for."""
    old, new = before.record(key), after.record(key)
    if (old or new) and (hook := links_at(key).effects) is not None:
        yield from hook(before, after, key)
    match old, new:
        case App() as app, None:
            yield Effect(key, "removed", f"app {app.app_id} is deleted")
        case App(state=AppState.SUSPENDED | AppState.RETIRED) as app, App(state=AppState.ACTIVE):
            yield Effect(key, "exposed", f"app {app.app_id} is no longer {app.state}")
        case Tenant(suspended=True) as tenant, None | Tenant(suspended=False):
            yield Effect(key, "exposed", f"tenant {tenant.tenant} is no longer suspended")
