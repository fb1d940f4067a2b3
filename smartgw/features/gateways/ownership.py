"""Finds the apps that change owner when a cluster is added or removed, and pins them."""

import asyncio
from collections.abc import Sequence, Set
from dataclasses import replace
from functools import partial
from typing import Final

from smartgw.base.wording import pluralize, summarize_names
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import App, app_key
from smartgw.features.gateways.clusters.forecast import Move, moves
from smartgw.features.gateways.takeover import TakeoverPlan
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent, StateStore

MAX_LISTED_APPS: Final = 20
_PINS_PER_CHANGE: Final = 500


async def forecast_moves(state: ConfigState, before: Set[str], after: Set[str]) -> list[Move]:
    """Return the apps that would get another owner if the set of clusters changed."""
    if before == after:
        return []
    unpinned = (app.app_id for app in state.all_of(App) if app.owner is None)
    # Hashing 100,000 app IDs would stall the event loop.
    return await asyncio.to_thread(lambda: moves(sorted(unpinned), before, after))


async def pin_apps(store: StateStore, moving: Sequence[Move], intent: Intent) -> None:
    """Pin apps to their current owners.

    Raises:
        StateUnavailable: Some apps may not have been pinned. Repeating the call is safe.
    """
    move = replace(intent, moves_apps=True)
    for start in range(0, len(moving), _PINS_PER_CHANGE):
        await store.commit(partial(_pins, moving[start : start + _PINS_PER_CHANGE]), move)


def _pins(moving: Sequence[Move], state: ConfigState) -> StateChange:
    change = {}
    for move in moving:
        app = get_app(state, move.app_id)
        if app is not None and app.owner is None:
            pinned = replace(app, owner=move.owner, owner_epoch=app.owner_epoch + 1)
            change[app_key(move.app_id)] = pinned
    return change


def apps_to_place(state: ConfigState, plan: TakeoverPlan) -> list[App]:
    """Return the apps whose records a removal changes, sorted by ID."""
    if plan.before == plan.after:
        return []
    apps = filter(plan.changes, state.all_of(App))
    return sorted(apps, key=lambda app: app.app_id)


async def place_apps(store: StateStore, plan: TakeoverPlan, intent: Intent) -> None:
    """Pin apps to the owners that they must have after a removal.

    Raises:
        StateUnavailable: Some apps may not have been placed. Repeating the call is safe.
    """

    def place(batch: Sequence[App], state: ConfigState) -> StateChange:
        current = filter(None, (get_app(state, app.app_id) for app in batch))
        return {app_key(app.app_id): plan.placed(app) for app in current}

    move = replace(intent, moves_apps=True)
    # The second pass is for the apps that were created during a long first pass.
    for _ in range(2):
        apps = apps_to_place(store.state, plan)
        for start in range(0, len(apps), _PINS_PER_CHANGE):
            await store.commit(partial(place, apps[start : start + _PINS_PER_CHANGE]), move)


def pinned_to(state: ConfigState, cluster: str) -> list[str]:
    """Return the IDs of the apps that are pinned or moving to a cluster."""
    return sorted(app.app_id for app in state.all_of(App) if cluster in (app.owner, app.moving_to))


def choice_required(moving: Sequence[Move]) -> ChangeRefused:
    """Return the error that lists the apps that would move and asks what to do with them."""
    lines = [
        f"This changes the owner cluster of {pluralize(len(moving), 'app')}:",
        *(f"  {m.app_id}: {m.owner} -> {m.next_owner}" for m in moving[:MAX_LISTED_APPS]),
        *(["  ..."] if len(moving) > MAX_LISTED_APPS else []),
        "Add --pin to keep each app in its current cluster, or --rebalance to move the apps. An "
        "app that moves accepts writes only if its new owner has hosts and data for it.",
    ]
    return ChangeRefused("apps_would_move", "\n".join(lines))


def still_owns_apps(cluster: str, apps: Sequence[str], *, pinned: bool) -> ChangeRefused:
    """Return the error for the last machine of a cluster that apps still depend on."""
    message = (
        f'This is the last machine of cluster "{cluster}", which owns '
        f"{pluralize(len(apps), 'pinned app' if pinned else 'app')}: "
        f"{summarize_names(apps, MAX_LISTED_APPS)}. Move each app first with "
        f"`smartgw apps move APP "
        "--to CLUSTER`"
    )
    alternative = "." if pinned else ", or use --rebalance instead of --pin."
    return ChangeRefused("cluster_owns_apps", message + alternative)
