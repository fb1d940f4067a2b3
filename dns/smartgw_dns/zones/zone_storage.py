"""Packs a zone into small shards for storage, so that a change rewrites only a few of them."""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b

import dns.exception

from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.edits import Change
from smartgw_dns.zones.zone import MAX_NAME_BYTES, SOA, RRset, Zone, intern_ttl, rdata_of

MAX_UNSHARDED_BYTES = 40_000
"""Maximum size in bytes of a zone that is stored without shards."""
_MAX_SHARD_BYTES, _TARGET_SHARD_BYTES, _MIN_SHARD_BYTES = 36_000, 18_000, 6_000
"""Maximum, target and minimum average shard size. Outside this range the zone is resharded."""
MAX_SHARDS = 2_048
_HEAD = struct.Struct("!HIH")
_SIZES = {A: 4, AAAA: 16}

Item = tuple[bytes, int]
"""Identifies an RRset within a zone by its owner's key and its type."""


@dataclass(frozen=True, slots=True)
class Packed:
    """A packed zone, or the changed part of a zone.

    Attributes:
        lead: the SOA, or the entire zone if it has no shards.
        shards: the content of each shard by number; for a change, only the changed shards.
        count: the number of shards, which is a power of two or 0.
        size: the size of the entire zone in bytes.
    """

    lead: bytes
    shards: Mapping[int, bytes] = field(default_factory=dict)
    count: int = 0
    size: int = 0


def pack(zone: Zone) -> Packed:
    """Pack an entire zone."""
    lead, rest, size = b"", [], 0
    for key, entry in zone.entries.items():
        for rrset in entry.rrsets:
            packed = _pack(entry.owner, rrset)
            size += len(packed)
            if rrset.rdtype == SOA:
                lead = packed
            else:
                rest.append((key, packed))
    if size <= MAX_UNSHARDED_BYTES:
        return Packed(lead + b"".join(packed for _, packed in rest), size=size)
    count = 1
    while count * _TARGET_SHARD_BYTES < size and count < MAX_SHARDS:
        count *= 2
    shards: list[list[bytes]] = [[] for _ in range(count)]
    for key, packed in rest:
        shards[shard_of(key, count)].append(packed)
    contents = {number: b"".join(shard) for number, shard in enumerate(shards)}
    return Packed(lead, contents, count, size)


def repack(
    before: Packed, shard: Callable[[int], bytes], zone: Zone, touched: Iterable[bytes]
) -> Packed:
    """Return the changed part of a packed zone, or the entire zone if `count` changes.

    Args:
        before: the previous version, without its shards.
        shard: returns the content of a shard.
        touched: keys of the changed names in `zone`.
    """
    if not before.count:
        return pack(zone)
    lead, size = before.lead, before.size
    items: dict[int, dict[Item, bytes]] = {}
    for key in touched:
        entry = zone.entries.get(key)
        number = shard_of(key, before.count)
        if number not in items:
            items[number] = parts(shard(number))
            size -= sum(map(len, items[number].values()))
        shard_items = items[number]
        for item in [item for item in shard_items if item[0] == key]:
            del shard_items[item]
        for rrset in entry.rrsets if entry else ():
            packed = _pack(entry.owner if entry else b"", rrset)
            if rrset.rdtype == SOA:
                size += len(packed) - len(lead)
                lead = packed
            else:
                shard_items[key, rrset.rdtype] = packed
    contents = {number: b"".join(shard_items.values()) for number, shard_items in items.items()}
    size += sum(map(len, contents.values()))
    average = size / before.count
    if average < _MIN_SHARD_BYTES or (average > _MAX_SHARD_BYTES and before.count < MAX_SHARDS):
        return pack(zone)
    return Packed(lead, contents, before.count, size)


def shard_of(key: bytes, count: int) -> int:
    """Return the number of the shard that holds a name's RRsets."""
    return int.from_bytes(blake2b(key, digest_size=4).digest(), "big") % count


def parts(content: bytes) -> dict[Item, bytes]:
    """Split a stored value into packed RRsets. Raises ValueError if it is truncated."""
    found: dict[Item, bytes] = {}
    at = 0
    while at < len(content):
        start, owner_end = at, at + 1 + content[at]
        at = owner_end + _HEAD.size
        if at > len(content):
            raise ValueError("truncated RRset")
        rdtype, _, count = _HEAD.unpack_from(content, owner_end)
        for _ in range(count):
            at += 2 + int.from_bytes(content[at : at + 2], "big")
        if at > len(content):
            raise ValueError("truncated record")
        item = content[start + 1 : owner_end].lower(), rdtype
        if item in found:
            raise ValueError("duplicate RRset")
        found[item] = content[start:at]
    return found


def unpack(packed: bytes) -> Change:
    """Unpack and validate one RRset from `parts`. Raises ValueError if it is invalid."""
    at = 1 + packed[0]
    owner = packed[1:at]
    rdtype, ttl, count = _HEAD.unpack_from(packed, at)
    _check_name(owner)
    if ttl >> 31 or not count:
        raise ValueError("a TTL above 2147483647, or no record")
    at += _HEAD.size
    rdatas = []
    for _ in range(count):
        end = at + 2 + int.from_bytes(packed[at : at + 2], "big")
        rdata = packed[at + 2 : end]
        _check(rdtype, rdata)
        rdatas.append(rdata)
        at = end
    return Change(owner, rdtype, RRset(rdtype, intern_ttl(ttl), tuple(rdatas)))


@dataclass(frozen=True, slots=True)
class StoredDifference:
    """The difference between two stored values.

    Iterating yields the changes, and may raise ValueError.

    Attributes:
        removed: RRsets that were deleted or changed.
        packed: RRsets that are new or changed.
    """

    removed: tuple[Item, ...]
    packed: tuple[bytes, ...]

    @property
    def records(self) -> int:
        """The number of records to parse, which determines the cost."""
        return sum(_HEAD.unpack_from(packed, 1 + packed[0])[2] for packed in self.packed)

    def __iter__(self) -> Iterator[Change]:
        # Apply deletions first, so that a name rewritten with different capitalization keeps no old
        # data.
        for key, rdtype in self.removed:
            yield Change(key, rdtype, rrset=None)
        yield from map(unpack, self.packed)


def difference(before: bytes, after: bytes) -> StoredDifference:
    """Return the changes between two stored values. Raises ValueError."""
    old, new = parts(before), parts(after)
    return StoredDifference(
        tuple(item for item, packed in old.items() if new.get(item) != packed),
        tuple(packed for item, packed in new.items() if old.get(item) != packed),
    )


def _pack(owner: bytes, rrset: RRset) -> bytes:
    chunks = [bytes((len(owner),)), owner, _HEAD.pack(rrset.rdtype, rrset.ttl, len(rrset.rdatas))]
    for rdata in rrset.rdatas:
        chunks += (len(rdata).to_bytes(2, "big"), rdata)
    return b"".join(chunks)


def _check_name(wire: bytes) -> None:
    at = 0
    while at < len(wire) and wire[at]:
        if wire[at] > 63:
            raise ValueError("a label of more than 63 octets")
        at += wire[at] + 1
    if at != len(wire) - 1 or len(wire) > MAX_NAME_BYTES:
        raise ValueError("malformed name")


def _check(rdtype: int, rdata: bytes) -> None:
    """Refuse rdata that would cause an error in an answer."""
    size = _SIZES.get(rdtype)
    if size is not None:
        # Fast path for the most common records, which take dnspython 20 us to validate.
        if len(rdata) != size:
            raise ValueError("invalid address length")
        return
    try:
        round_trips = rdata_of(rdtype, rdata).to_wire() == rdata
    except (dns.exception.DNSException, ValueError) as error:
        raise ValueError(f"invalid rdata of type {rdtype}") from error
    if not round_trips:
        raise ValueError(f"non-canonical rdata of type {rdtype}")
