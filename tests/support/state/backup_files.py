"""Reads and writes backups and their envelopes in one piece."""

import io
from dataclasses import replace
from pathlib import Path

from smartgw.base.encryption import Encryptor
from smartgw.features.changes.backup.archive import Backup, BackupFile, writing_backup
from smartgw.features.changes.backup.envelope import Envelope, EnvelopeWriter, ReadKey
from smartgw.features.gateways.local.backup_key import Recipient
from smartgw.state.buckets import BucketKind


def write_backup(
    path: Path, backup: Backup, encryptor: Encryptor, recipient: Recipient | None = None
) -> None:
    with writing_backup(path, backup, encryptor, recipient):
        pass


def read_with_usage(path: Path, key: ReadKey) -> Backup:
    """Return a backup whose usage is in memory, like its other records."""
    with path.open("rb") as file:
        opened = BackupFile(str(path), file, key)
        backup = opened.read()
        records = {entry.key: entry for entry in opened.usage()}
    usage = backup.buckets[BucketKind.USAGE]
    assert records.keys() == usage.streamed_keys
    usage = replace(usage, records=records, streamed_keys=frozenset())
    return replace(backup, buckets={**backup.buckets, BucketKind.USAGE: usage})


def encrypt(content: bytes, encryptor: Encryptor, recipient: Recipient | None) -> bytes:
    file = io.BytesIO()
    writer = EnvelopeWriter(file, encryptor, recipient)
    writer.write(content)
    writer.finish()
    return file.getvalue()


def decrypt(data: bytes, key: ReadKey) -> bytes:
    return bytes(Envelope(io.BytesIO(data), key).open().read())
