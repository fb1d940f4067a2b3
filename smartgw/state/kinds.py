"""The kinds of records in the shared state, and how they are serialized.

`features/kinds.py` lists all features' kinds. Records are stored as strict, canonical JSON, so
that all gateways parse them the same way.
"""

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final, Literal

from smartgw.base.codec import Codec, NewerVersion
from smartgw.base.creator import Creator
from smartgw.base.reserved_names import Reserved
from smartgw.state.lookups import Lookup
from smartgw_hosts.protocol.strict_json import parse_object

MAX_BYTES: Final = 60_000
"""The size limit of a record. With its headers, it stays below the 64 KiB that NATS accepts."""
MAX_VALUES: Final = 4096
"""The approximate limit on JSON values per record, because parsing blocks the event loop."""

type Record = object
"""An immutable value whose class is the `model` of a `Kind`."""
SecretMapper = Callable[[str, str], str]
"""Given the name that a secret is bound to and its ciphertext, returns the ciphertext to store."""
HasFile = Callable[[str], bool]
"""Returns whether a file is in `plugins.dir`."""


class UnreadableRecord(ValueError):
    """This version cannot read a stored record. `newer` is true if a newer version wrote it."""

    def __init__(self, detail: str, *, newer: bool = False) -> None:
        super().__init__(detail)
        self.newer = newer


@dataclass(frozen=True, slots=True, kw_only=True)
class Credential:
    """What all stored credentials have in common. Times are Unix seconds.

    Attributes:
        kind: The noun for messages, such as "API token".
        id: Identifies the credential for life. Unlike `name`, it is never reused.
        name: What users call it.
        expires: None if it never expires.
        tenants: The tenants that it acts for. Deleting one of them revokes it.
        last_used: The last use, if the record itself keeps track of it.
        tracks_use: Whether its uses are recorded at all. Otherwise it counts as used.
        digests: The digests of the accepted secrets, if these can change while `id` stays.
        revoked: Given the time, returns the record after revocation, or None to delete it.
        orphaned: Given the time, returns the record of a used credential whose creator is revoked.
        with_tenants: Returns the record with fewer tenants, if it can act for several.
    """

    kind: str
    id: str
    name: str
    creator: Creator
    expires: float | None
    tenants: tuple[str, ...] = ()
    last_used: float | None = None
    tracks_use: bool = True
    digests: tuple[str, ...] = ()
    revoked: Callable[[float], Record | None] = lambda _: None
    orphaned: Callable[[float], Record] | None = None
    with_tenants: Callable[[tuple[str, ...]], Record] | None = None

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind[R]:
    """Describes how the shared state handles one class of records.

    Most kinds need only the attributes up to `tenants`. These hooks see one record at a time. For
    hooks that read the rest of the state, use `config_state.LinkedKind`.

    Attributes:
        prefix: The first segment of the keys, such as `apps`.
        model: The class of the records.
        key: Returns the key of a record.
        read: Parses the stored JSON fields, which include the version `v`. Raises ValueError.
        write: Returns the JSON fields to store, without `v`. By default, `read` and `write` follow
            the annotations of `model`; see `Codec`.
        version: The highest format version that this gateway reads.
        version_of: Returns the lowest format version that can express a record. The record is
            stored with that version, so older gateways can read it unless it uses something new.
        describe: Converts a key, without its prefix, to human-readable text. If it is None or
            raises ValueError, the raw key is shown.
        tenants: Returns the tenants that own a record. Empty for platform records.
        parent: Given a key, returns the key of the record that it inherits tenants from, or None.
        quota: The name of the tenant quota that the records count against, or None.
        path: Given a key, returns the record's name in change documents, or None to use the key
            with slashes as separators.
        lookups: For each lookup, returns the names under which `ConfigState.find` finds a record.
            `BY_TENANT` follows `tenants` unless it is given here.
        listed: Returns whether `ConfigState.listed` includes a record. Use it for work that visits
            all such records, and `lookups` for questions about one tenant or app.
        ends_with_tenant: Whether deleting a tenant deletes its records, so that the next
            tenant of that name does not inherit them.
        claims: Returns the record's names that must be unique across the state.
        claimant: Given a key, returns the ID that identifies the record in name conflict errors.
        check_names: Raises NameTaken if a record claims a reserved name.
        frees_quota: Returns whether a tenant's write (a deletion if the argument is None) is safe
            even if other records change concurrently.
        is_exclusive: Given the old and the new record, returns whether a commit must fail if any
            other record has changed since the commit was planned.
        parts: Returns the keys of the records that hold the rest of a large record.
        is_part: Whether these records only support other records, like the chunks of a large one.
            Writing them has no effect by itself, and is not attributed to an author.
        history: How long the bucket keeps earlier versions. `kept` allows a deletion to be rolled
            back, until `pruning.py` discards the record's versions.
        prunes_deletions: False if other code relies on finding a deletion, however old it is.
        versioned: False for gateway bookkeeping records, which bundles and checksums omit.
        is_restored: Given a key, returns False if the record says which machines are trusted. A
            restore keeps the current ones, because earlier ones could readmit a removed machine.
        credential: Describes the credential in a record, or returns None if it is revoked.
        map_secrets: Returns the record with a function applied to each encrypted value. This is
            all that key rotations and backups need to know about a kind's secrets.
    """

    prefix: str
    model: type[R]
    key: Callable[[R], str]
    read: Callable[[Mapping[str, Any]], R] | None = None
    write: Callable[[R], Mapping[str, Any]] = lambda record: _codec(record.__class__).dump(record)
    version: int = 1
    version_of: Callable[[R], int] = lambda _: 1
    describe: Callable[[str], str] | None = None
    tenants: Callable[[R], tuple[str, ...]] = lambda _: ()
    parent: Callable[[str], str | None] = lambda _: None
    quota: str | None = None
    path: Callable[[str], str | None] = lambda _: None
    lookups: Mapping[Lookup, Callable[[R], Collection[str]]] = field(
        default_factory=dict, compare=False
    )
    listed: Callable[[R], bool] | None = None
    ends_with_tenant: bool = False
    claims: Callable[[R], tuple[str, ...]] | None = None
    claimant: Callable[[str], str] = str
    check_names: Callable[[R, Reserved], None] = lambda *_: None
    frees_quota: Callable[[R | None], bool] = lambda record: record is None
    is_exclusive: Callable[[R, R], bool] = lambda *_: False
    parts: Callable[[R], Iterable[str]] = lambda _: ()
    is_part: bool = False
    history: Literal["none", "until_deleted", "kept"] = "until_deleted"
    prunes_deletions: bool = True
    versioned: bool = True
    is_restored: Callable[[str], bool] = lambda _: True
    credential: Callable[[R], Credential | None] | None = None
    map_secrets: Callable[[R, SecretMapper], R] | None = None


_UNKNOWN: Final = Kind(prefix="", model=object, key=str, prunes_deletions=False)
"""Supplies the defaults for keys that a newer version has written."""
_codec: Final[Callable[[type], Codec[Any]]] = cache(Codec)
_BY_PREFIX: Final[dict[str, Kind[Any]]] = {}
_BY_MODEL: Final[dict[type, Kind[Any]]] = {}


def register_kinds(kinds: Iterable[Kind[Any]]) -> None:
    """Register the kinds of all features at once. `load_kinds` calls this.

    Raises:
        ValueError: Two kinds have the same prefix or model.
    """
    for kind in kinds:
        by_prefix = _BY_PREFIX.setdefault(kind.prefix, kind)
        if by_prefix is not kind or _BY_MODEL.setdefault(kind.model, kind) is not kind:
            raise ValueError(
                f"the prefix or model of the record kind {kind.prefix} is already registered"
            )


def all_kinds() -> Iterable[Kind[Any]]:
    """Return the registered kinds.

    Raises:
        RuntimeError: None are registered. Treating every record as unreadable would lose data.
    """
    if not _BY_PREFIX:
        raise RuntimeError("no record kinds are registered: call load_kinds() first")
    return _BY_PREFIX.values()


def kind_of(key: str) -> str:
    """Return the prefix of a key, which is not necessarily a known kind."""
    return key.partition(".")[0]


def kind_at(key: str) -> Kind[Any]:
    """Return the kind for a key, or a kind with default hooks if its prefix is unknown."""
    kind = _BY_PREFIX.get(key.partition(".")[0])
    if kind is None:
        all_kinds()
    return kind or _UNKNOWN


def is_restored(key: str) -> bool:
    """Return whether a restore takes the record under a key from the backup."""
    return kind_at(key).is_restored(key)


def kind_for(record: Record) -> Kind[Any]:
    """Return the kind of a record."""
    kind = _BY_MODEL.get(type(record))
    if kind is None:
        all_kinds()
        raise TypeError(f"{type(record).__name__} is not the model of a kind in features/kinds.py")
    return kind


def prefix_of(model: type) -> str:
    """Return the key prefix of the records of a class, or "" if no feature declares it."""
    return _BY_MODEL.get(model, _UNKNOWN).prefix


def key_of(record: Record) -> str:
    """Return the key of a record."""
    return kind_for(record).key(record)


def claims_of(record: Record | None) -> tuple[str, ...]:
    """Return the unique names that a record claims."""
    claims = None if record is None else kind_for(record).claims
    return () if claims is None else claims(record)


def map_secrets(record: Record, mapper: SecretMapper) -> Record:
    """Return a record with `mapper` applied to each of its encrypted values."""
    hook = kind_for(record).map_secrets
    return record if hook is None else hook(record, mapper)


def readable_formats() -> dict[str, int]:
    """Return the highest format version that this gateway reads, by prefix."""
    return {kind.prefix: kind.version for kind in all_kinds()}


def describe_key(key: str) -> str:
    """Return a human-readable description of the record under a key, or the key itself."""
    if (describe := kind_at(key).describe) is not None:
        with suppress(ValueError):
            return describe(key.partition(".")[2])
    return key


def path_of(key: str) -> str:
    """Return the name of a record in change documents, such as `apps/shop`."""
    return kind_at(key).path(key) or key.replace(".", "/")


def encode(record: Record) -> bytes:
    """Serialize a record. Equal records produce identical bytes."""
    kind = kind_for(record)
    fields = {"v": kind.version_of(record), **kind.write(record)}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def decode(key: str, value: bytes) -> Record:
    """Parse a stored record.

    Raises:
        UnreadableRecord: The record has a newer version, an unknown kind, or content that `encode`
            would not produce. Accepting a partly understood record would lose data at the next
            write.
    """
    if len(value) > MAX_BYTES:
        raise UnreadableRecord(f"larger than {MAX_BYTES} bytes")
    try:
        fields = parse_object(value, MAX_VALUES)
    except ValueError as error:
        raise UnreadableRecord(str(error)) from None
    version = fields.get("v")
    if type(version) is not int or version < 1:
        raise UnreadableRecord("v: must be a format version of 1 or more")
    kind = kind_at(key)
    if version > kind.version:
        raise UnreadableRecord(
            f"format version {version} is not supported; this gateway reads up to {kind.version}",
            newer=True,
        )
    if kind is _UNKNOWN:
        raise UnreadableRecord(f"kind {kind_of(key)[:40]!a} is not known")
    try:
        record = (kind.read or _codec(kind.model).load)(fields)
        if kind.key(record) != key:
            raise ValueError("the record's content does not match its key")
    except ValueError as error:
        raise UnreadableRecord(str(error), newer=isinstance(error, NewerVersion)) from None
    return record
