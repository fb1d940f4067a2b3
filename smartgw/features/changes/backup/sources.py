"""Creates a backup from the buckets in NATS, or from a gateway's own copies in `state.dir`."""

import asyncio
import contextlib
import sqlite3
import time
from dataclasses import replace
from pathlib import Path

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.features.certificates.bucket_file import FILE, RecordReader
from smartgw.features.changes.backup.archive import Backup, BackupError, BucketSnapshot
from smartgw.features.changes.backup.client import BucketClient
from smartgw.features.gateways.local.backup_key import Recipient
from smartgw.features.gateways.records import INSTALLATION_KEY, INSTALLATIONS
from smartgw.features.gateways.rotation.backup_signer import signer_seed_of
from smartgw.settings.gateway import Settings
from smartgw.state import disk_cache as cache
from smartgw.state.buckets import DURABLE_BUCKETS, LOST_KEY, RESTORE_KEY, BucketKind
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.bundle import SnapshotRefused
from smartgw.state.disk.folder import BundleFolder, check_format
from smartgw.state.kinds import UnreadableRecord, decode, encode
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from smartgw_hosts.keyfile import KeyFileError
from smartgw_hosts.protocol.identity import Identity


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
    return BucketSnapshot(records, snapshot.revision, snapshot.replicas)


def needs_restore(kind: BucketKind, live: BucketSnapshot | None) -> bool:
    """Return whether a bucket is missing, has no data, or is marked as incomplete."""
    return is_incomplete(live) or not data_of(kind, live).records


def is_incomplete(live: BucketSnapshot | None) -> bool:
    """Return whether a bucket is marked as lost or as being restored."""
    return live is not None and (RESTORE_KEY in live.records or LOST_KEY in live.records)


async def read_checked(
    client: BucketClient, kind: BucketKind, settings: Settings
) -> BucketSnapshot | None:
    """Read a bucket. Raises DamagedBucket if it lacks a change that this gateway has saved."""
    copy = None
    if kind is BucketKind.STATE and settings.state.dir is not None:
        with contextlib.suppress(OSError, SnapshotRefused, KeyFileError):
            copy = await asyncio.to_thread(_saved_revisions, settings.state.dir, settings)
    return await client.read(kind, copy)


def _saved_revisions(directory: Path, settings: Settings) -> ConfigState:
    files = BundleFolder(directory, settings.identity.seed_file)
    changes = files.read_files()[1]
    return cache.read_revisions(changes, settings.cluster, *files.trusted_keys())


async def from_nats(client: BucketClient, settings: Settings) -> Backup:
    """Read every durable bucket.

    Raises:
        BackupError: NATS is unavailable, or a bucket is lost. A scheduled backup must not replace
            the last good file with an empty one.
    """
    created = time.time()
    buckets = {}
    for kind in DURABLE_BUCKETS:
        # Try twice, because a new bucket looks lost if its first record arrives between reading
        # the bucket and reading this gateway's copy.
        for _ in range(2):
            live = await read_checked(client, kind, settings)
            if not _is_lost(kind, live, settings):
                break
        else:
            raise BackupError(
                f"the bucket {client.name(kind)} is missing or incomplete, so no backup was "
                "written. Run `smartgw backup restore FILE` or `smartgw backup restore "
                "--from-gateway` first"
            )
        buckets[kind] = data_of(kind, live)
    return Backup(created, buckets)


def split_recipient(backup: Backup, encryptor: Encryptor) -> tuple[Backup, Recipient | None]:
    """Take the signing key out of a backup, so that reading one is not enough to sign another.

    Returns:
        The backup to write, and its recipient, or None if there is no backup key.

    Raises:
        BackupError: The backup key would not accept a backup from this machine.
    """
    installation = next(backup.records_of(INSTALLATIONS), None)
    if installation is None and INSTALLATION_KEY in backup.state:
        raise BackupError("cannot read the installation's record; upgrade smartgw on this machine")
    if installation is None or installation.backup_key is None:
        return backup, None
    try:
        signer = Identity.from_seed(signer_seed_of(installation, encryptor))
    except DecryptionError:
        raise BackupError(
            "no backup was written, because this machine cannot decrypt the key that signs "
            "backups. If this persists, run `smartgw gateways rotate backup-key --key-file FILE`"
        ) from None
    value = encode(replace(installation, backup_signer=None))
    entry = replace(backup.state[INSTALLATION_KEY], value=value)
    records = {**backup.state, INSTALLATION_KEY: entry}
    state = replace(backup.buckets[BucketKind.STATE], records=records)
    buckets = {**backup.buckets, BucketKind.STATE: state}
    return replace(backup, buckets=buckets), Recipient(installation.backup_key, signer)


def _is_lost(kind: BucketKind, live: BucketSnapshot | None, settings: Settings) -> bool:
    if is_incomplete(live):
        return True
    if data_of(kind, live).records:
        return False
    in_use = kind is BucketKind.STATE or (
        kind is BucketKind.CERTS and _orders_certificates(settings)
    )
    if not in_use:
        return False
    with contextlib.suppress(BackupError):
        return live is None or bool(from_gateway(kind, settings).records)
    return False


def _orders_certificates(settings: Settings) -> bool:
    """Return whether this gateway's copy of the shared settings names a CA."""
    if not settings.listen.https:
        return False
    try:
        entry = from_gateway(BucketKind.STATE, settings).records.get(SETTINGS_KEY)
        record = entry and decode(SETTINGS_KEY, entry.value or b"")
    except (BackupError, UnreadableRecord):
        return settings.state.dir is not None and (settings.state.dir / FILE).exists()
    return isinstance(record, SharedSettings) and bool(record.values.get("acme.directories"))


def from_gateway(kind: BucketKind, settings: Settings) -> BucketSnapshot:
    """Read this gateway's copy of a bucket without changing it. The gateway may be running.

    Gateways have no copy of past usage, so that snapshot is empty.

    Raises:
        BackupError: There is no usable copy.
    """
    directory = settings.state.dir
    if kind is BucketKind.USAGE or (
        kind is BucketKind.CERTS and not _orders_certificates(settings)
    ):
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
        raise BackupError(
            f"cannot read the copy of the {kind.label} bucket in {directory}: {error}. {advice}"
        ) from None
    return data_of(kind, BucketSnapshot({entry.key: entry for entry in entries}, revision))
