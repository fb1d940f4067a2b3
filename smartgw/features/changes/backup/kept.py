"""Keeps closed what has been closed since a backup, and reopens it on request. Does no I/O."""

from collections.abc import Iterable
from dataclasses import replace

from smartgw.features.apps.policy_history import history_key
from smartgw.features.apps.queries import policy_keys_of
from smartgw.features.apps.records import PLATFORM, App, app_of_key, rules_key
from smartgw.features.changes.backup.archive import BackupError, BucketSnapshot
from smartgw.features.changes.backup.restore import (
    differences,
    has_lost_all_apps,
    state_of,
    with_later_placements,
    with_writes,
)
from smartgw.state.config_state import ConfigState, Kept, KeyValueEntry
from smartgw.state.going_back import go_back
from smartgw.state.kinds import encode, is_restored, kind_at, path_of


def with_access_kept_closed(
    backup: BucketSnapshot, current: BucketSnapshot, now: float
) -> tuple[BucketSnapshot, list[Kept]]:
    """Return a backup of the state that reopens nothing, and what it keeps closed."""
    if not _knows_later_changes(current, backup):
        return backup, []
    differing = differences(current.records, backup.records)
    if not any(map(is_restored, differing)):
        return backup, []
    newest = state_of(current.records)
    older = with_writes(newest, differing.values())
    keys = filter(is_restored, differing)
    earlier = {key: older.record(key) for key in keys if key not in older.unreadable}
    change, kept = go_back(newest, earlier, now=now)
    records = dict(backup.records)
    for key, record in older.effective_change(change).items():
        if record is None:
            del records[key]
        elif record == newest.record(key):
            records[key] = current.records[key]
        else:
            # The revision decides which of two apps gets a contested name.
            revision = records[key].revision if key in records else 0
            records[key] = KeyValueEntry(key, encode(record), revision, now)
    return replace(backup, records=records), kept


def _knows_later_changes(current: BucketSnapshot, backup: BucketSnapshot) -> bool:
    """Return False if a state was lost or predates a backup, so that its gaps revoke nothing."""
    if not any(map(is_restored, current.records)) or has_lost_all_apps(backup, current.records):
        return False
    return current.revision >= backup.revision or _last_write(current) >= _last_write(backup)


def _last_write(snapshot: BucketSnapshot) -> float:
    return max((entry.time for entry in snapshot.records.values()), default=0.0)


def with_reopened(
    current: BucketSnapshot, backup: BucketSnapshot, paths: Iterable[str]
) -> BucketSnapshot:
    """Return the current state with some records exactly as they are in a backup.

    Raises:
        BackupError: Neither has a record with one of these names.
    """
    earlier = with_later_placements(backup, current.records).records
    known = {path_of(key): key for key in (*earlier, *current.records) if is_restored(key)}
    known.setdefault(path_of(rules_key(PLATFORM)), rules_key(PLATFORM))
    records = dict(current.records)
    older, newest = state_of(earlier), state_of(current.records)
    for path in paths:
        if path not in known:
            raise BackupError(f"{path} is not a record; use a name that the restore has listed")
        for key in _keys_of(known[path], older, newest):
            if key in earlier:
                records[key] = earlier[key]
            else:
                records.pop(key, None)
    return replace(current, records=records)


def _keys_of(key: str, older: ConfigState, newest: ConfigState) -> set[str]:
    """Return a key with those of the records that belong to it, such as an app's rules."""
    keys = {key}
    if (app_id := app_of_key(key)) is not None:
        if older.get(key, App) is None:
            raise BackupError(f"the backup has no app {app_id}")
        keys |= {rules_key(app_id), history_key(app_id)}
        keys |= {each for each in policy_keys_of(older, app_id) if each not in newest.records}
    heads = [(each, state.record(each)) for each in keys for state in (older, newest)]
    return keys.union(*(kind_at(each).parts(head) for each, head in heads if head is not None))
