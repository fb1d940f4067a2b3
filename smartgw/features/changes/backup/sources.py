"""Reads a bucket from NATS, or from a gateway's own copy in `state.dir`."""

import asyncio
import contextlib
import sqlite3
from dataclasses import replace
from pathlib import Path

from smartgw.features.certificates.bucket_file import FILE, RecordReader
from smartgw.features.changes.backup.archive import BackupError, BucketSnapshot
from smartgw.features.changes.backup.client import BucketClient
from smartgw.settings.gateway import Settings
from smartgw.state import disk_cache as cache
from smartgw.state.buckets import LOST_KEY, RESTORE_KEY, BucketKind
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.bundle import SnapshotRefused
from smartgw.state.disk.folder import BundleFolder, check_format
from smartgw.state.kinds import UnreadableRecord, decode
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from smartgw_hosts.keyfile import KeyFileError


def data_of(kind: BucketKind, snapshot: BucketSnapshot | None) -> BucketSnapshot:
    """Return a snapshot without the records that do not belong in a backup."""
    if snapshot is None:
        return BucketSnapshot({})
    # A backup does not record which entries were written in one batch.
    records = {
        key: replace(entry, commit=0) if entry.commit else entry
        for key, entry in snapshot.records.items()
        if kind.is_data(key)
    }
    return replace(snapshot, records=records)


def is_incomplete(live: BucketSnapshot | None) -> bool:
    """Return whether a bucket is marked as lost or as being restored."""
    return live is not None and (RESTORE_KEY in live.records or LOST_KEY in live.records)


async def read_checked(
    client: BucketClient, kind: BucketKind, settings: Settings
) -> BucketSnapshot | None:
    """Read a bucket. Raises DamagedBucket if it lacks a change that this gateway has saved."""
    copy = None
    if kind is BucketKind.STATE and settings.state.dir is not None:
        if await client.info(kind) is None:
            return None
        with contextlib.suppress(OSError, SnapshotRefused, KeyFileError):
            copy = await asyncio.to_thread(_saved_revisions, settings.state.dir, settings)
    return await client.read(kind, copy)


def _saved_revisions(directory: Path, settings: Settings) -> ConfigState:
    files = BundleFolder(directory, settings.identity.seed_file)
    changes = files.read_files()[1]
    return cache.read_revisions(changes, settings.cluster, *files.trusted_keys())


def orders_certificates(settings: Settings) -> bool:
    """Return whether this gateway's copy of the shared settings names a CA."""
    if not settings.listen.https:
        return False
    try:
        entry = from_gateway(BucketKind.STATE, settings).records.get(SETTINGS_KEY)
        record = entry and decode(SETTINGS_KEY, entry.value or b"")
    except BackupError, UnreadableRecord:
        return settings.state.dir is not None and (settings.state.dir / FILE).exists()
    return isinstance(record, SharedSettings) and bool(record.values.get("acme.directories"))


def from_gateway(kind: BucketKind, settings: Settings) -> BucketSnapshot:
    """Read this gateway's copy of a bucket without changing it. The gateway may be running.

    Gateways have no copy of past usage, so that snapshot is empty.

    Raises:
        BackupError: There is no usable copy.
    """
    directory = settings.state.dir
    if kind is BucketKind.USAGE or (kind is BucketKind.CERTS and not orders_certificates(settings)):
        return BucketSnapshot({})
    advice = "Run the command on another gateway's machine, or restore a backup file"
    if directory is None:
        raise BackupError(f"this gateway keeps no copy on disk, as state.dir is not set. {advice}")
    try:
        check_format(directory)
        if kind is BucketKind.CERTS:
            with contextlib.closing(RecordReader(directory / FILE)) as reader:
                entries = reader.entries()
            revision = max((entry.revision for entry in entries), default=0)
        else:
            files = BundleFolder(directory, settings.identity.seed_file)
            entries, revision = cache.read_entries(
                *files.read_files(), settings.cluster, *files.trusted_keys()
            )
    except (OSError, sqlite3.Error, SnapshotRefused, KeyFileError) as error:
        if isinstance(error, sqlite3.OperationalError):  # even reading needs a file for locks
            advice = "If the disk is full, free up space. Otherwise, use another machine"
        raise BackupError(
            f"cannot read the copy of the {kind.label} bucket in {directory}: {error}. {advice}"
        ) from None
    return data_of(kind, BucketSnapshot({entry.key: entry for entry in entries}, revision))
