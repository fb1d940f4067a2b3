"""Decides which manager each record has after a change, and which records the change prunes."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from smartgw.base.wording import summarize_names
from smartgw.control.tenants.records import tenant_key
from smartgw.features.apps.queries import policy_keys_of
from smartgw.features.apps.records import App, app_key, app_of_rules_key, rules_key
from smartgw.features.changes.api.document import ChangeDocument
from smartgw.features.changes.history import PastRecord
from smartgw.features.changes.managers import (
    Assignment,
    Assignments,
    Inventories,
    Manager,
    Provenance,
    created_keys,
    is_inventory,
    is_live,
    read_inventory,
)
from smartgw.features.dns.records import origin_of_key
from smartgw.features.rollouts.records import active_rollouts
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import path_of
from smartgw.state.settings import SETTINGS_KEY

_SAFE_PRUNE_COUNT: Final = 10
"""Pruning up to this many records is allowed even if they are most of the manager's records."""
_MAX_INVENTORY_CLEANUPS: Final = 10
"""The maximum number of obsolete inventories that one change deletes."""


@dataclass(frozen=True, slots=True)
class Orphans:
    """The keys of a manager's records that a document does not mention.

    Attributes:
        deleted: The records that pruning deletes.
        released: The records that pruning leaves as they are, without a manager. These are the
            adopted records, and whatever guards them or is needed by them.
    """

    deleted: Sequence[str]
    released: Sequence[str]


def find_orphans(
    document: ChangeDocument, desired: ConfigState, inventories: Inventories, managed: Iterable[str]
) -> Orphans:
    """Return what pruning would do, given the keys of the manager's existing records."""
    orphans = set(managed) - document.keys()
    pending = [key for key in orphans if _has_provenance(inventories, key, Provenance.ADOPTED)]
    released = set(pending)
    while pending:
        needed = orphans.intersection(_needed_keys(desired, pending.pop())) - released
        released |= needed
        pending += needed
    return Orphans(sorted(orphans - released, key=path_of), sorted(released, key=path_of))


def _has_provenance(inventories: Inventories, key: str, provenance: Provenance) -> bool:
    assignment = inventories.assignment_of(key)
    return assignment is not None and assignment.provenance is provenance


def _needed_keys(desired: ConfigState, key: str) -> set[str]:
    """Return the records without which an app or its rules would lose a guard or a destination."""
    if (app := desired.get(key, App)) is not None:
        guards = {rules_key(app.app_id), tenant_key(app.effective_tenant)}
        return {*guards, *policy_keys_of(desired, app.app_id), *desired.references(key)}
    if (app_id := app_of_rules_key(key)) is not None:
        # Rules must not keep alive an app that the manager has created and now removes.
        return {*policy_keys_of(desired, app_id), *desired.references(key)} - {app_key(app_id)}
    return set()


def check_prune_size(
    document: ChangeDocument, managed: Collection[str], deleted: Sequence[str], manager: Manager
) -> None:
    """Raise ChangeRefused if a document that prunes appears empty, partial or unrelated."""
    retained_count = len(document.written_keys().intersection(managed))
    if deleted and (not retained_count or len(deleted) > max(retained_count, _SAFE_PRUNE_COUNT)):
        raise ChangeRefused(
            "unsafe_prune",
            f"Pruning would delete {len(deleted):,} of the {len(managed):,} records of manager "
            f'"{manager.name}": {summarize_names(map(path_of, deleted))}. Check that you passed '
            "the right files. If you did, repeat the command with --force.",
        )


def prune_effects(inventories: Inventories, deleted: Iterable[str]) -> Iterator[Effect]:
    """Yield an effect for each record that is pruned only with `force`."""
    for key in deleted:
        if origin_of_key(key):
            message = f"{path_of(key)} is deleted, and a rollback cannot restore it"
            yield Effect(key, "removed", message, needs_force=True)
        if _has_provenance(inventories, key, Provenance.UNKNOWN):
            message = (
                f"{path_of(key)} is deleted, although it may be older than its manager (version "
                "0.1.0 did not record that); to delete it without force, list it under `delete`, "
                "and to keep it, first apply it with another manager"
            )
            yield Effect(key, "removed", message, needs_force=True)


def release_advice(released: Sequence[str], manager: Manager) -> list[str]:
    """Return a notice if pruning releases any records."""
    if not released:
        return []
    return [
        f'manager "{manager.name}" releases {summarize_names(map(path_of, released))}: pruning '
        "keeps the records that the manager did not create, and those that they need; to delete "
        "them, list them under `delete`"
    ]


def assignments_for_apply(
    document: ChangeDocument,
    desired: ConfigState,
    inventories: Inventories,
    manager: Manager | None,
    *,
    rollout: bool,
    new_zones: Collection[str] = (),
) -> dict[str, Assignment | None]:
    """Return the manager that each record in a document will have after it is applied.

    `new_zones` has the keys of the zones that this change has created ahead of its other records.
    """
    assignments: dict[str, Assignment | None] = {}
    if not rollout:  # a rollout deletes its records later, or never
        assignments |= {key: None for key, content in document.contents.items() if content is None}
    if manager is None:
        return assignments | dict.fromkeys(created_keys(desired, document.contents))
    # The settings have no manager, so that they are never pruned.
    for key in document.written_keys() - {SETTINGS_KEY}:
        exists = key in desired.unreadable or is_live(desired.record(key))
        if key in new_zones or not exists:
            assignments[key] = Assignment(manager, Provenance.CREATED)
        elif inventories.manager_of(key) == manager:
            assignments[key] = inventories.assignment_of(key)
        else:
            assignments[key] = Assignment(manager, Provenance.ADOPTED)
    return assignments


def assignments_for_rollback(
    past: Sequence[PastRecord], inventories: Inventories, is_visible: Callable[[str], bool]
) -> dict[str, Assignment | None]:
    """Return the manager assignments to restore, skipping records reassigned since the change."""
    before: dict[str, Assignment] = {}
    after: dict[str, Assignment] = {}
    for record in past:
        if is_inventory(record.key):
            before |= read_inventory(record.before)
            after |= read_inventory(record.after)
    written = {record.key for record in past}
    return {
        key: before.get(key)
        for key in before.keys() | after.keys()
        if before.get(key) != after.get(key) == inventories.assignment_of(key)
        # Other keys were stale, and may now refer to manually created records.
        if key in written or (key in after and is_visible(key))
        if origin_of_key(key) is None  # a rollback leaves zones as they are
    }


def may_have_changed_zones(past: Sequence[PastRecord], inventories: Inventories) -> bool:
    """Return whether a past change may have included zones, which the history omits."""
    inventory_records = (record for record in past if is_inventory(record.key))
    keys = {
        key
        for record in inventory_records
        for key in read_inventory(record.before) | read_inventory(record.after)
    }
    for manager in {inventories.manager_of(record.key) for record in past}:
        if manager is not None:
            keys |= inventories.keys_of(manager)
    return any(origin_of_key(key) is not None for key in keys)


def stale_keys(desired: ConfigState, inventories: Inventories, manager: Manager) -> Iterator[str]:
    """Yield the inventory keys of deleted records, so that they can be cleaned up."""
    pinned = {key for _, rollout in active_rollouts(desired) for key in rollout.change}

    def is_stale(key: str) -> bool:
        return key not in pinned and not is_live(desired.record(key))

    yield from filter(is_stale, inventories.keys_of(manager))
    peers = map(inventories.keys_of, inventories.peers_of(manager))
    for keys in islice(
        (keys for keys in peers if all(map(is_stale, keys))), _MAX_INVENTORY_CLEANUPS
    ):
        yield from keys


def adoption_advice(
    desired: ConfigState, inventories: Inventories, assignments: Assignments, manager: Manager
) -> list[str]:
    """Return a notice for each manager that loses records to this change."""
    taken: dict[str, list[str]] = {}
    for key, new in assignments.items():
        old = inventories.manager_of(key)
        if new is not None and old is not None and old != manager and is_live(desired.record(key)):
            source = (
                f'manager "{old.name}"' if old.tenants == manager.tenants else "another manager"
            )
            taken.setdefault(source, []).append(path_of(key))
    return [
        f'manager "{manager.name}" takes over from {source}: {summarize_names(names)}'
        for source, names in sorted(taken.items())
    ]
