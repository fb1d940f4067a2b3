"""The backup file: gzip-compressed JSON lines inside an encrypted envelope.

The first line describes the buckets. Each following line is one record, in the order of the buckets
and then of the records' revisions.
"""

import base64
import contextlib
import gzip
import io
import json
import re
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, Final, cast

from smartgw.base.data_format import DATA_FORMAT, incompatible
from smartgw.base.encryption import Encryptor, sealed_by
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.features.certificates.data import records as certificate_records
from smartgw.features.changes.backup import envelope
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw.state import jetstream
from smartgw.state import kinds as records
from smartgw.state.buckets import DURABLE_BUCKETS, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw_hosts.files import open_atomic
from smartgw_hosts.keyfile import KeyFileError

_MAX_LINE_BYTES: Final = 2 * jetstream.MAX_MESSAGE_BYTES
_KEY: Final = re.compile(r"[^\x00-\x20\x7f.*>]+(\.[^\x00-\x20\x7f.*>]+)*")
"""Matches valid keys. Keys become part of NATS subjects, so spaces and wildcards are rejected."""
_MAX_TIMESTAMP: Final = 1e10
_COMPRESSION_LEVEL: Final = 4
"""Most of a large backup is keys and digests, so higher levels gain little."""
_LINES_PER_WRITE: Final = 64
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_KINDS: Final = {kind.label: kind for kind in DURABLE_BUCKETS}

Records = Mapping[str, KeyValueEntry]


class BackupError(CommandError):
    """A backup or restore failed. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class BucketSnapshot:
    """The records of one bucket as of `revision`. `replicas` is 0 if it is unknown."""

    records: Records = field(repr=False)
    revision: int = 0
    replicas: int = 0


@dataclass(frozen=True)
class Backup:
    """The contents of all buckets at the Unix time `created`."""

    created: float
    buckets: Mapping[BucketKind, BucketSnapshot]

    @property
    def state(self) -> Records:
        """The records of the shared state."""
        return self.buckets.get(BucketKind.STATE, BucketSnapshot({})).records

    def records_of[R](self, kind: records.Kind[R]) -> Iterator[R]:
        """Yield the readable records of one kind from the shared state."""
        for key, entry in self.state.items():
            if records.kind_of(key) == kind.prefix:
                with contextlib.suppress(records.UnreadableRecord):
                    yield cast(R, records.decode(key, entry.value or b""))

    def required_keys(self) -> Counter[str]:
        """Return how many secrets each encryption key protects, by key id."""
        return self._required_keys.copy()

    @cached_property
    def _required_keys(self) -> Counter[str]:
        counts = Counter[str]()

        def count(name: str, sealed: str) -> str:
            if sealed:
                counts[sealed_by(sealed)] += 1
            return sealed

        for kind, snapshot in self.buckets.items():
            for key, entry in snapshot.records.items():
                # An unreadable record is backed up as it is, but its secrets cannot be listed.
                with contextlib.suppress(ValueError):
                    if kind is BucketKind.CERTS:
                        fields = certificate_records.decode(entry.value or b"")
                        count(key, str(fields.get("key", "")))
                    elif kind is BucketKind.STATE and records.kind_at(key).map_secrets:
                        records.map_secrets(records.decode(key, entry.value or b""), count)
        return counts


@dataclass(frozen=True, slots=True)
class PackedBackup:
    """A compressed backup, which takes a fifth of the memory of its records."""

    content: bytes = field(repr=False)
    has_state: bool


def pack(backup: Backup) -> PackedBackup:
    """Compress a backup, and verify that it reads back unchanged. Raises BackupError."""
    content = _compress(backup)
    if _unpack("the new file", content, backup.buckets) != backup:
        raise BackupError("no backup was written: the data read back differs")
    return PackedBackup(content, has_state=bool(backup.state))


def write_backup(
    path: Path, backup: PackedBackup, encryptor: Encryptor, recipient: Recipient | None = None
) -> None:
    """Write a backup with mode 0600, replacing `path` only after verifying the new file.

    Raises:
        BackupError: The file could not be written. An existing file at `path` is unchanged.
    """
    if path.exists() and not path.is_file():
        raise BackupError(f"{path} is not a regular file; give the name of the backup file")
    if not backup.has_state and _may_have_state(path, encryptor):
        raise BackupError(
            f"the shared state is empty, so the backup in {path} was not replaced. If NATS has "
            "lost its data, run `smartgw backup restore`; otherwise choose another file name"
        )
    try:
        with open_atomic(path, random_name=True) as file:
            file.write(envelope.encrypt(backup.content, encryptor, recipient))
            file.flush()
            if _decrypt(Path(file.name), encryptor) != backup.content:
                raise BackupError(f"{path} was not written: the data read back differs")
    except OSError as error:
        raise BackupError(f"cannot write {explain_file_error(error, path)}") from None


def _may_have_state(path: Path, encryptor: Encryptor) -> bool:
    try:
        return bool(read_backup(path, encryptor).state)
    except BackupError as error:
        return isinstance(error.__cause__, envelope.WrongKey)


def _compress(backup: Backup) -> bytes:
    content = io.BytesIO()
    lines = map(_line, _documents(backup))
    with gzip.GzipFile(mode="wb", compresslevel=_COMPRESSION_LEVEL, fileobj=content) as compressed:
        while batch := b"".join(islice(lines, _LINES_PER_WRITE)):
            compressed.write(batch)
    return content.getvalue()


def _line(document: object) -> bytes:
    return _ENCODER.encode(document).encode() + b"\n"


def _documents(backup: Backup) -> Iterator[object]:
    yield {
        "data_format": DATA_FORMAT,
        "created": backup.created,
        "buckets": {
            kind.label: {
                "records": len(snapshot.records),
                "revision": snapshot.revision,
                "replicas": snapshot.replicas,
            }
            for kind, snapshot in backup.buckets.items()
        },
    }
    for snapshot in backup.buckets.values():
        for entry in sorted(snapshot.records.values(), key=lambda entry: entry.revision):
            value = base64.b64encode(entry.value or b"").decode()
            yield [entry.key, entry.revision, entry.time, value]


def load_backup_key(path: Path) -> BackupKey:
    """Load the file that `--backup-key` names. Raises BackupError."""
    try:
        return BackupKey(path)
    except KeyFileError as error:
        raise BackupError(f"--backup-key: {error.problem}") from None


def read_backup(path: Path, key: envelope.ReadKey) -> Backup:
    """Authenticate a whole backup file, and then read it.

    Raises:
        BackupError: The file is unreadable, not authentic, or from an incompatible version.
    """
    return _unpack(str(path), _decrypt(path, key), {})


def _decrypt(path: Path, key: envelope.ReadKey) -> bytes:
    try:
        with path.open("rb") as file:
            return envelope.decrypt(file, key)
    except OSError as error:
        raise BackupError(f"cannot read {path}: {error.strerror}") from None
    except envelope.EnvelopeError as error:
        raise BackupError(f"cannot authenticate {path}: {error}") from error


def _unpack(name: str, content: bytes, expected: Mapping[BucketKind, BucketSnapshot]) -> Backup:
    """Read compressed records. Those that equal the `expected` ones share their memory."""
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(content)) as lines:
            return _parse(name, lines, expected)
    except EOFError, OSError, zlib.error, ValueError, TypeError, KeyError, AttributeError:
        raise BackupError(f"{name} is not a valid backup. Use another backup file") from None


def _parse(name: str, file: gzip.GzipFile, expected: Mapping[BucketKind, BucketSnapshot]) -> Backup:
    def next_document() -> Any:
        return json.loads(file.readline(_MAX_LINE_BYTES))

    header = next_document()
    if not header["buckets"].keys() <= _KINDS.keys():
        raise BackupError(f"{name} was written by a newer version; upgrade smartgw to read it")
    if header.get("data_format") != DATA_FORMAT:
        raise BackupError(incompatible(f"the backup {name}", fix="use another backup file"))
    buckets = {}
    for label, summary in header["buckets"].items():
        entries = (_entry(*next_document()) for _ in range(summary["records"]))
        if (known := expected.get(_KINDS[label])) is not None:
            entries = (_shared(entry, known.records) for entry in entries)
        buckets[_KINDS[label]] = BucketSnapshot(
            records={entry.key: entry for entry in entries},
            revision=_count(summary["revision"]),
            replicas=_count(summary["replicas"]),
        )
        if not all(map(_KINDS[label].is_data, buckets[_KINDS[label]].records)):
            raise ValueError("marker")  # restoring it would leave the bucket unusable
    return Backup(_time(header["created"]), buckets)


def _shared(entry: KeyValueEntry, known: Records) -> KeyValueEntry:
    return known[entry.key] if known.get(entry.key) == entry else entry


def _entry(key: str, revision: object, time: float, encoded: str) -> KeyValueEntry:
    value = base64.b64decode(encoded, validate=True)
    if not _KEY.fullmatch(key) or len(value) > jetstream.MAX_MESSAGE_BYTES:
        raise ValueError("record")
    return KeyValueEntry(key, value, _count(revision), _time(time))


def _count(number: object) -> int:
    if type(number) is not int or not 0 <= number < 1 << 53:
        raise ValueError("count")
    return number


def _time(seconds: float) -> float:
    if not 0 <= seconds < _MAX_TIMESTAMP:
        raise ValueError("time")
    return float(seconds)
