"""Creates a backup from the buckets in NATS."""

import contextlib
import time
from collections.abc import Callable
from dataclasses import replace

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.features.changes.backup.archive import Backup, BackupError, BucketSnapshot
from smartgw.features.changes.backup.client import BucketClient
from smartgw.features.changes.backup.sources import (
    data_of,
    from_gateway,
    is_incomplete,
    orders_certificates,
    read_checked,
)
from smartgw.features.gateways.local.backup_key import Recipient
from smartgw.features.gateways.records import INSTALLATION_KEY, INSTALLATIONS
from smartgw.features.gateways.rotation.backup_signer import signer_seed_of
from smartgw.settings.gateway import Settings
from smartgw.state.buckets import DURABLE_BUCKETS, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import encode
from smartgw_hosts.protocol.identity import Identity


async def from_nats(client: BucketClient, settings: Settings) -> Backup:
    """Read every durable bucket, except for the values that `copy_usage` streams.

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
            raise _lost(client, kind)
        buckets[kind] = data_of(kind, live)
    return Backup(created, buckets)


async def copy_usage(
    client: BucketClient, backup: Backup, append: Callable[[KeyValueEntry], None]
) -> Backup:
    """Pass each record of a backup's usage to `append`.

    Returns:
        The backup without the keys that turned out to be deleted.

    Raises:
        BackupError: NATS is unavailable, or the bucket was lost meanwhile.
    """
    kind = BucketKind.USAGE
    usage = backup.buckets[kind]
    remaining = set(usage.streamed_keys)
    async for entry in client.get(kind, sorted(remaining)):
        append(entry)
        remaining.remove(entry.key)
    if is_incomplete(await client.read(kind)):
        raise _lost(client, kind)
    usage = replace(usage, streamed_keys=usage.streamed_keys - remaining)
    return replace(backup, buckets={**backup.buckets, kind: usage})


def _lost(client: BucketClient, kind: BucketKind) -> BackupError:
    return BackupError(
        f"the bucket {client.name(kind)} is missing or incomplete, so no backup was written. Run "
        "`smartgw backup restore FILE` or `smartgw backup restore --from-gateway` first"
    )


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
        kind is BucketKind.CERTS and orders_certificates(settings)
    )
    if not in_use:
        return False
    with contextlib.suppress(BackupError):
        return live is None or bool(from_gateway(kind, settings).records)
    return False
