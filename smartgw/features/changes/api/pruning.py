"""Decides who manages the records of a change, and which records to prune (contract 16.21)."""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import Final

from smartgw.control.health.events import named
from smartgw.features.changes.api.document import ChangeDocument
from smartgw.features.changes.history import PastRecord
from smartgw.features.changes.managers import (
    Assignments,
    Inventories,
    Manager,
    created_keys,
    is_live,
    read_inventory,
)
from smartgw.features.dns.records import is_inventory, origin_of_key
from smartgw.features.rollouts.rollout import under_way
from smartgw.state.desired import Desired
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import path_of

_SMALL_PRUNE: Final = 10
"""This many records can be pruned even if they are the majority of a manager's records."""
_CLEANED_PEERS: Final = 10
"""The maximum number of obsolete inventories that one change deletes."""


def find_orphans(
    document: ChangeDocument, managed: Collection[str], manager: Manager, *, guard: bool
) -> list[str]:
    """Return the keys of a manager's records that a document does not mention.

    Args:
        document: The change that the manager sent.
        managed: The keys of the manager's existing records.
        manager: The manager, for the error message.
        guard: Whether to reject a document that looks empty, partial or unrelated.

    Raises:
        ChangeRefused: The guard has rejected the document.
    """
    mentioned = document.keys()
    orphans = sorted((key for key in managed if key not in mentioned), key=path_of)
    kept = len(document.written_keys().intersection(managed))
    if guard and orphans and (not kept or len(orphans) > max(kept, _SMALL_PRUNE)):
        message = (
            f"Pruning would delete {len(orphans):,} of the {len(managed):,} records of manager "
            f'"{manager.name}": {named(map(path_of, orphans))}. Check that you passed the right '
            "files. If you did, repeat the command with --force."
        )
        raise ChangeRefused("unsafe_prune", message)
    return orphans


def assignments_for_apply(
    document: ChangeDocument, desired: Desired, manager: Manager | None, *, rollout: bool
) -> dict[str, Manager | None]:
    """Return the managers that a document's records have once it is applied."""
    assignments: dict[str, Manager | None] = {}
    if not rollout:  # a rollout deletes its records later, or never
        assignments |= {key: None for key, content in document.wanted.items() if content is None}
    if manager is None:
        return assignments | dict.fromkeys(created_keys(desired, document.wanted))
    return assignments | dict.fromkeys(document.written_keys(), manager)


def assignments_for_rollback(
    past: Sequence[PastRecord], inventories: Inventories, is_visible: Callable[[str], bool]
) -> dict[str, Manager | None]:
    """Return the managers from before a past change, except where they have changed since."""
    before: dict[str, Manager] = {}
    after: dict[str, Manager] = {}
    for record in past:
        if is_inventory(record.key):
            before |= read_inventory(record.before)
            after |= read_inventory(record.after)
    written = {record.key for record in past}
    return {
        key: before.get(key)
        for key in before.keys() | after.keys()
        if before.get(key) != after.get(key) == inventories.manager_of(key)
        # Any other key was stale, and may now be that of a record made by hand.
        if key in written or (key in after and is_visible(key))
        if origin_of_key(key) is None  # a rollback leaves zones as they are
    }


def may_have_changed_zones(past: Sequence[PastRecord], inventories: Inventories) -> bool:
    """Return whether zones may have been applied with a past change, which does not list them."""
    lists = (one for one in past if is_inventory(one.key))
    keys = {key for one in lists for key in read_inventory(one.before) | read_inventory(one.after)}
    for manager in {inventories.manager_of(one.key) for one in past}:
        if manager is not None:
            keys |= inventories.keys_of(manager)
    return any(origin_of_key(key) is not None for key in keys)


def stale_keys(desired: Desired, inventories: Inventories, manager: Manager) -> Iterator[str]:
    """Yield the keys of missing records to remove from inventories, which keeps those bounded."""
    pinned = {key for _, rollout in under_way(desired) for key in rollout.change}

    def is_stale(key: str) -> bool:
        return key not in pinned and not is_live(desired.record(key))

    yield from filter(is_stale, inventories.keys_of(manager))
    peers = map(inventories.keys_of, inventories.peers_of(manager))
    for keys in islice((keys for keys in peers if all(map(is_stale, keys))), _CLEANED_PEERS):
        yield from keys


def takeover_advice(
    desired: Desired, inventories: Inventories, assignments: Assignments, manager: Manager
) -> list[str]:
    """Return a line for each other manager from which a change takes records."""
    taken: dict[str, list[str]] = {}
    for key, new in assignments.items():
        old = inventories.manager_of(key)
        if new is not None and old is not None and old != new and is_live(desired.record(key)):
            source = f'manager "{old.name}"' if old.tenants == new.tenants else "another manager"
            taken.setdefault(source, []).append(path_of(key))
    return [
        f'manager "{manager.name}" takes over from {source}: {named(names)}'
        for source, names in sorted(taken.items())
    ]
