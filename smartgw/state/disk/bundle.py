"""Signed bundles of records, with their checksums and deltas.

The checksummed lines are stored sorted and concatenated in chunks. A change copies only the chunks
that it touches, so computing the next version costs little more than the SHA-256 itself.

A delta has the header of the newer bundle and only the records that differ. A key without a value
is a deletion. The checksums in the header verify that the delta was applied to the right bundle.
"""

import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from functools import cached_property
from hashlib import sha256
from typing import Any, Final

from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64, encode64
from smartgw_hosts.protocol.strict_json import check_exact_fields, parse_object

MAX_HEADER_BYTES: Final = 200
SAFE_INTEGERS: Final = range(1 << 53)


class FileRejectReason(StrEnum):
    """The reason that a file was rejected. It appears in file names and in the status."""

    OVERSIZE = "oversize"
    TRUNCATED = "truncated"
    MALFORMED = "malformed"
    NEWER_FORMAT = "newer_format"
    FOREIGN_KEY = "foreign_key"
    BAD_SIGNATURE = "bad_signature"
    FOREIGN_CLUSTER = "foreign_cluster"
    FOREIGN_SCOPE = "foreign_scope"
    BAD_CHECKSUM = "bad_checksum"
    ROLLED_BACK = "rolled_back"
    BAD_RECORD = "bad_record"
    UNREADABLE = "unreadable"


class SnapshotRefused(ValueError):
    """A file is invalid. `fault` is the reason, and `detail` is a one-line explanation."""

    def __init__(self, fault: FileRejectReason, detail: str) -> None:
        super().__init__(f"{fault}: {detail}")
        self.fault = fault
        self.detail = detail


@dataclass(frozen=True, slots=True)
class SignedFormat:
    """A signed file format.

    Attributes:
        magic: The bytes that every file starts with.
        context: The domain separation context for the signature.
        version: The highest format version that this gateway can read.
        max_bytes: The maximum file size.
    """

    magic: bytes
    context: bytes
    version: int
    max_bytes: int
    _head: re.Pattern[bytes] = field(init=False)

    def __post_init__(self) -> None:
        pattern = rb" ([1-9][0-9]{0,5}) ([0-9a-f]{16}) ([1-9][0-9]{0,19}) ([A-Za-z0-9_-]{86})\n"
        object.__setattr__(self, "_head", re.compile(re.escape(self.magic) + pattern))

    def seal(self, body: bytes, identity: Identity) -> bytes:
        """Sign a body and return the complete file."""
        key_id = identity.public_key.key_id.encode()
        prefix = b"%b %d %b %d" % (self.magic, self.version, key_id, len(body))
        signature = encode64(identity.sign(self.context, prefix + b"\n" + body)).encode()
        return prefix + b" " + signature + b"\n" + body

    def body(self, data: bytes, *keys: PublicKey) -> bytes:
        """Verify that one of `keys` signed the file, and return its body.
        Raises SnapshotRefused.
        """
        head, body = self._parts(data)
        key_id = head[2].decode()
        key = next((key for key in keys if key.key_id == key_id), None)
        if key is None:
            expected_ids = " or ".join(key.key_id for key in keys)
            raise SnapshotRefused(
                FileRejectReason.FOREIGN_KEY,
                f"signed by key {key_id}, but this cluster's key is {expected_ids}",
            )
        signed = b"\n".join((data[: head.start(4) - 1], body))
        if not key.verify(self.context, signed, decode64(head[4].decode())):
            raise SnapshotRefused(
                FileRejectReason.BAD_SIGNATURE,
                "the file was modified or was not signed by this cluster's key",
            )
        return bytes(body)

    def split(self, data: bytes) -> Iterator[bytes]:
        """Split concatenated files, dropping a final file that was truncated by a crash.

        Trailing zeros from a power failure are dropped too. `body` detects any other corruption.
        """
        data, start = data.rstrip(b"\0"), 0
        while start < len(data):
            head = self._head.match(data, start)
            end = len(data) + 1 if head is None else head.end() + int(head[3])
            if end > len(data) and data.find(b"\n%b " % self.magic, start) < 0:
                return
            yield data[start:end]
            start = end

    def _parts(self, data: bytes) -> tuple[re.Match[bytes], memoryview]:
        head = self._head.match(data)
        if len(data) > self.max_bytes or (head is not None and int(head[3]) > self.max_bytes):
            raise SnapshotRefused(
                FileRejectReason.OVERSIZE, f"larger than the limit of {self.max_bytes} bytes"
            )
        if head is None:
            has_magic = (self.magic + b" ").startswith(data[: len(self.magic) + 1])
            if len(data) < MAX_HEADER_BYTES and b"\n" not in data and has_magic:
                raise SnapshotRefused(FileRejectReason.TRUNCATED, f"ends after {len(data)} bytes")
            raise SnapshotRefused(FileRejectReason.MALFORMED, "the header line is invalid")
        format_version, length, body = int(head[1]), int(head[3]), memoryview(data)[head.end() :]
        if len(body) < length:
            raise SnapshotRefused(
                FileRejectReason.TRUNCATED, f"the body has only {len(body)} bytes of {length}"
            )
        if len(body) > length:
            raise SnapshotRefused(
                FileRejectReason.MALFORMED, "unexpected data after the end of the body"
            )
        try:
            decode64(head[4].decode())
        except ValueError as error:
            raise SnapshotRefused(FileRejectReason.MALFORMED, f"signature: {error}") from None
        if format_version > self.version:
            raise SnapshotRefused(
                FileRejectReason.NEWER_FORMAT,
                (
                    f"format {format_version} is not supported; this version reads up to "
                    f"{self.version}"
                ),
            )
        return head, body


def malformed(error: ValueError) -> SnapshotRefused:
    """Convert a parsing error into a SnapshotRefused error."""
    return SnapshotRefused(FileRejectReason.MALFORMED, ascii(str(error)[:200])[1:-1])


def signer_of(data: bytes) -> str | None:
    """Return the unverified ID of the key that signed a file, or None if it has no header."""
    fields = data[:MAX_HEADER_BYTES].split()
    return fields[2].decode("latin-1") if len(fields) > 2 else None


VERSION_DIGITS: Final = 24
_CHUNK_LINES: Final = 128
_CHUNKS_PER_STEP: Final = 64
"""About 1 MiB per hashing step. Steps are large because each one releases the GIL, and a busy event
loop then holds it for 5 ms. Joining all chunks at once would allocate fresh pages, which costs more
than the SHA-256.
"""

RecordValues = Mapping[str, bytes | None]
"""Stored record values by key. A value of None deletes the record."""


class _Collection:
    """The `<key> <sha256 of value>` lines of all keys that share a prefix."""

    def __init__(self, chunks: list[bytes], count: int) -> None:
        self.chunks = chunks
        self.count = count

    @cached_property
    def sha256(self) -> str:
        digest = sha256()
        for start in range(0, len(self.chunks), _CHUNKS_PER_STEP):
            digest.update(b"".join(self.chunks[start : start + _CHUNKS_PER_STEP]))
        return digest.hexdigest()

    def with_changes(self, lines: Mapping[bytes, bytes]) -> _Collection:
        """Return a copy with the given lines replaced by key. An empty line deletes the key."""
        chunks, count = [*self.chunks] or [b""], self.count
        by_chunk: dict[int, dict[bytes, bytes]] = {}
        for key, line in lines.items():
            by_chunk.setdefault(bisect_right(chunks, key, 1, key=_key) - 1, {})[key] = line
        for number in sorted(by_chunk, reverse=True):
            before = chunks[number].splitlines(keepends=True)
            edited = [*before, *by_chunk[number].values()]
            for key in by_chunk[number]:
                index = bisect_left(before, key)
                if index < len(before) and _key(before[index]) == key:
                    edited[index] = b""
            after = sorted(filter(None, edited))
            count += len(after) - len(before)
            size = _CHUNK_LINES if len(after) > 2 * _CHUNK_LINES else 2 * _CHUNK_LINES
            chunks[number : number + 1] = [
                b"".join(after[start : start + size]) for start in range(0, len(after), size)
            ]
        return _Collection(chunks, count)


def _key(lines: bytes) -> bytes:
    return lines[: lines.index(b" ")]


class Checksums:
    """Immutable checksums of a set of records. Keys contain no spaces or control characters."""

    def __init__(self) -> None:
        self._collections: dict[str, _Collection] = {}

    def with_changes(self, values: RecordValues) -> Checksums:
        """Return the checksums after a change, in time proportional to the size of the change."""
        if not values:
            return self
        lines: dict[str, dict[bytes, bytes]] = {}
        for key, value in values.items():
            line = "" if value is None else f"{key} {sha256(value).hexdigest()}\n"
            lines.setdefault(key.partition(".")[0], {})[key.encode()] = line.encode()
        collections = self._collections | {
            name: self._collections.get(name, _Collection([], 0)).with_changes(changed_lines)
            for name, changed_lines in lines.items()
        }
        after = Checksums()
        after._collections = {
            name: collection_sums
            for name, collection_sums in sorted(collections.items())
            if collection_sums.count
        }
        return after

    @property
    def counts(self) -> dict[str, int]:
        """The number of records in each non-empty collection."""
        return {name: collection_sums.count for name, collection_sums in self._collections.items()}

    @property
    def sha256(self) -> str:
        """The hex checksum of all collections. The first access takes 7 ms per 100,000 records."""
        lines = "".join(
            f"{name} {collection_sums.sha256}\n"
            for name, collection_sums in self._collections.items()
        )
        return sha256(lines.encode()).hexdigest()

    @property
    def version(self) -> str:
        """A 24-digit hex hash that identifies the records' content."""
        return self.sha256[:VERSION_DIGITS]

    def header_fields(self) -> dict[str, object]:
        """Return the bundle header fields that are derived from the records."""
        collections = {
            name: {"records": collection_sums.count, "sha256": collection_sums.sha256}
            for name, collection_sums in self._collections.items()
        }
        return {"collections": collections, "sha256": self.sha256, "version": self.version}

    def __iter__(self) -> Iterator[str]:
        """Yield the keys in order."""
        # Sort by the key prefix including its dot, because `a-b.x` sorts before `a.x`.
        for name in sorted(self._collections, key=lambda name: f"{name}."):
            yield from self.keys_in(name)

    def keys_in(self, collection: str) -> Iterator[str]:
        """Yield the keys of one collection in order."""
        for chunk in self._collections.get(collection, _Collection([], 0)).chunks:
            yield from (_key(line).decode() for line in chunk.splitlines())

    def differing_keys(self, other: Checksums) -> list[str]:
        """Return the sorted keys that are missing from either side or have different values."""
        own_chunks, other_chunks = self._chunks(), other._chunks()
        lines = {line for chunk in own_chunks - other_chunks for line in chunk.splitlines()}
        lines ^= {line for chunk in other_chunks - own_chunks for line in chunk.splitlines()}
        return sorted({_key(line).decode() for line in lines})

    def _chunks(self) -> set[bytes]:
        return {
            chunk
            for collection_sums in self._collections.values()
            for chunk in collection_sums.chunks
        }


BUNDLE: Final = SignedFormat(b"smartgw-bundle", b"smartgw/bundle/v1", 1, 512 << 20)
"""The bundle format. For scale, 100,000 apps with ten hostnames each take 40 MB."""
DELTA_FORMAT: Final = SignedFormat(b"smartgw-delta", b"smartgw/delta/v1", 1, BUNDLE.max_bytes)
MEDIA_TYPE: Final = "application/vnd.smartgw.bundle"
GENERATION_HEADER: Final = "Smartgw-Generation"
POLL_SECONDS: Final = 30
"""How long a remote gateway's long poll waits for a change."""
ALL_TENANTS: Final = ("*",)
"""The `tenants` value in the scope of a bundle that contains the entire state."""

_CHECKSUM_FIELDS: Final = {"collections": dict, "sha256": str, "version": str}
_HEADER_FIELDS: Final = frozenset(("scope", "generation", "time", *_CHECKSUM_FIELDS))
_EMPTY_SCOPE: Final = {"cluster": "", "gateway": "", "tenants": ()}
_LINE: Final = re.compile(rb"([^\x00- ]+)(?: (.*))?\n")
_MAX_VALUES: Final = 100_000


@dataclass(frozen=True, slots=True)
class BundleScope:
    """The cluster, gateway and tenants that a bundle is intended for."""

    cluster: str
    gateway: str
    tenants: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class HighestSeen:
    """The highest generation that a gateway has applied, and its version if known."""

    generation: int = 0
    version: str | None = None


@dataclass(frozen=True, slots=True)
class BundleHead:
    """A bundle's header. `time` is in Unix seconds, and `sums` is from `Checksums.header_fields`.

    The `check_*` methods raise SnapshotRefused.
    """

    scope: BundleScope
    generation: int
    time: float
    sums: Mapping[str, Any]

    @property
    def version(self) -> str:
        """The version hash of the bundle's records."""
        return str(self.sums["version"])

    def to_json(self) -> dict[str, Any]:
        """Return the header as a JSON object."""
        stamp = {"generation": self.generation, "time": self.time}
        return {"scope": asdict(self.scope), **stamp, **self.sums}

    def check_scope(self, cluster: str, gateway: str | None) -> None:
        """Reject a bundle for another cluster or gateway. A `gateway` of None matches any."""
        scope = self.scope
        if cluster != scope.cluster or gateway not in (None, scope.gateway):
            detail = f"created for gateway {scope.gateway[:64]!a} of cluster {scope.cluster[:64]!a}"
            raise SnapshotRefused(FileRejectReason.FOREIGN_SCOPE, detail)

    def check_sums(self, checksums: Checksums) -> None:
        """Reject a header whose checksums do not match the records."""
        for name, value in checksums.header_fields().items():
            if self.sums[name] != value:
                detail = f"{name} in the header does not match the records"
                raise SnapshotRefused(FileRejectReason.BAD_CHECKSUM, detail)

    def check_generation(self, seen: HighestSeen) -> None:
        """Reject an older generation, or a different version of the same generation."""
        generation = self.generation
        if generation < seen.generation:
            detail = (
                f"generation {generation} is older than the already applied generation "
                f"{seen.generation}"
            )
        elif generation == seen.generation and seen.version not in (None, self.version):
            detail = f"generation {generation} was already applied with version {seen.version}"
        else:
            return
        raise SnapshotRefused(FileRejectReason.ROLLED_BACK, detail)


@dataclass(frozen=True, slots=True)
class Bundle:
    """The parsed content of a bundle or a delta."""

    head: BundleHead
    values: RecordValues


def write_bundle(
    head: BundleHead,
    values: Iterable[tuple[str, bytes | None]],
    identity: Identity,
    file_format: SignedFormat = BUNDLE,
) -> bytes:
    """Serialize and sign a bundle. `values` must be sorted by key."""
    return file_format.seal(write_lines(head.to_json(), values), identity)


def write_lines(head: Mapping[str, object], values: Iterable[tuple[str, bytes | None]]) -> bytes:
    """Serialize a body as a JSON header line followed by one line per key."""
    lines = (key.encode() + (b"" if value is None else b" " + value) for key, value in values)
    return b"\n".join((json.dumps(head, separators=(",", ":")).encode(), *lines, b""))


def read_lines(body: bytes) -> tuple[dict[str, Any], dict[str, bytes | None]]:
    """Parse the output of `write_lines` into its header and values. Raises ValueError."""
    start = body.find(b"\n") + 1
    head = parse_object(body[:start], _MAX_VALUES)
    values: dict[str, bytes | None] = {}
    while start < len(body):
        line = _LINE.match(body, start)
        if line is None or (key := line[1].decode()) in values:
            raise ValueError(f"record {len(values) + 1}: must be a line with a unique key")
        values[key], start = line[2], line.end()
    return head, values


def read_bundle(
    data: bytes, keys: Sequence[PublicKey], file_format: SignedFormat = BUNDLE
) -> Bundle:
    """Parse a bundle signed by one of `keys`.

    Raises:
        SnapshotRefused: The file is invalid or its signature does not verify.
    """
    body = file_format.body(data, *keys)
    try:
        fields, values = read_lines(body)
        if file_format is BUNDLE and None in values.values():
            raise ValueError("a record has no value")
        if [*values] != sorted(values):
            raise ValueError("the records are not sorted by key")
        return Bundle(_parse_header(fields), values)
    except ValueError as error:
        raise malformed(error) from None


def _parse_header(fields: Mapping[str, Any]) -> BundleHead:
    check_exact_fields(fields, _HEADER_FIELDS)
    generation, time = fields["generation"], fields["time"]
    if type(generation) is not int or generation not in SAFE_INTEGERS[1:]:
        raise ValueError("generation: must be an integer from 1 to 2**53 - 1")
    if type(time) not in (int, float) or not 0 <= time < SAFE_INTEGERS.stop:
        raise ValueError("time: must be Unix seconds")
    for name, kind in {"scope": dict, **_CHECKSUM_FIELDS}.items():
        if not isinstance(fields[name], kind):
            raise ValueError(f"{name}: must be {'a string' if kind is str else 'an object'}")
    match _EMPTY_SCOPE | fields["scope"]:
        case {"cluster": str(cluster), "gateway": str(gateway), "tenants": [*tenants]} if all(
            isinstance(tenant, str) for tenant in tenants
        ):
            scope = BundleScope(cluster, gateway, tuple(tenants))
        case _:
            raise ValueError("scope: must name a cluster, a gateway and a list of tenants")
    return BundleHead(
        scope, generation, float(time), {name: fields[name] for name in _CHECKSUM_FIELDS}
    )
