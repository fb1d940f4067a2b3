"""Stores revocations, however many credentials they end, and says where they do not apply yet."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final

from smartgw.base.permissions import Permissions
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import MAX_CHANGE, ChangePlan, Committed, Intent, StateStore
from smartgw.state.kinds import Credential

BATCH_SIZE: Final = MAX_CHANGE * 9 // 10
"""Leaves room for the records that the store adds to a change."""


async def commit_in_batches(store: StateStore, plan: ChangePlan, intent: Intent) -> list[Committed]:
    """Commit a plan as one change, or in order as several if it is too large.

    Otherwise, a thief could prevent a token's revocation by creating enough credentials with it.
    """
    commits = []
    has_more = True

    def next_batch(state: ConfigState) -> StateChange:
        nonlocal has_more
        change = plan(state)
        has_more = len(change) > BATCH_SIZE
        return dict(islice(change.items(), BATCH_SIZE))

    while has_more:
        commits.append(await store.commit(next_batch, replace(intent, revokes=True)))
    return commits


def unapplied_effect(
    gateways: Mapping[str, Collection[str]], permissions: Permissions
) -> Effect | None:
    """Return the warning that names the gateways that lack a revocation, or None.

    Args:
        gateways: See `AckTracker.lagging`. A tenant learns only the names of its own.
    """
    visible = [
        name
        for name, tenants in gateways.items()
        if all(map(permissions.can_access, tenants or (None,)))
    ]
    places = [name_some(visible, limit=20)] if visible else []
    if hidden := sum(not tenants for name, tenants in gateways.items() if name not in visible):
        places.append(f"{hidden} of the platform's gateways")
    if not places:
        return None
    message = f"not yet applied on {' and '.join(places)}, where the old access may still work"
    advice = "; see: smartgw gateways" if permissions.can_access(None) else ""
    return Effect("", "ineffective", message + advice)


def revoked_effect(key: str, reason: str, credentials: Collection[Credential]) -> Effect:
    """Return a single warning for the credentials that end with the record under `key`."""
    return Effect(key, "revoked", f"{reason}: {name_some(map(str, credentials), limit=10)}")
