"""Chooses what `smartgw backup restore` restores each bucket from."""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from smartgw.cli.backup import (
    local_keys,
)
from smartgw.client.errors import CommandError
from smartgw.features.changes.backup.archive import (
    Backup,
    BackupError,
    BackupFile,
    BucketSnapshot,
    Records,
)
from smartgw.features.changes.backup.client import BucketClient, DamagedBucket, without_deletions
from smartgw.features.changes.backup.kept import with_reopened
from smartgw.features.changes.backup.namesakes import reused_names
from smartgw.features.changes.backup.plan import Sources, Target
from smartgw.features.changes.backup.restore import (
    has_lost_all_apps,
    is_confirmed,
    with_lasting_changes,
    with_membership_of,
    without_ended_invitations,
)
from smartgw.features.changes.backup.sources import (
    from_gateway,
    read_checked,
)
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.settings.gateway import Settings
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import encode, key_of


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """What the operator has asked for. Without a file or `from_gateway`, that is `--empty`.

    Attributes:
        reopen: The paths of the only records to restore, even if that reopens access.
        config: The path of the gateway's configuration file.
    """

    file: BackupFile | None
    from_gateway: bool
    reopen: Sequence[str]
    ignore_missing_keys: bool
    config: Path | None


async def choose_sources(
    client: BucketClient, settings: Settings, request: RestoreRequest, kind: BucketKind
) -> Sources:
    """Read a bucket and this gateway's copy, and choose what the bucket is restored from."""
    target = await _read_target(client, kind, settings)
    is_state = kind is BucketKind.STATE
    # If the state's bucket is lost, this gateway serves its own copy.
    served = _state_copy(settings) if is_state and target.needs_restore else target.data
    backup = None if request.file is None else request.file.read(kind, served.records)
    target = _with_source(target, backup, served, settings, request)
    remnants: Records | BackupError = {}
    reused: frozenset[str] = frozenset()
    if (source := target.source) is not None:
        missing = await client.missing(kind, source.streamed_keys, target.live)
        target = replace(target, source=replace(source, streamed_keys=missing))
        if not request.ignore_missing_keys:
            _check_keys(Backup(time.time(), {kind: source}), settings)
        may_discard = not request.from_gateway if backup is None else is_confirmed(target.live)
        if is_state and not may_discard:
            remnants = await _read_remnants(client, target)
        if is_state and backup is not None and served.records:
            with suppress(BackupError):  # a broken usage bucket must not prevent a restore
                reused = reused_names(await client.deleted_tenants(), backup, served.records)
    return Sources(
        target,
        backup,
        from_gateway=request.from_gateway,
        served=served,
        remnants=remnants,
        may_reopen=bool(request.reopen) or _is_rebuild(request.config),
        reused_names=reused,
    )


def _with_source(
    target: Target,
    backup: Backup | None,
    served: BucketSnapshot,
    settings: Settings,
    request: RestoreRequest,
) -> Target:
    if backup is not None and request.reopen:
        return _with_reopened_records(target, backup, request.reopen)
    if backup is not None:
        return _with_backup(target, backup, served.records, settings, request.config)
    if request.from_gateway:
        return _with_gateway_copy(target, served, settings)
    return replace(target, source=BucketSnapshot({})) if target.needs_restore else target


def _is_rebuild(config: Path | None) -> bool:
    return config is not None and MachineDirectory(config.parent).restore_pending.exists()


def _with_reopened_records(target: Target, backup: Backup, paths: Sequence[str]) -> Target:
    """Choose the state's source for --reopen."""
    if target.needs_restore or target.damage is not None:
        raise CommandError("the shared state is incomplete; restore it without --reopen first")
    earlier = backup.buckets.get(target.kind, BucketSnapshot({}))
    return replace(target, source=with_reopened(target.data, earlier, paths))


async def _read_target(client: BucketClient, kind: BucketKind, settings: Settings) -> Target:
    """Return a bucket's contents and its damage. A damaged bucket counts as having no data."""
    try:
        return Target(kind, await read_checked(client, kind, settings))
    except DamagedBucket as damage:
        readable = without_deletions(damage.entries)
        markers = {key: entry for key, entry in readable.items() if not kind.is_data(key)}
        bucket = await client.info(kind)
        live = BucketSnapshot(markers, replicas=bucket.replicas if bucket else 0)
        return Target(kind, live, damage, is_repair=True)


async def _read_remnants(client: BucketClient, state: Target) -> Records | BackupError:
    """Return what a damaged or incomplete state still holds, or an error for the plan to report."""
    if state.damage is not None:
        return state.damage.entries
    if not state.is_incomplete:
        return {}
    try:
        # A deletion that this gateway has missed may be a revocation.
        return await client.readable_entries(BucketKind.STATE)
    except BackupError as error:
        return error


def _with_gateway_copy(target: Target, served: BucketSnapshot, settings: Settings) -> Target:
    """Choose a bucket's source for --from-gateway."""
    kind, live = target.kind, target.live
    is_state = kind is BucketKind.STATE
    if target.needs_restore:
        # If the copy could not be read, reading it again raises the reason.
        copy = served if is_state and served.records else from_gateway(kind, settings)
        if is_state and not copy.records:
            # Restoring an empty state would make the other gateways discard their copies.
            raise CommandError(
                "this gateway's copy of the shared state is empty. Run the command on another "
                "gateway's machine, choose other buckets with --only, or start over with --empty"
            )
        # An interrupted repair may not have reached the record that a replica has lost.
        is_repair = target.is_repair or (is_state and target.is_incomplete)
        return replace(target, source=copy, is_repair=is_repair)
    # Without a copy to compare it with, the read may itself have come from a damaged replica.
    if is_state and live is not None and live.replicas > 1 and _state_copy(settings).records:
        # The read came from one replica, and says nothing about the others.
        return replace(target, source=target.data, is_repair=True)
    return target


def _with_backup(
    target: Target, backup: Backup, served: Records, settings: Settings, config: Path | None
) -> Target:
    """Choose a bucket's source for the restore of a file."""
    kind = target.kind
    source = backup.buckets.get(kind)
    if source is None:
        return target
    if kind is BucketKind.STATE:
        source = _keep_current(source, target, served, config)
    elif kind is BucketKind.CERTS and target.damage is not None:
        # A repair deletes the unreadable certificates that its source lacks.
        with suppress(BackupError):
            copies = from_gateway(kind, settings).records
            source = replace(source, records={**source.records, **copies})
    return replace(target, source=source)


def _state_copy(settings: Settings) -> BucketSnapshot:
    """Return this gateway's copy of the state, which is empty if it cannot be read."""
    try:
        return from_gateway(BucketKind.STATE, settings)
    except BackupError:
        return BucketSnapshot({})


def _keep_current(
    backup: BucketSnapshot, state: Target, served: Records, config: Path | None
) -> BucketSnapshot:
    """Keep what a restore must not undo, using the gateway's copy if the bucket is lost."""
    membership = served or _saved_membership(config)
    is_rebuild = _is_rebuild(config)
    if not is_rebuild:  # in a rebuild, the missing clusters return with the keys in the backup
        backup = without_ended_invitations(backup, membership)
    # A restore leaves the bucket's machines and clusters alone, so only a lost bucket gets any.
    backup = with_membership_of(backup, membership if state.needs_restore else {})
    if state.needs_restore:
        backup = with_lasting_changes(backup, served)
    if is_rebuild or has_lost_all_apps(backup, served):
        # The sign-outs were lost with the state, but the key that encrypts the cookies was not.
        backup = _with_sessions_ended(backup, time.time())
    # The bucket comes last, because what remains of a lost one may be newer than this copy.
    return with_lasting_changes(backup, state.data.records)


def _with_sessions_ended(backup: BucketSnapshot, now: float) -> BucketSnapshot:
    """Return a backup of the state that ends every visitor's session begun up to a Unix time."""
    ended = SignOut(until=int(now * 1000))
    entry = KeyValueEntry(ended.key, encode(ended), 0, now)
    return replace(backup, records={**backup.records, ended.key: entry})


def _saved_membership(config: Path | None) -> Records:
    """Return the records that the supervisor has saved next to a configuration file, if any."""
    saved = None if config is None else MachineDirectory(config.parent).load()
    if saved is None:
        return {}
    _, membership = saved
    records = (membership.installation, *membership.clusters, *membership.machines)
    return {
        key_of(record): KeyValueEntry(key_of(record), encode(record), 0, time.time())
        for record in records
    }


def _check_keys(backup: Backup, settings: Settings) -> None:
    missing = sorted(backup.required_keys().keys() - local_keys(settings).keys())
    if missing:
        raise CommandError(
            f"nothing was written, because this gateway lacks the encryption key "
            f"{', '.join(map(ascii, missing))}. Set encryption.key_file or "
            "encryption.secondary_key_file to "
            "that key on all gateways, or pass --ignore-missing-keys to do without its secrets"
        )
