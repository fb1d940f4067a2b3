"""Builds the records for a new rollout, and detects conflicting writes."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import product, starmap
from typing import Final

from smartgw.base.secrets import Secret
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import Tenant, tenant_in
from smartgw.control.tenants.refusals import QuotaExceeded
from smartgw.features.apps.domain_keys import without_claims
from smartgw.features.apps.facts import is_fact, opens_access, with_facts
from smartgw.features.apps.queries import (
    apps_of_keys,
    effective_rules,
    get_app,
    policies_using,
    policy_keys_of,
    referenced_apps,
    secret_keys_of,
)
from smartgw.features.apps.records import (
    PLATFORM,
    POLICIES,
    RULES,
    App,
    app_key,
    app_of_key,
    app_of_rules_key,
)
from smartgw.features.rollouts.records import (
    EDIT_PIECE,
    FIRST_PINNED_PIECE,
    HEAD_PIECE,
    MAX_ACTIVE,
    MAX_STORED_ROLLOUTS,
    Pinned,
    Rollout,
    RolloutState,
    active_rollouts,
    generation_of,
    piece_key,
    pieces_of,
    rollouts_in,
)
from smartgw.features.tenants.grants import Grant, rewrites_paths, shared_deployments
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent, NameTaken
from smartgw.state.kinds import Record, claims_of, describe_key, key_of, kind_of
from smartgw_hosts.shell import shell

_RESERVED_FOR_PLATFORM: Final = 5


def split(desired: ConfigState, change: StateChange) -> tuple[StateChange, StateChange]:
    """Split a change into the part that takes effect immediately and the part to roll out."""
    # A deleted app keeps its domains until the rollout completes, because it may be aborted.
    claims = without_claims(desired, change)
    change = desired.effective_change({key: change[key] for key in change if key not in claims})
    facts = {
        key: record if is_fact(key) else _with_facts(desired.record(key), record)
        for key, record in change.items()
        if is_fact(key) or key in desired.records
    }
    rest = {key: record for key, record in change.items() if record != facts.get(key)}
    return {key: record for key, record in facts.items() if record != desired.record(key)}, rest


def _with_facts(old: Record | None, new: Record | None) -> Record | None:
    """Like `with_facts`, but also copy the tenant, which determines whose keys are accepted."""
    merged = with_facts(old, new)
    if not isinstance(merged, App) or not isinstance(new, App):
        return merged
    return replace(merged, tenant=new.tenant)


def check_nothing_opens(desired: ConfigState, facts: StateChange) -> None:
    """Raise ChangeRefused if the immediate part of a rollout admits more callers.

    They would all get in at once, and aborting the rollout would not shut them out again.
    """
    for key, new in facts.items():
        old = desired.record(key)
        if isinstance(old, App) and isinstance(new, App):
            opens = opens_access(old, new)
        else:
            opens = isinstance(old, Tenant) and old.suspended and not _is_suspended(new)
        if opens:
            raise ChangeRefused(
                "would_expose_app",
                f"{describe_key(key)} would immediately accept more callers, which an abort could "
                "not undo; change its state, callers and exposure without a rollout",
            )


def _is_suspended(tenant: Record | None) -> bool:
    return isinstance(tenant, Tenant) and tenant.suspended


def check_later_facts(desired: ConfigState, rollout_id: str, pinned: Pinned) -> None:
    """Raise ChangeRefused if a rollout would undo a later suspension.

    Moving a name from a suspended app to another app would put that name back in service.
    """
    pinned_at = generation_of(desired, rollout_id, FIRST_PINNED_PIECE) - desired.generation_offset
    for key in pinned.change:
        stored = desired.stored(key)
        if stored is None or stored.revision <= pinned_at or not isinstance(stored.record, App):
            continue
        app = stored.record
        moves_names = any(pinned.names.get(name, key) != key for name in app.claims)
        if moves_names and app.state is AppState.SUSPENDED:
            raise ChangeRefused(
                "would_expose_app",
                f"{describe_key(key)} was suspended after the rollout was created",
            )


def pending_changes(desired: ConfigState, tenant: str) -> Iterator[tuple[str, StateChange]]:
    """Yield the ID and the change of each rollout in progress that may concern a tenant."""
    for rollout, pinned in _pinning_rollouts(desired):
        if rollout.tenants is None or tenant in rollout.tenants:
            yield rollout.id, pinned.change


def count_rollouts(desired: ConfigState, tenant: str) -> int:
    """Return the number of a tenant's rollouts in progress."""
    return sum(tenant in (rollout.tenants or ()) for rollout, _ in _pinning_rollouts(desired))


def next_id(desired: ConfigState) -> str:
    """Return the id for a new rollout."""
    number = desired.generation + 1
    while piece_key(f"r-{number}", HEAD_PIECE) in desired.records:
        number += 1
    return f"r-{number}"


def initial_records(
    desired: ConfigState, rollout: Rollout, change: StateChange, intent: Intent
) -> StateChange:
    """Return the records that create a rollout. Raises ChangeRefused or NameTaken."""
    new, others = Pinned(change), {other.id for other, _ in active_rollouts(desired)}
    if len(others) >= MAX_ACTIVE:
        message = f"{MAX_ACTIVE} rollouts are already in progress; complete or abort one first"
        raise ChangeRefused("too_many_rollouts", message)
    check_pins(desired, change, intent)
    after, _ = desired.with_change(change)
    for other, pinned in _pinning_rollouts(desired):
        for app_id in new.affected_apps(after) & pinned.affected_apps(after):
            # A request uses the same variant for an app's record and for its rules.
            raise _pinned_error(app_key(app_id), other.id)
    for name in new.names:
        for holder in {*desired.claimants(name)} - change.keys():
            raise NameTaken.claimed_by(name, holder)
    oldest = [
        stored.id
        for stored in rollouts_in(desired)[MAX_STORED_ROLLOUTS - 1 :]
        if stored.id not in others
    ]
    return {
        **dict.fromkeys(starmap(piece_key, product(oldest, (EDIT_PIECE, HEAD_PIECE)))),
        **{key_of(piece): piece for piece in (*pieces_of(rollout.id, change), rollout.piece())},
    }


def check_rollout_quota(desired: ConfigState, tenants: Collection[str]) -> None:
    """Raise ChangeRefused if a tenant's rollout quota or the shared limit is reached."""
    for name in tenants:
        tenant = tenant_in(desired, name)
        usage = count_rollouts(desired, name)
        if usage >= tenant.limit(Quota.ROLLOUTS):
            exceeded = QuotaExceeded(tenant, Quota.ROLLOUTS, usage=usage, needed=usage + 1)
            raise ChangeRefused("too_many_rollouts", str(exceeded), exceeded.extra_fields)
    if len([*_pinning_rollouts(desired)]) >= MAX_ACTIVE - _RESERVED_FOR_PLATFORM:
        message = "Too many tenant rollouts are in progress. Retry when one has finished."
        raise ChangeRefused("too_many_rollouts", message)


def check_pins(desired: ConfigState, change: StateChange, intent: Intent) -> None:
    """Raise ChangeRefused or NameTaken if a change conflicts with an active rollout."""
    for rollout, pinned in _pinning_rollouts(desired):
        if rollout.id == intent.rollout:
            continue
        needs = _Dependencies(desired, pinned)
        for key, record in change.items():
            if _conflicts_with(desired, pinned, needs, key, record):
                raise _pinned_error(key, rollout.id)
            for name in claims_of(record):
                if (holder := pinned.names.get(name, key)) != key and key not in pinned.change:
                    raise NameTaken.claimed_by(name, holder)
        if (app_id := _shared_catalog_in_policy_rollout(desired, pinned, change)) is not None:
            raise _pinned_error(app_key(app_id), rollout.id)
        if (app_id := _rewritten_grant(desired, pinned, change)) is not None:
            raise _pinned_error(app_key(app_id), rollout.id)
        if deleted := {app_of_key(key) for key, record in pinned.change.items() if record is None}:
            for app_id in deleted.intersection(_newly_referenced_apps(desired, change)):
                raise _pinned_error(app_key(str(app_id)), rollout.id)


def check_required(
    desired: ConfigState, change: StateChange, intent: Intent, kinds: Collection[str]
) -> None:
    """Raise ChangeRefused for a direct write to a kind of record that requires a rollout."""
    if not kinds or intent.rollout is not None:
        return
    for key, record in change.items():
        kind = "plugins" if app_of_rules_key(key) == PLATFORM else kind_of(key)
        if kind == POLICIES:
            kind = RULES
        if kind in kinds and with_facts(desired.record(key), record) != record:
            message = f"changes to {kind} require a rollout; use smartgw apply --rollout canary"
            raise ChangeRefused("needs_rollout", f"{describe_key(key)}: {message}")


def _pinning_rollouts(desired: ConfigState) -> Iterator[tuple[Rollout, Pinned]]:
    for rollout, pinned in active_rollouts(desired):
        if rollout.progress.state is not RolloutState.ROLLED_BACK:
            yield rollout, pinned


class _Dependencies:
    """What a rollout needs once it completes, worked out at most once for all keys of a write."""

    def __init__(self, desired: ConfigState, pinned: Pinned) -> None:
        self._desired = desired
        self._pinned = pinned

    @cached_property
    def _after(self) -> ConfigState:
        return self._desired.with_change(self._pinned.change)[0]

    @cached_property
    def attached_policies(self) -> set[str]:
        """The keys of the policies that the rollout attaches to apps."""
        return {
            key
            for app_id in self._pinned.apps
            for key in policy_keys_of(self._after, app_id) - policy_keys_of(self._desired, app_id)
        }

    @cached_property
    def _app_secrets(self) -> set[str]:
        apps = self._pinned.apps
        return {key for app_id in apps for key in secret_keys_of(self._after, app_id).values()}

    def has_secret(self, key: str) -> bool:
        """Return whether a pinned app or policy refers to the secret with this key."""
        policies = policies_using(self._after, {key})
        return key in self._app_secrets or not self._pinned.change.keys().isdisjoint(policies)


def _conflicts_with(
    desired: ConfigState, pinned: Pinned, needs: _Dependencies, key: str, record: Record | None
) -> bool:
    """Return whether a write modifies a pinned record or removes one of its dependencies."""
    before = desired.record(key)
    if key in pinned.change and with_facts(before, record) != record:
        return True
    if record is None and isinstance(before, Secret):
        return needs.has_secret(key)
    if kind_of(key) == POLICIES:
        # The checks of this write cannot see the apps that the rollout attaches the policy to.
        return key in needs.attached_policies
    if not isinstance(before, App) or before.app_id not in pinned.required_apps:
        return False
    if not isinstance(record, App) or record.effective_tenant != before.effective_tenant:
        return True
    # This change would grant access to another tenant's hosts, which was not considered when the
    # pinned rules were authorized.
    granted = shared_deployments(desired, record) - shared_deployments(desired, before)
    return bool(granted) and before.app_id in pinned.apps


def _shared_catalog_in_policy_rollout(
    desired: ConfigState, pinned: Pinned, change: StateChange
) -> str | None:
    """Return a catalog through which a change lets a pinned policy reach another tenant's hosts."""
    if all(kind_of(key) != POLICIES for key in pinned.change):
        return None

    def reach(state: ConfigState, app_id: str) -> set[tuple[str, Grant]]:
        policies = policy_keys_of(state, app_id) & pinned.change.keys()
        return set(product(policies, shared_deployments(state, get_app(state, app_id))))

    after, _ = desired.with_change(change)
    return next(
        (app for app in apps_of_keys(change) if reach(after, app) - reach(desired, app)), None
    )


def _rewritten_grant(desired: ConfigState, pinned: Pinned, change: StateChange) -> str | None:
    """Return a catalog whose paths a change rewrites while a rollout gives it shared hosts.

    The checks of this write cannot see the grant, and the grant was checked against the old rules.
    """
    for key, app in pinned.change.items():
        if not isinstance(app, App) or not shared_deployments(desired, app):
            continue
        granted, _ = desired.with_change({key: app})
        after, _ = granted.with_change(change)
        is_changed = effective_rules(granted, app.app_id) != effective_rules(after, app.app_id)
        if is_changed and rewrites_paths(after, app.app_id):
            return app.app_id
    return None


def _newly_referenced_apps(desired: ConfigState, change: StateChange) -> Iterator[str]:
    """Yield the apps that a change newly references."""
    after, _ = desired.with_change(change)
    for key in change:
        yield from referenced_apps(after, key) - referenced_apps(desired, key)


def _pinned_error(key: str, rollout_id: str) -> ChangeRefused:
    message = (
        f"{describe_key(key)}: pinned by rollout {rollout_id}; wait for it to finish, or run: "
        f"{shell(t'smartgw rollouts abort {rollout_id}')}"
    )
    return ChangeRefused("in_rollout", message, {"rollout": rollout_id})
