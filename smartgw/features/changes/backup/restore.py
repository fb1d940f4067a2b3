"""Restores a bucket with ordinary writes, because gateways may not delete or replace a stream.

`RESTORE_KEY` is set during the restore. Gateways keep their current state while it is set, and
switch to the restored state in one step afterward, so an interrupted restore is never served.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import batched, groupby
from typing import Final

from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.deleted import (
    CONTROLLER_PREFIXES,
    DELETED_APPS,
    DeletedApp,
    get_marker,
    marker_for,
)
from smartgw.features.apps.placement import owner_notice
from smartgw.features.apps.records import APPS, App, app_key
from smartgw.features.apps.rule_effects import restored_passwords
from smartgw.features.certificates.records import expiry_of
from smartgw.features.changes.backup.archive import BackupError, BucketSnapshot, Records
from smartgw.features.changes.backup.client import (
    BucketClient,
    Write,
    batches,
    for_each,
    without_deletions,
)
from smartgw.features.changes.backup.sources import data_of
from smartgw.features.dns.records import head_key, origin_of_key
from smartgw.features.gateways.records import CLUSTERS, Cluster, is_key_replaced
from smartgw.features.hosts.records import TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.routing.app_config import AppState
from smartgw.state import jetstream
from smartgw.state.buckets import LOST_KEY, RESTORE_KEY, BucketKind
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry, links_at
from smartgw.state.credentials import credential_of
from smartgw.state.effects import Effect
from smartgw.state.kinds import (
    UnreadableRecord,
    decode,
    describe_key,
    encode,
    is_restored,
    kind_at,
    kind_of,
)
from smartgw.state.review import Review

_FROM_GATEWAY: Final = b'{"from_gateway":true}'
_ATTEMPTS: Final = 5
_MAX_SINGLE_ADDITIONS: Final = 1_000
"""More would take seconds, so they are written in batches."""
_ENTRIES_PER_DRAFT: Final = 500
_RETRY_SECONDS: Final = 0.5


def state_of(records: Records) -> ConfigState:
    """Decode the entries of the shared state."""
    revision = max((entry.revision for entry in records.values()), default=0)
    return _with_entries(ConfigState(), records.values(), revision)


def _with_entries(
    state: ConfigState, entries: Iterable[KeyValueEntry], revision: int
) -> ConfigState:
    # A draft lists its changes and copies the shards that they touch, so it must stay small.
    for batch in batched(entries, _ENTRIES_PER_DRAFT, strict=False):
        draft = Draft(state)
        for entry in batch:
            draft.apply_entry(entry)
        state = draft.build(revision, "")[0]
    return state


def differences(current: Records, wanted: Records) -> Records:
    """Return the writes and deletions that give `current` the values of `wanted`."""
    deletions = {
        key: replace(entry, value=None) for key, entry in current.items() if key not in wanted
    }
    return deletions | {
        key: entry
        for key, entry in wanted.items()
        if key not in current or current[key].value != entry.value
    }


def with_writes(state: ConfigState, writes: Iterable[KeyValueEntry]) -> ConfigState:
    """Return a state after writes of any age, which shares its other records with `state`."""
    # A draft ignores entries that are older than those it has.
    later = (replace(entry, revision=state.revision + 1 + entry.revision) for entry in writes)
    return _with_entries(state, later, state.revision)


def review_restore(restored: Records, current: Records) -> Review:
    """Return the effects of replacing the shared state `current` with `restored`."""
    plan = plan_restore(BucketKind.STATE, restored, current)
    writes = [*(replace(entry, value=None) for entry in plan.delete), *plan.overwrite, *plan.add]
    before = state_of(current if writes else {})
    after = with_writes(before, writes)
    effects = ((entry.key, [*_effects(before, after, entry.key)]) for entry in writes)
    return Review(by_cause={key: found for key, found in effects if found})


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the usual effects, and the changes that any other write would have asked for."""
    old, new = before.record(key), after.record(key)
    if (old or new) and (hook := links_at(key).effects) is not None:
        yield from hook(before, after, key)
    yield from restored_passwords(before, after, key)
    if isinstance(new, App):
        yield from _owner_effects(before, new)
    match old, new:
        case App() as app, None:
            yield Effect(key, "removed", f"app {app.app_id} is deleted")
        case _, None if credential_of(old) is not None:
            yield Effect(key, "revoked", f"{describe_key(key)} is deleted")
        case App(state=AppState.SUSPENDED | AppState.RETIRED) as app, App(state=AppState.ACTIVE):
            yield Effect(key, "exposed", f"app {app.app_id} is no longer {app.state}")
        case Tenant(suspended=True) as tenant, None | Tenant(suspended=False):
            yield Effect(key, "exposed", f"tenant {tenant.tenant} is no longer suspended")


def _owner_effects(before: ConfigState, app: App) -> Iterator[Effect]:
    """Name a restored app's owner unless it is certain to be the app's last one."""
    current = before.get(app_key(app.app_id), App)
    last = get_marker(before, app.app_id) if current is None else marker_for(current)
    if last is None:
        return
    # Another tenant's use of the ID may have erased all knowledge of a move.
    is_uncertain = last.tenant != app.effective_tenant and app.has_placement
    if is_uncertain or last.owner != app.owner:
        yield owner_notice(app)


@dataclass(frozen=True, slots=True)
class RecordChanges:
    """The records to add and to overwrite, and the live records to delete."""

    add: list[KeyValueEntry]
    overwrite: list[KeyValueEntry]
    delete: list[KeyValueEntry]

    @property
    def is_empty(self) -> bool:
        """Whether the bucket already has the contents of the backup."""
        return not (self.add or self.overwrite or self.delete)


def plan_restore(kind: BucketKind, backed_up: Records, live: Records) -> RecordChanges:
    """Compare a backup with the live data of a bucket.

    The shared state is made identical to the backup, except for its membership. Certificates are
    merged, so that a restore never brings back an older one. For usage, see `_add_streamed`.
    """
    plan = RecordChanges(add=[], overwrite=[], delete=[])
    for key, entry in backed_up.items():
        current = live.get(key)
        if current is None:
            plan.add.append(entry)
        elif current.value != entry.value and not _keeps_live(kind, current, entry):
            plan.overwrite.append(entry)
    if kind is BucketKind.STATE:
        rewound = _without_membership(live)
        plan.delete.extend(entry for key, entry in rewound.items() if key not in backed_up)
    return plan


def check_keeps_newer_records(restored: Records, live: Records) -> None:
    """Raise BackupError if restoring the state would change a record of a newer version."""
    plan = plan_restore(BucketKind.STATE, restored, live)
    for entry in (*plan.overwrite, *plan.delete):
        try:
            decode(entry.key, live[entry.key].value or b"")
        except UnreadableRecord as error:
            if error.newer:
                raise BackupError(
                    f"{describe_key(entry.key)} was written by a newer version of Smart Gateway; "
                    "upgrade this machine before you restore"
                ) from None


def _keeps_live(kind: BucketKind, live: KeyValueEntry, backed_up: KeyValueEntry) -> bool:
    if kind is BucketKind.CERTS:
        expiry = expiry_of(live)
        return expiry is not None and expiry >= (expiry_of(backed_up) or 0)
    return not is_restored(live.key)


def _without_membership(records: Records) -> Records:
    return {key: entry for key, entry in records.items() if is_restored(key)}


def with_membership_of(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state whose machines and clusters are those of `current`."""
    kept = {key: entry for key, entry in current.items() if not is_restored(key)}
    return replace(backup, records={**_without_membership(backup.records), **kept})


def with_later_placements(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state in which each app keeps an owner that it has received since.

    A restore does not move an app's data back, and write guards reject an earlier ownership epoch.
    """
    records = dict(backup.records)
    markers = {app_key(marker.app_id): marker for marker in _markers(current)}
    for key, entry in backup.records.items():
        other = current.get(key)
        if kind_of(key) != APPS or (other is not None and other.value == entry.value):
            continue
        marker = markers.get(key)
        with suppress(UnreadableRecord):
            old = decode(key, entry.value or b"")
            assert isinstance(old, App)
            if other is None:
                placed = old if marker is None else marker.place(old)
            else:
                new = decode(key, other.value or b"")
                assert isinstance(new, App)
                is_deleted_since = marker is not None and current[marker.key].time >= entry.time
                placed = _place_over(old, new, marker if is_deleted_since else None)
            if placed != old:
                records[key] = replace(entry, value=encode(placed))
    return replace(backup, records=records)


def _place_over(old: App, new: App, deletion: DeletedApp | None) -> App:
    """Place a backup's app, given the current app with its ID and any deletion between the two."""
    if new.effective_tenant != old.effective_tenant:
        if deletion is not None:
            # Another tenant has reused the ID. Its owner has none of this app's data.
            return marker_for(new).place(deletion.place(old))
        if new.owner_epoch == old.owner_epoch:
            return old  # it has not moved, even if it was handed over
    is_later = new.has_placement and new.owner_epoch >= old.owner_epoch
    return old.with_placement_of(new) if is_later else old


def _markers(records: Records) -> Iterator[DeletedApp]:
    """Yield the readable markers of deleted apps."""
    for key, entry in records.items():
        if kind_of(key) == DELETED_APPS:
            with suppress(UnreadableRecord):
                marker = decode(key, entry.value or b"")
                assert isinstance(marker, DeletedApp)
                yield marker


def with_deletion_markers(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state in which the apps that it lacks are marked as deleted.

    Otherwise a host that still runs such an app would register it again, without its protection.
    A marker in the backup is kept only if it has a higher ownership epoch than the current one.
    """
    markers: dict[str, KeyValueEntry] = {}
    for key, entry in current.items():
        is_removed_app = kind_of(key) == APPS and key not in backup.records
        if not is_removed_app and kind_of(key) != DELETED_APPS:
            continue
        with suppress(UnreadableRecord):
            record = decode(key, entry.value or b"")
            if not isinstance(record, App):
                markers.setdefault(key, entry)
            elif not record.app_id.startswith(CONTROLLER_PREFIXES):
                marker = marker_for(record)
                markers[marker.key] = KeyValueEntry(marker.key, encode(marker), 0, entry.time)
    epochs = {marker.key: marker.owner_epoch for marker in _markers(backup.records)}
    later = {
        marker.key: markers[marker.key]
        for marker in _markers(markers)
        if marker.owner_epoch >= epochs.get(marker.key, 0)
    }
    return replace(backup, records={**backup.records, **later})


def without_ended_invitations(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state without the invitations that a new cluster key has ended.

    `backup` must still have its own clusters.
    """
    clusters = _readable(current, CLUSTERS.prefix, Cluster)
    replaced = {
        cluster.id
        for key, cluster in _readable(backup.records, CLUSTERS.prefix, Cluster).items()
        if is_key_replaced(cluster, clusters.get(key))
    }
    if not clusters or not replaced:
        return backup
    records = dict(backup.records)
    live_tokens = _readable(current, TOKENS, EnrollmentToken)
    for key, token in _readable(backup.records, TOKENS, EnrollmentToken).items():
        live = live_tokens.get(key)
        # A token may be unchanged because its cluster has yet to return after a rebuild.
        has_survived = live is not None and (live == token or live.outlasts_cluster_key)
        if token.cluster not in replaced or has_survived:
            continue
        if (remainder := token.after_key_change()) is None:
            del records[key]
        elif remainder != token:
            records[key] = replace(records[key], value=encode(remainder))
    return replace(backup, records=records)


def _readable[R](records: Records, prefix: str, model: type[R]) -> dict[str, R]:
    found: dict[str, R] = {}
    for key, entry in records.items():
        if kind_of(key) == prefix:
            with suppress(UnreadableRecord):
                if isinstance(record := decode(key, entry.value or b""), model):
                    found[key] = record
    return found


def has_lost_all_apps(backup: BucketSnapshot, current: Records) -> bool:
    """Return whether a backup has apps, while the current state has no trace of any."""
    had_apps = any(kind_of(key) == APPS for key in backup.records)
    return had_apps and not any(kind_of(key) in (APPS, DELETED_APPS) for key in current)


def with_later_zones(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state together with the DNS zones that it lacks.

    Their parents still delegate to the gateways.
    """
    later = {
        key: entry
        for key, entry in current.items()
        if (origin := origin_of_key(key)) is not None and head_key(origin) not in backup.records
    }
    return replace(backup, records={**backup.records, **later})


def with_lasting_changes(backup: BucketSnapshot, current: Records) -> BucketSnapshot:
    """Return a backup of the state together with the later changes that a restore must keep."""
    for keep in (
        with_later_placements,
        with_deletion_markers,
        with_later_zones,
    ):
        backup = keep(backup, current)
    return backup


def is_confirmed(live: BucketSnapshot | None) -> bool:
    """Return whether an interrupted restore was already allowed to move a bucket backward."""
    marker = None if live is None else live.records.get(RESTORE_KEY)
    return marker is not None and marker.value != _FROM_GATEWAY


def needs_force(kind: BucketKind, plan: RecordChanges, live: BucketSnapshot | None) -> bool:
    """Return whether a plan changes live data, other than to finish an interrupted restore."""
    if live is None or RESTORE_KEY in live.records:
        return False
    # Adding to a state that is in use can bring back a deleted key or enrollment.
    adds_to_live = kind is BucketKind.STATE and plan.add and data_of(kind, live).records
    return bool(plan.overwrite or plan.delete or adds_to_live)


def newer_changes(backup: BucketSnapshot, copy: BucketSnapshot) -> int:
    """Return how many records of a gateway's copy of the state have changed since a backup."""
    if not copy.records:
        return 0
    written = max((entry.time for entry in backup.records.values()), default=0.0)
    # Check both revisions and timestamps, because revisions restart in a recreated bucket and
    # deletions leave no timestamp.
    is_newer = copy.revision > backup.revision or any(
        entry.time > written for entry in copy.records.values()
    )
    plan = plan_restore(BucketKind.STATE, _without_membership(backup.records), copy.records)
    return len(plan.add) + len(plan.overwrite) + len(plan.delete) if is_newer else 0


async def restore_bucket(
    client: BucketClient,
    kind: BucketKind,
    snapshot: BucketSnapshot,
    replicas: int,
    *,
    repair: bool = False,
    keep_later: bool = False,
    from_gateway: bool = False,
    read_streamed: Callable[[], Iterable[KeyValueEntry]] = tuple,
) -> int:
    """Write a snapshot to a bucket, and read the bucket back to verify it.

    Args:
        replicas: The replica count, if the bucket has to be created.
        repair: Whether to write every key again, because a replica may have lost any of them.
        keep_later: Whether a repair keeps the bucket's writes after the snapshot's revision.
        from_gateway: Whether the snapshot is a gateway's copy instead of a backup.
        read_streamed: Yields at least the records of the snapshot's `streamed_keys`.

    Returns:
        The revision at which the restore was complete.

    Raises:
        BackupError: The restore is incomplete. Running it again finishes it.
    """
    name = client.name(kind)
    bucket = await client.info(kind)
    if bucket is None:
        await client.create(kind, replicas, after_revision=snapshot.revision)
    elif bucket.write_prefix != jetstream.subject(name, ""):
        raise BackupError(f"the bucket {name} is a mirror; restore it at a gateway of its origin")
    origin = _FROM_GATEWAY if from_gateway else b"{}"
    marker = await client.put(kind, RESTORE_KEY, origin, jetstream.put_headers(jetstream.ROLLUP))
    removal = jetstream.put_headers(jetstream.DELETION, jetstream.ROLLUP)
    if kind is BucketKind.USAGE:
        # The delete marker also prevents a gateway that detects the loss late from reporting it.
        await client.put(kind, LOST_KEY, b"", removal)
    if repair:
        snapshot = await _rewrite(client, kind, snapshot, keep_later=keep_later)
    missing = snapshot.streamed_keys
    # A gateway's write may have been in flight when the marker was set, so repeat until the bucket
    # matches.
    for attempt in range(_ATTEMPTS):
        live = await client.read(kind, known=snapshot.records)
        if live is None:
            raise BackupError(f"the bucket {name} was deleted during the restore")
        owner = live.records.get(RESTORE_KEY)
        if owner is not None and owner.revision > marker:
            raise BackupError(f"another restore has taken over the bucket {name}")
        current = data_of(kind, live).records
        plan = plan_restore(kind, snapshot.records, current)
        missing = await client.missing(kind, missing, live)
        if plan.is_empty and not missing:
            break
        await _apply(client, kind, plan, current)
        if missing:
            await _add_streamed(client, kind, read_streamed(), missing)
        await asyncio.sleep(attempt * _RETRY_SECONDS)
    else:
        raise BackupError(f"the bucket {name} still differs from the backup after it was written")
    completion_headers = jetstream.put_headers(
        jetstream.DELETION, jetstream.ROLLUP, key_revision=marker
    )
    revision = await client.put(kind, RESTORE_KEY, b"", completion_headers)
    if not revision:
        raise BackupError(f"another restore has taken over the bucket {name}")
    return revision


async def _rewrite(
    client: BucketClient, kind: BucketKind, snapshot: BucketSnapshot, *, keep_later: bool
) -> BucketSnapshot:
    """Supersede every entry of a damaged bucket, and return the data that it should now have."""
    readable = await client.readable_entries(kind)
    if keep_later:
        later = {key: new for key, new in readable.items() if new.revision > snapshot.revision}
        merged = without_deletions({**snapshot.records, **later})
        snapshot = data_of(kind, replace(snapshot, records=merged))
    records = dict(snapshot.records)
    for key, entry in without_deletions(readable).items():
        # Certificates are merged with the snapshot afterward, as in any restore.
        if key != RESTORE_KEY and (kind is BucketKind.CERTS or not kind.is_data(key)):
            records[key] = entry
    unwanted = set(await client.keys(kind)).difference(records, [RESTORE_KEY])
    deletions = [KeyValueEntry(key, None, 0, 0.0) for key in unwanted]
    plan = RecordChanges(add=[], overwrite=[*records.values()], delete=deletions)
    await _apply(client, kind, plan, None)
    return snapshot


async def _apply(
    client: BucketClient, kind: BucketKind, plan: RecordChanges, live: Records | None
) -> None:
    """Write a plan. Without the `live` records, the writes cannot be rolled back."""

    def history(key: str) -> dict[str, str]:
        headers = {}
        if live is not None:
            headers = jetstream.history_headers(live[key].revision if key in live else 0, None)
        # As in ordinary writes, a secret's earlier versions are not kept.
        return headers | jetstream.ROLLUP if kind_at(key).history == "none" else headers

    async def write(entry: KeyValueEntry) -> None:
        headers = jetstream.put_headers(history(entry.key), jetstream.write_time_header(entry.time))
        await client.put(kind, entry.key, entry.value or b"", headers)

    async def delete(entry: KeyValueEntry) -> None:
        headers = jetstream.put_headers(jetstream.DELETION, history(entry.key))
        await client.put(kind, entry.key, b"", headers)

    in_batches: set[str] = set()
    if len(plan.add) > _MAX_SINGLE_ADDITIONS and (bucket := await client.info(kind)):
        in_batches = {entry.key for entry in plan.add if bucket.atomic}
    await for_each(delete, plan.delete)
    # The order of revisions decides which of two apps gets a contested name.
    ordered = sorted([*plan.add, *plan.overwrite], key=lambda entry: entry.revision)
    for is_batched, entries in groupby(ordered, key=lambda entry: entry.key in in_batches):
        if is_batched:
            for batch in batches(map(_addition, entries)):
                await client.put_batch(kind, batch)
        else:
            await for_each(write, entries)


async def _add_streamed(
    client: BucketClient, kind: BucketKind, entries: Iterable[KeyValueEntry], missing: Set[str]
) -> None:
    """Write the `missing` entries. Nothing is overwritten, because that could lower a count."""

    async def put(write: Write) -> None:
        key, value, headers = write
        await client.put(kind, key, value, jetstream.put_headers(headers))

    bucket = await client.info(kind)
    for batch in batches(map(_addition, entries)):
        await asyncio.sleep(0)  # keeps the connection alive while records are only skipped
        absent = {key for key, _, _ in batch if key in missing}
        # This takes minutes, in which the gateways go on storing today's usage.
        absent -= {entry.key async for entry in client.get(kind, absent)}
        writes = [write for write in batch if write[0] in absent]
        if bucket is not None and bucket.atomic:
            await client.put_batch(kind, writes)
        else:
            await for_each(put, writes)


def _addition(entry: KeyValueEntry) -> Write:
    # An absent record has no earlier versions of a secret to remove.
    headers = {**jetstream.history_headers(0, None), **jetstream.write_time_header(entry.time)}
    return entry.key, entry.value or b"", headers
