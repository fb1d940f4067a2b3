"""The records that store a zone: a head and any number of parts."""

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import stored_as
from smartgw.control.api.models import checked_by
from smartgw.state.config_state import Draft, Entry, LinkedKind, StateDiff, record_of
from smartgw.state.lookups import Lookup
from smartgw.state.parts import (
    PartContent,
    PartName,
    base32hex,
    check_unique,
)
from smartgw_dns.zones.records import read_name
from smartgw_dns.zones.zone import text_of
from smartgw_dns.zones.zone_storage import MAX_SHARDS
from smartgw_hosts.cache import MIB, Memo

HEADS: Final = "zones"
PARTS: Final = "zoneparts"
BY_ZONE: Final = Lookup()
"""Parts by the common prefix of their keys."""
_ORIGINS: Final = "origins"


def _parse_origin(text: str) -> bytes:
    origin = read_name(text)
    if text_of(origin) != text or origin != origin.lower():
        raise ValueError("must be lowercase and use escapes only where required")
    return origin


def _check_shards(shards: Sequence[Sequence[str]]) -> None:
    if len(shards).bit_count() > 1:
        raise ValueError("the number of shards must be a power of two")
    check_unique([name for shard in shards for name in shard])


_Origin = Annotated[bytes, stored_as(str, load=_parse_origin, dump=text_of)]
_Uint32 = Annotated[int, Field(ge=0, lt=1 << 32)]


@dataclass(frozen=True, slots=True)
class ZoneHead:
    """The record that describes a zone and lists its parts.

    Attributes:
        origin: The lowercase apex name in wire format.
        serial, records: The zone's serial and number of records.
        size: The size of the content in bytes.
        content: The SOA record, or the entire zone if it is small.
        shards: The ordered part names of each shard.
    """

    origin: _Origin
    serial: _Uint32
    records: _Uint32
    size: _Uint32
    content: PartContent
    shards: Annotated[
        tuple[tuple[PartName, ...], ...], Field(max_length=MAX_SHARDS), checked_by(_check_shards)
    ] = ()

    @property
    def parts(self) -> frozenset[str]:
        """The names of all parts."""
        return frozenset(name for shard in self.shards for name in shard)


@dataclass(frozen=True, slots=True)
class ZonePart:
    """An immutable chunk of a zone's content."""

    origin: _Origin
    name: PartName
    content: PartContent


def memory_for_records(records: int, size: int) -> int:
    """Return the bytes that a loaded zone takes, given the bytes of its names and data."""
    return 400 * records + 3 * size


def zone_memory(head: ZoneHead) -> int:
    """Return the bytes that a zone takes in a gateway."""
    return memory_for_records(head.records, head.size)


def head_key(origin: bytes) -> str:
    """Return the record key of a zone's head. Keys sort in the same order as zone names."""
    return _HEAD_KEYS[origin]


# Listing 10,000 zones in order needs every key, at 10 us each.
_HEAD_KEYS: Memo[bytes, str] = Memo(
    lambda origin: f"{HEADS}.{_encode_origin(origin)}", 4 * MIB, lambda origin: 3 * len(origin)
)


def part_key(origin: bytes, name: str) -> str:
    """Return the key of a part."""
    return f"{PARTS}.{_encode_origin(origin)}.{name}"


def origin_of_key(key: str) -> bytes | None:
    """Return the zone origin encoded in a record key, or None."""
    kind, _, rest = key.partition(".")
    if kind not in (HEADS, PARTS):
        return None
    encoded = rest.partition(".")[0].upper()
    try:
        text = base64.b32hexdecode(encoded + "=" * (-len(encoded) % 8)).decode()
        return read_name(text).lower()
    except ValueError:
        return None


def _encode_origin(origin: bytes) -> str:
    return base32hex(text_of(origin).encode())


def _describe(name: str) -> str:
    if (origin := origin_of_key(f"{HEADS}.{name}")) is None:
        raise ValueError("not a zone record key")
    return f"zone {text_of(origin)}"


def changed_zones(diff: StateDiff) -> frozenset[bytes]:
    """Return the origins of the zones whose head or parts have changed."""
    return frozenset(map(bytes.fromhex, diff.of(_ORIGINS)))


def _index_zone(draft: Draft, key: str, old: Entry | None, new: Entry | None) -> None:
    record = record_of(new) or record_of(old)
    origin = record.origin if isinstance(record, ZoneHead | ZonePart) else origin_of_key(key)
    if origin is not None:
        draft.mark(_ORIGINS, origin.hex())


def _path(key: str) -> str | None:
    origin = origin_of_key(key)
    return None if origin is None else f"zones/{text_of(origin).removesuffix('.') or '.'}"


KINDS: Final = (
    LinkedKind(
        prefix=HEADS,
        model=ZoneHead,
        key=lambda head: head_key(head.origin),
        describe=_describe,
        index=_index_zone,
        path=_path,
        is_revision_cached=True,  # a built zone keeps its head for the next write and its ETag
    ),
    LinkedKind(
        prefix=PARTS,
        model=ZonePart,
        key=lambda part: part_key(part.origin, part.name),
        describe=_describe,
        is_part=True,
        lookups={BY_ZONE: lambda part: (part_key(part.origin, ""),)},
        index=_index_zone,
        path=_path,
    ),
)
