"""The kinds of records in the shared state, and their stored form (contract 7.5).

Each feature declares its kinds in `Feature.kinds`. A record is stored as strict JSON in canonical
form, so that all gateways read it the same way.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from smartgw_hosts.protocol.strict_json import parse_object

VERSION: Final = 2
"""The highest format version that this gateway reads."""
MAX_BYTES: Final = 60_000
"""The size limit of a record. With its headers, it stays below the 64 KiB that NATS accepts."""
MAX_VALUES: Final = 4096
"""The approximate limit on JSON values in a record, which is parsed while requests wait."""

Record: TypeAlias = object
"""An immutable value whose class is the `model` of a `Kind`."""
R = TypeVar("R")


class Unreadable(ValueError):
    """A stored record that this version cannot read. `newer`: a newer version wrote it."""

    def __init__(self, detail: str, *, newer: bool = False) -> None:
        super().__init__(detail)
        self.newer = newer


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind(Generic[R]):
    """Tells the shared state how to handle one class of records.

    Attributes:
        prefix: The first word of the keys, such as `apps`.
        model: The class of the records.
        key: Returns the key of a record.
        read: Parses the stored JSON fields, which include the version `v`. Raises ValueError.
        write: Returns the JSON fields to store, without `v`.
        version: The highest format version of this kind that the gateway reads.
        version_of: Returns the format version that is needed to read a record.
        describe: Turns the part of a key after the prefix into text for people. If it is None or
            raises ValueError, the key is shown.
    """

    prefix: str
    model: type[R]
    key: Callable[[R], str]
    read: Callable[[Mapping[str, Any]], R]
    write: Callable[[R], Mapping[str, Any]]
    version: int = 1
    version_of: Callable[[R], int] = lambda _: 1
    describe: Callable[[str], str] | None = None


_UNKNOWN: Final = Kind(prefix="", model=object, key=str, read=dict, write=vars)
"""Supplies the defaults for keys that a newer version has written."""
_BY_PREFIX: Final[dict[str, Kind[Any]]] = {}
_BY_MODEL: Final[dict[type, Kind[Any]]] = {}


def register_kinds(kinds: Iterable[Kind[Any]]) -> None:
    """Register the kinds of all features at once. `app.load_kinds` calls this.

    Raises:
        ValueError: Two kinds have the same prefix or model.
    """
    for kind in kinds:
        by_prefix = _BY_PREFIX.setdefault(kind.prefix, kind)
        if by_prefix is not kind or _BY_MODEL.setdefault(kind.model, kind) is not kind:
            raise ValueError(f"the prefix or model of the record kind {kind.prefix} is taken")


def all_kinds() -> Iterable[Kind[Any]]:
    """Return the registered kinds.

    Raises:
        RuntimeError: None are registered. Treating every record as unreadable would lose data.
    """
    if not _BY_PREFIX:
        raise RuntimeError("no record kinds are registered: call smartgw.app.load_kinds() first")
    return _BY_PREFIX.values()


def kind_of(key: str) -> str:
    """Return the prefix of a key. It may belong to no known kind."""
    return key.partition(".")[0]


def kind_at(key: str) -> Kind[Any]:
    """Return the kind of the record under a key. An unknown kind has only the defaults."""
    kind = _BY_PREFIX.get(key.partition(".")[0])
    if kind is None:
        all_kinds()
    return kind or _UNKNOWN


def kind_for(record: Record) -> Kind[Any]:
    """Return the kind of a record."""
    kind = _BY_MODEL.get(type(record))
    if kind is None:
        all_kinds()
        raise TypeError(f"{type(record).__name__} is not the model of any Feature.kinds")
    return kind


def key_of(record: Record) -> str:
    """Return the key of a record."""
    return kind_for(record).key(record)


def form_of(record: Record) -> int:
    """Return the format version that a gateway must know to read a record."""
    return kind_for(record).version_of(record)


def readable_forms() -> dict[str, int]:
    """Return the highest format version that this gateway reads, by prefix."""
    return {kind.prefix: kind.version for kind in all_kinds()}


def subject_of(key: str) -> str:
    """Return a description of the record under a key for people, or the key itself."""
    if (describe := kind_at(key).describe) is not None:
        with suppress(ValueError):
            return describe(key.partition(".")[2])
    return key


def encode(record: Record) -> bytes:
    """Return the stored form of a record. Equal records have equal bytes."""
    kind = kind_for(record)
    fields = {"v": kind.version_of(record), **kind.write(record)}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def decode(key: str, value: bytes) -> Record:
    """Parse a stored record.

    Raises Unreadable for a newer version, an unknown kind, or any form that `encode` does not
    produce. A partly understood record would lose the rest at the next write.
    """
    if len(value) > MAX_BYTES:
        raise Unreadable(f"larger than {MAX_BYTES} bytes")
    try:
        members = parse_object(value, MAX_VALUES)
    except ValueError as error:
        raise Unreadable(str(error)) from None
    version = members.get("v")
    if type(version) is not int or version < 1:
        raise Unreadable("v: must be the version of the form, 1 or more")
    if version > VERSION:
        raise Unreadable(f"version {version}, this one reads up to {VERSION}", newer=True)
    kind = kind_at(key)
    if kind is _UNKNOWN:
        raise Unreadable(f"kind {kind_of(key)[:40]!a} is not known")
    try:
        record = kind.read(members)
        if kind.key(record) != key:
            raise ValueError("not of the app, host, zone or domain that its key names")
    except ValueError as error:
        raise Unreadable(str(error)) from None
    return record
