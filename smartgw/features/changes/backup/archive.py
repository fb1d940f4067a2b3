"""The backup file: compressed JSON lines inside an encrypted envelope.

The first line describes the buckets, with a count of records for each. Each following line is one
record, in the order of the buckets and then of the records' revisions. All lines after the counted
ones are usage, which grows with every day and is therefore never held in memory.

The compression is Zstandard, and gzip in version 1 of the envelope.
"""

import base64
import contextlib
import gzip
import json
import re
import shutil
import sys
import tempfile
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Set
from compression import zstd
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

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
_STDIN: Final = Path("-")
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_KINDS: Final = {kind.label: kind for kind in DURABLE_BUCKETS}
_MALFORMED: Final = (
    StopIteration,  # a line is missing
    EOFError,
    gzip.BadGzipFile,
    zlib.error,
    zstd.ZstdError,
    ValueError,
    TypeError,
    KeyError,
    AttributeError,
)

Records = Mapping[str, KeyValueEntry]


class BackupError(CommandError):
    """A backup or restore failed. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class BucketSnapshot:
    """The records of one bucket as of `revision`. `replicas` is 0 if it is unknown.

    Attributes:
        streamed_keys: The keys of further records, which stay in the bucket or the file until they
            are copied. Only usage has such records.
    """

    records: Records = field(repr=False)
    revision: int = 0
    replicas: int = 0
    streamed_keys: Set[str] = field(default=frozenset(), repr=False)

    @property
    def record_count(self) -> int:
        """The number of records, including the streamed ones."""
        return len(self.records) + len(self.streamed_keys)


def reusing(known: Records, entry: KeyValueEntry) -> KeyValueEntry:
    """Return an equal entry that shares its memory with an unchanged one in `known`."""
    other = known.get(entry.key)
    if other is None or other.value != entry.value:
        return entry
    return other if other == entry else replace(entry, key=other.key, value=other.value)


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


@contextlib.contextmanager
def writing_backup(
    path: Path, backup: Backup, encryptor: Encryptor, recipient: Recipient | None = None
) -> Iterator[Callable[[KeyValueEntry], None]]:
    """Write a backup with mode 0600, and yield the function that appends a record of usage.

    The new file replaces `path` only after it has been read back.

    Raises:
        BackupError: The file could not be written. An existing file at `path` is unchanged.
    """
    if path.exists() and not path.is_file():
        raise BackupError(f"{path} is not a regular file; give the name of the backup file")
    if not backup.state and _may_have_state(path, encryptor):
        raise BackupError(
            f"the shared state is empty, so the backup in {path} was not replaced. If NATS has "
            "lost its data, run `smartgw backup restore`; otherwise choose another file name"
        )
    try:
        with open_atomic(path, random_name=True) as file:
            writer = envelope.EnvelopeWriter(file, encryptor, recipient)
            compressor = zstd.ZstdCompressor()
            written = _Checksum()

            def append(entry: KeyValueEntry) -> None:
                written.add(entry)
                value = base64.b64encode(entry.value or b"").decode()
                line = _line([entry.key, entry.revision, entry.time, value])
                writer.write(compressor.compress(line))

            writer.write(compressor.compress(_line(_header(backup))))
            for snapshot in backup.buckets.values():
                for entry in sorted(snapshot.records.values(), key=lambda entry: entry.revision):
                    append(entry)
            yield append
            writer.write(compressor.flush())
            writer.finish()
            with open(file.name, "rb") as stored:
                if BackupFile("the new file", stored, encryptor).checksum() != written:
                    raise BackupError(f"{path} was not written: the data read back differs")
    except OSError as error:
        raise BackupError(f"cannot write {explain_file_error(error, path)}") from None


@dataclass(slots=True)
class _Checksum:
    """Compares the records that were written with those that are read back."""

    crc: int = 0

    def add(self, entry: KeyValueEntry) -> None:
        fields = f"{entry.key} {entry.revision} {float(entry.time)}".encode()
        self.crc = zlib.crc32(entry.value or b"", zlib.crc32(fields, self.crc))


def _may_have_state(path: Path, encryptor: Encryptor) -> bool:
    try:
        return bool(read_backup(path, encryptor).state)
    except BackupError as error:
        return isinstance(error.__cause__, envelope.WrongKey)


def _line(document: object) -> bytes:
    return _ENCODER.encode(document).encode() + b"\n"


def _header(backup: Backup) -> object:
    return {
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


def load_backup_key(path: Path) -> BackupKey:
    """Load the file that `--backup-key` names. Raises BackupError."""
    try:
        return BackupKey(path)
    except KeyFileError as error:
        raise BackupError(f"--backup-key: {error.problem}") from None


def read_backup(path: Path, key: envelope.ReadKey) -> Backup:
    """Return the backup in a file. See `BackupFile.read`."""
    with open_seekable(path) as file:
        return BackupFile(str(path), file, key).read()


def open_seekable(path: Path) -> BinaryIO:
    """Open a backup, or standard input for "-". A pipe is copied to a temporary file.

    Raises:
        BackupError: The file cannot be read.
    """
    with _explaining_errors(str(path)), contextlib.ExitStack() as cleanup:
        source = sys.stdin.fileno() if path == _STDIN else path
        file: BinaryIO = cleanup.enter_context(open(source, "rb", closefd=path != _STDIN))
        if not file.seekable():
            with file as pipe:
                file = cleanup.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(pipe, file)
            file.seek(0)
        cleanup.pop_all()
        return file


class BackupFile:
    """An open backup, all of which has been authenticated. Errors call it `name`.

    Raises:
        BackupError: The file is unreadable, not authentic, or from an incompatible version. Every
            method can raise this too.
    """

    def __init__(self, name: str, file: BinaryIO, key: envelope.ReadKey) -> None:
        self._name = name
        with _explaining_errors(name):
            self._envelope = envelope.Envelope(file, key)
            self._header = next(self._documents())
            if not self._header["buckets"].keys() <= _KINDS.keys():
                raise BackupError(
                    f"{name} was written by a newer version; upgrade smartgw to read it"
                )
            if self._header.get("data_format") != DATA_FORMAT:
                raise BackupError(incompatible(f"the backup {name}", fix="use another backup file"))

    @property
    def created(self) -> float:
        """The Unix time of the backup."""
        with _explaining_errors(self._name):
            return _time(self._header["created"])

    def read(self, only: BucketKind | None = None, known: Records | None = None) -> Backup:
        """Check and return all buckets, or `only` one. The usage has only `streamed_keys`.

        Args:
            known: Records that are already in memory, and need not be held twice.
        """
        with _explaining_errors(self._name):
            summaries = {_KINDS[label]: each for label, each in self._header["buckets"].items()}
            loaded: dict[BucketKind, dict[str, KeyValueEntry]] = {kind: {} for kind in summaries}
            streamed: dict[BucketKind, set[str]] = {kind: set() for kind in summaries}
            for kind, entry in self._entries(only):
                if kind is BucketKind.USAGE:
                    streamed[kind].add(entry.key)
                else:
                    shared = reusing(known or {}, entry)
                    loaded[kind][shared.key] = shared
            buckets = {
                kind: BucketSnapshot(
                    loaded[kind], _count(each["revision"]), _count(each["replicas"]), streamed[kind]
                )
                for kind, each in summaries.items()
                if only in (None, kind)
            }
            return Backup(self.created, buckets)

    def usage(self) -> Iterator[KeyValueEntry]:
        """Yield the records of usage."""
        return (entry for _, entry in self._entries(BucketKind.USAGE))

    def checksum(self) -> _Checksum:
        """Check every record, and return their checksum."""
        checksum = _Checksum()
        for _, entry in self._entries():
            checksum.add(entry)
        return checksum

    def _entries(
        self, only: BucketKind | None = None
    ) -> Iterator[tuple[BucketKind, KeyValueEntry]]:
        with _explaining_errors(self._name):
            documents = self._documents()
            for label, summary in next(documents)["buckets"].items():
                kind = _KINDS[label]
                for _ in range(summary["records"]):
                    document = next(documents)
                    if only in (None, kind):
                        yield kind, _entry(kind, *document)
            for document in documents if only in (None, BucketKind.USAGE) else ():
                yield BucketKind.USAGE, _entry(BucketKind.USAGE, *document)

    def _documents(self) -> Iterator[Any]:
        decompress: Any = gzip.open if self._envelope.version == 1 else zstd.open
        with decompress(self._envelope.open()) as lines:
            yield from map(json.loads, iter(partial(lines.readline, _MAX_LINE_BYTES), b""))


@contextlib.contextmanager
def _explaining_errors(name: str) -> Iterator[None]:
    try:
        yield
    except envelope.EnvelopeError as error:
        raise BackupError(f"cannot authenticate {name}: {error}") from error
    except _MALFORMED:
        raise BackupError(f"{name} is not a valid backup. Use another backup file") from None
    except OSError as error:
        raise BackupError(f"cannot read {name}: {error.strerror}") from None


def _entry(
    kind: BucketKind, key: str, revision: object, time: float, encoded: str
) -> KeyValueEntry:
    value = base64.b64decode(encoded, validate=True)
    if not _KEY.fullmatch(key) or len(value) > jetstream.MAX_MESSAGE_BYTES:
        raise ValueError("record")
    if not kind.is_data(key):
        raise ValueError("marker")  # restoring it would leave the bucket unusable
    return KeyValueEntry(key, value, _count(revision), _time(time))


def _count(number: object) -> int:
    if type(number) is not int or not 0 <= number < 1 << 53:
        raise ValueError("count")
    return number


def _time(seconds: float) -> float:
    if not 0 <= seconds < _MAX_TIMESTAMP:
        raise ValueError("time")
    return float(seconds)
