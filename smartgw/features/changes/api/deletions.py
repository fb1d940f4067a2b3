"""Decides which records a change prunes, and rejects unsafe deletions."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.control.api.responses import ApiError
from smartgw.control.health.events import summarize_names
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.domain_keys import claim_of_key
from smartgw.features.apps.queries import referenced_apps
from smartgw.features.apps.records import (
    MAX_PARTS,
    RULE_PARTS,
    app_of_key,
    rules_key,
    rules_part_key,
)
from smartgw.features.changes.api.document import ChangeDocument
from smartgw.features.changes.history import PastRecord
from smartgw.features.changes.managers import (
    Assignments,
    Inventories,
    Manager,
    created_keys,
    is_inventory,
    is_live,
    read_inventory,
)
from smartgw.features.dns.records import origin_of_key
from smartgw.features.domains.shared_target import target_key
from smartgw.features.rollouts.records import active_rollouts
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import MAX_CHANGE, ChangeRefused
from smartgw.state.kinds import describe_key, path_of
from smartgw.state.settings import SETTINGS_KEY

_SAFE_PRUNE_COUNT: Final = 10
"""Pruning up to this many records is allowed even if they are most of the manager's records."""
_MAX_INVENTORY_CLEANUPS: Final = 10
"""The maximum number of obsolete inventories that one change deletes."""


def find_orphans(
    document: ChangeDocument, managed: Collection[str], manager: Manager, *, guard: bool
) -> list[str]:
    """Return the keys of a manager's records that a document does not mention.

    Args:
        document: The change that the manager sent.
        managed: The keys of the manager's existing records.
        manager: The manager, for the error message.
        guard: Whether to reject a document that appears empty, partial or unrelated.

    Raises:
        ChangeRefused: The guard rejected the document.
    """
    mentioned = document.keys()
    orphans = sorted((key for key in managed if key not in mentioned), key=path_of)
    retained_count = len(document.written_keys().intersection(managed))
    if (
        guard
        and orphans
        and (not retained_count or len(orphans) > max(retained_count, _SAFE_PRUNE_COUNT))
    ):
        raise ChangeRefused(
            "unsafe_prune",
            f"Pruning would delete {len(orphans):,} of the {len(managed):,} records of manager "
            f'"{manager.name}": {summarize_names(map(path_of, orphans))}. Check that you passed '
            "the right "
            "files. If you did, repeat the command with --force.",
        )
    return orphans


def assignments_for_apply(
    document: ChangeDocument, desired: ConfigState, manager: Manager | None, *, rollout: bool
) -> dict[str, Manager | None]:
    """Return the manager that each record in a document will have after it is applied."""
    assignments: dict[str, Manager | None] = {}
    if not rollout:  # a rollout deletes its records later, or never
        assignments |= {key: None for key, content in document.contents.items() if content is None}
    if manager is None:
        return assignments | dict.fromkeys(created_keys(desired, document.contents))
    # The settings have no manager, so that they are never pruned.
    return assignments | dict.fromkeys(document.written_keys() - {SETTINGS_KEY}, manager)


def assignments_for_rollback(
    past: Sequence[PastRecord], inventories: Inventories, is_visible: Callable[[str], bool]
) -> dict[str, Manager | None]:
    """Return the manager assignments to restore, skipping records reassigned since the change."""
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
        if new is not None and old is not None and old != new and is_live(desired.record(key)):
            source = f'manager "{old.name}"' if old.tenants == new.tenants else "another manager"
            taken.setdefault(source, []).append(path_of(key))
    return [
        f'manager "{manager.name}" takes over from {source}: {summarize_names(names)}'
        for source, names in sorted(taken.items())
    ]


_MAX_DELETED_CLAIMS: Final = MAX_CHANGE - MAX_PARTS - 4
"""Leaves room in the change for the app, its rules and its deletion marker."""
_MAX_USES_IN_MESSAGE: Final = 5
_MAX_USES_IN_DETAILS: Final = 1_000


class Deletions(AppDeletions):
    """Checks deletions of apps. Await `prepare` before the other methods."""

    def __init__(self) -> None:
        self._references = References()
        self._index_task: asyncio.Task[None] | None = None

    async def prepare(self, desired: ConfigState) -> None:
        """Build the reference index in a thread. Only the first call does any work."""
        if self._index_task is None:
            indexing = BackgroundExecutor().run(self._references.update, desired)
            self._index_task = asyncio.create_task(indexing, name="references")
        await asyncio.shield(self._index_task)

    def check(self, desired: ConfigState, change: StateChange) -> None:
        """Raise ApiError if a change deletes an app that is in use."""
        deleted = (
            key for key, record in desired.effective_change(change).items() if record is None
        )
        if app_ids := [*filter(None, map(app_of_key, deleted))]:
            _reject_if_in_use(
                self._references.referrers_of(desired.with_change(change)[0], app_ids)
            )

    def released_claims(self, desired: ConfigState, change: StateChange) -> StateChange:
        """Return deletions for the released domain claims of the apps that a change deletes.

        Otherwise, their tokens could verify a domain for a later app with the same ID.
        """
        deleted = (key for key, record in change.items() if record is None)
        if not (app_ids := [*filter(None, map(app_of_key, deleted))]):
            return {}
        after, _ = desired.with_change(change)
        referrers = self._references.referrers_of(after, app_ids).values()
        return {key: None for keys in referrers for key in keys if not is_live(after.record(key))}

    def cascade(self, app_id: str, desired: ConfigState) -> StateChange:
        """Return the deletions of an app's rules and domains, which belong in the same change.

        Raises:
            ApiError: Another app needs the app, or it has too many domains for one change.
        """
        own_suffix = f".{app_id.encode().hex()}"
        referrers = self._references.referrers_of(desired, (app_id,)).get(app_id, ())
        _reject_if_in_use({app_id: [key for key in referrers if not key.endswith(own_suffix)]})
        claims = [*filter(claim_of_key, referrers)]
        live = [key for key in claims if is_live(desired.record(key))]
        if len(live) > _MAX_DELETED_CLAIMS:
            raise ApiError(
                409,
                "too_many_records",
                f"app {app_id} has {len(live):,} domains, but at most {_MAX_DELETED_CLAIMS} can be "
                "deleted with it; delete some domains first, or retire the app",
            )
        # The domain watcher invalidates the released claims that do not fit.
        fitting = islice(dict.fromkeys((*live, *claims)), _MAX_DELETED_CLAIMS)
        prefix = rules_part_key(app_id, "")
        parts = (key for key in desired.listed(RULE_PARTS) if key.startswith(prefix))
        keys = (*fitting, *parts, rules_key(app_id), target_key(app_id))
        return desired.effective_change(dict.fromkeys(keys))


def _reject_if_in_use(referrers: Mapping[str, Sequence[str]]) -> None:
    uses = [(app_id, describe_key(key)) for app_id, keys in referrers.items() for key in keys]
    if uses:
        summary = "; ".join(
            f"app {app_id} is needed by {user}" for app_id, user in uses[:_MAX_USES_IN_MESSAGE]
        )
        more = (
            f"; and {len(uses) - _MAX_USES_IN_MESSAGE} more"
            if len(uses) > _MAX_USES_IN_MESSAGE
            else ""
        )
        listed = [{"app_id": app_id, "by": user} for app_id, user in uses[:_MAX_USES_IN_DETAILS]]
        message = f"{summary}{more}; delete or update those records too"
        raise ApiError(409, "in_use", message, extra_fields={"uses": listed})


class References:
    """A reverse index from each app to the records that reference it, updated incrementally."""

    def __init__(self) -> None:
        self._desired = ConfigState()
        self._referenced_apps: dict[str, frozenset[str]] = {}
        self._referrers: dict[str, set[str]] = {}

    def update(self, desired: ConfigState) -> None:
        """Update the index to the given state. The first call is O(n)."""
        for key in desired.records.changed_keys(self._desired.records):
            for app_id in self._referenced_apps.pop(key, ()):
                self._referrers[app_id].discard(key)
                if not self._referrers[app_id]:
                    del self._referrers[app_id]
            if app_ids := referenced_apps(desired, key):
                self._referenced_apps[key] = app_ids
                for app_id in app_ids:
                    self._referrers.setdefault(app_id, set()).add(key)
        self._desired = desired

    def referrers_of(self, desired: ConfigState, app_ids: Iterable[str]) -> dict[str, list[str]]:
        """Return the keys of the records that reference each of the given apps, if any."""
        self.update(desired)
        return {app: sorted(self._referrers[app]) for app in app_ids if app in self._referrers}
