"""The data model of a zone: wire-format names, RRsets and name lookup.

A `wire` is an uncompressed name in its original case (RFC 1035 3.1). A `key` is the same name in
lowercase, for comparison (RFC 4343). Lowercasing never changes the length bytes, because they are
at most 63, which is below "A".

`BytesMap` is sharded into many small dictionaries, and an update copies only the affected shards.
Updating a map with 100,000 entries therefore takes microseconds.

`Zone.match` implements RFC 1034 4.3.2 step 3, with delegations, DNAME, wildcards (RFC 4592) and
empty non-terminals.
"""

import heapq
import string
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from itertools import compress
from operator import is_not
from typing import NamedTuple

import dns.name
import dns.rdata
import dns.rdataclass
import dns.rdatatype

ROOT = b"\0"
ASTERISK = b"\x01*"
MAX_NAME_BYTES = 255  # octets of a name, RFC 1035 2.3.4
_PLAIN_BYTES = f"{string.ascii_letters}{string.digits}-_*".encode()


def wire_of(name: dns.name.Name) -> bytes:
    """Convert an absolute name to wire format, preserving its case.

    Raises ValueError for a relative name.
    """
    if not name.is_absolute():
        raise ValueError(f"the name {name} is not absolute")
    return b"".join(bytes((len(label),)) + label for label in name.labels)


def name_of(wire: bytes) -> dns.name.Name:
    """Convert a wire-format name to a dnspython name."""
    return dns.name.from_wire(wire, 0)[0]


def text_of(wire: bytes) -> str:
    """Return the absolute name in presentation format, escaped as in RFC 1035 5.1."""
    labels, at = [], 0
    while length := wire[at]:
        labels.append(wire[at + 1 : at + 1 + length])
        at += length + 1
    if b"".join(labels).translate(None, _PLAIN_BYTES):
        return name_of(wire).to_text()  # ten times slower, and needed only for escapes
    return b".".join(labels).decode() + "."


def parent(wire: bytes) -> bytes:
    """Return the name without its first label. The root has no parent."""
    return wire[wire[0] + 1 :]


def label_offsets(wire: bytes) -> list[int]:
    """Return the offset of each label, without the root."""
    found, at = [], 0
    while length := wire[at]:
        found.append(at)
        at += length + 1
    return found


def within(key: bytes, top: bytes) -> bool:
    """Return whether a name is `top` or below it."""
    at = len(key) - len(top)
    return at >= 0 and key.endswith(top) and (at == 0 or at in label_offsets(key) or top == ROOT)


def order(key: bytes) -> tuple[bytes, ...]:
    """Return the sort key for the canonical order (RFC 4034 6.1)."""
    return tuple(key[at + 1 : at + 1 + key[at]] for at in reversed(label_offsets(key)))


# When the average shard exceeds this many entries, the number of shards is quadrupled.
_MAX_SHARD_ENTRIES = 64
_GROWTH = 4
# Dicts index by the low bits of the hash, so shards are selected by the high bits.
_SHARD_SHIFT = 32


@dataclass(frozen=True, slots=True, eq=False)
class BytesMap[V]:
    """An immutable map from bytes to non-None values. Maps are compared by identity.

    Attributes:
        size: the number of entries.
    """

    _parts: tuple[dict[bytes, V], ...] = ({},)
    size: int = 0

    def get(self, key: bytes) -> V | None:
        """Return the value of a key, or None."""
        parts = self._parts
        return parts[(hash(key) >> _SHARD_SHIFT) & (len(parts) - 1)].get(key)

    def items(self) -> Iterator[tuple[bytes, V]]:
        """Yield all entries in arbitrary order."""
        for part in self._parts:
            yield from part.items()

    def differing(self, other: BytesMap[V]) -> Iterator[bytes]:
        """Yield the keys whose values are not identical in both maps, skipping shared shards."""
        own_parts, other_parts = self._parts, other._parts
        if len(own_parts) == len(other_parts):
            unshared = [
                *compress(range(len(own_parts)), map(is_not, own_parts, other_parts, strict=True))
            ]
            own_parts, other_parts = (
                tuple(parts[at] for at in unshared) for parts in (own_parts, other_parts)
            )
        for part in own_parts:
            yield from (key for key, value in part.items() if other.get(key) is not value)
        for part in other_parts:
            yield from (key for key in part if self.get(key) is None)

    def changed(self, changes: Mapping[bytes, V | None]) -> BytesMap[V]:
        """Return a copy with these changes applied. A value of None removes its key."""
        needed = self.size + len(changes)
        if needed > _MAX_SHARD_ENTRIES * len(self._parts):
            count = len(self._parts)
            while needed > _MAX_SHARD_ENTRIES * count:
                count *= _GROWTH
            # The shards can start as one dictionary, because each is copied before it is written.
            empty: BytesMap[V] = BytesMap(({},) * count)
            return empty.changed(dict(self.items())).changed(changes)
        parts = list(self._parts)
        fresh: set[int] = set()
        size, mask = self.size, len(parts) - 1
        for key, value in changes.items():
            at = (hash(key) >> _SHARD_SHIFT) & mask
            if at not in fresh:
                parts[at] = parts[at].copy()
                fresh.add(at)
            size -= key in parts[at]
            if value is None:
                parts[at].pop(key, None)
            else:
                parts[at][key] = value
                size += 1
        return BytesMap(tuple(parts), size)


_RUN_LENGTH = 4_096
# As plain integers, which compare faster than the members of an IntEnum.
NS, SOA = int(dns.rdatatype.NS), int(dns.rdatatype.SOA)
CNAME, DNAME = int(dns.rdatatype.CNAME), int(dns.rdatatype.DNAME)
LEADING = frozenset({CNAME, DNAME, NS})
"""The record types that redirect a lookup to another name."""
GATEWAYS = 65_367
"""The private-use type (RFC 6895 3.1) that stands for the gateways. See `declarations.py`."""
RECORD_HEAD = struct.Struct("!HHIH")
"""Type, class, TTL and length of the rdata, which follow the owner of a record (RFC 1035 4.1.3)."""
_IN = int(dns.rdataclass.IN)


@dataclass(frozen=True, slots=True)
class RRset:
    """The records of one type at a name, of class IN.

    Attributes:
        rdtype: type code.
        ttl: seconds.
        rdatas: rdata of each record in wire format, uncompressed, with the case of names.
    """

    rdtype: int
    ttl: int
    rdatas: tuple[bytes, ...]

    def records(self, owner: bytes) -> list[bytes]:
        """Return each record in wire format. `owner` is a name in wire format, or a pointer."""
        rdtype, ttl = self.rdtype, self.ttl
        return [
            owner + RECORD_HEAD.pack(rdtype, _IN, ttl, len(rdata)) + rdata for rdata in self.rdatas
        ]


def rdata_of(rdtype: int, wire: bytes) -> dns.rdata.Rdata:
    """Convert wire-format rdata to a dnspython object."""
    code = dns.rdatatype.RdataType.make(rdtype)
    return dns.rdata.from_wire(dns.rdataclass.IN, code, wire, 0, len(wire))


@lru_cache(1_000)
def intern_ttl(ttl: int) -> int:
    """Return the same object for equal TTLs, to save memory."""
    return ttl


@dataclass(frozen=True, slots=True)
class Entry:
    """The records at one name. Without rrsets it is an empty non-terminal (RFC 4592 2.2.2).

    Attributes:
        owner: the name in wire format with its case.
        rrsets: sorted by type.
        children: number of entries one label below.
    """

    owner: bytes
    rrsets: tuple[RRset, ...]
    children: int

    def get(self, rdtype: int) -> RRset | None:
        """Return the rrset of a type, or None."""
        for rrset in self.rrsets:
            if rrset.rdtype == rdtype:
                return rrset
        return None


class MatchKind(Enum):
    """How a name matches a zone."""

    EXACT = "exact"  # the entry is at the name
    WILDCARD = "wildcard"  # the entry is a wildcard's, below the closest encloser
    MISSING = "missing"  # no such name; the entry is the closest encloser's
    CUT = "cut"  # delegated: the entry is at the cut
    DNAME = "dname"  # redirected: the entry owns the DNAME


class Match(NamedTuple):
    """The zone entry that determines the answer for a name.

    Except for EXACT, all names with the same match get the same answer apart from the owner name,
    so answers are cached by match (see docs/internals/dns-server.md).

    Attributes:
        fit: how the name matches.
        entry: the matched entry.
        key: the key of that entry.
    """

    fit: MatchKind
    entry: Entry
    key: bytes


@dataclass(frozen=True, slots=True, eq=False)
class Zone:
    """An immutable zone version, compared by identity. Create it with `edits.py` or `Zone.of`.

    Attributes:
        origin: the lowercase name of the apex.
        entries: all names, including empty non-terminals.
        apex: the entry at the origin.
        negative: the SOA for negative answers, with its TTL capped at MINIMUM (RFC 2308 3).
        serial: the SOA serial.
        records: the number of records.
        leading: the entries that have a type in `LEADING`, so that a write need not search for
            them.
        declared: the keys of the names that have a GATEWAYS record.
    """

    origin: bytes
    entries: BytesMap[Entry]
    apex: Entry
    negative: RRset
    serial: int
    records: int
    leading: BytesMap[Entry]
    declared: frozenset[bytes] = field(default=frozenset(), kw_only=True)

    @classmethod
    def of(
        cls,
        origin: bytes,
        entries: BytesMap[Entry],
        records: int,
        leading: BytesMap[Entry],
        declared: frozenset[bytes],
    ) -> Zone:
        """Return the zone with these entries.

        Raises ValueError unless there is exactly one SOA at the origin.
        """
        apex = entries.get(origin)
        soa = apex.get(SOA) if apex else None
        if apex is None or soa is None or len(soa.rdatas) != 1:
            raise ValueError("a zone has exactly one SOA record at its origin")
        rdata = soa.rdatas[0]
        ttl = min(soa.ttl, int.from_bytes(rdata[-4:], "big"))
        serial = int.from_bytes(rdata[-20:-16], "big")
        negative = RRset(SOA, ttl, soa.rdatas)
        return cls(origin, entries, apex, negative, serial, records, leading, declared=declared)

    @classmethod
    def unknown(cls, origin: bytes) -> Zone:
        """Return a zone with unknown content. All its answers are SERVFAIL."""
        return cls(origin, BytesMap(), Entry(origin, (), 0), RRset(SOA, 0, ()), 0, 0, BytesMap())

    @property
    def known(self) -> bool:
        """Whether the content is known."""
        return bool(self.apex.rrsets)

    @property
    def soa(self) -> RRset:
        """The SOA of a known zone."""
        soa = self.apex.get(SOA)
        assert soa is not None, "a zone has an SOA"
        return soa

    def match(self, key: bytes) -> Match:
        """Return the entry that matches a name's key. The name must be inside the zone."""
        starts, at, end = [], 0, len(key) - len(self.origin)
        while at < end:
            starts.append(at)
            at += key[at] + 1
        get = self.entries.get
        entry, encloser = self.apex, self.origin
        for start in reversed(starts):
            if entry.get(DNAME):
                return Match(MatchKind.DNAME, entry, encloser)
            below = key[start:]
            found = get(below)
            if found is None:
                wildcard = get(ASTERISK + encloser)
                if wildcard is None:
                    return Match(MatchKind.MISSING, entry, encloser)
                return Match(MatchKind.WILDCARD, wildcard, ASTERISK + encloser)
            if found.get(NS):
                return Match(MatchKind.CUT, found, below)
            entry, encloser = found, below
        return Match(MatchKind.EXACT, entry, key)

    def sorted(self) -> Iterator[tuple[bytes, Entry]]:
        """Yield all entries in canonical order of names (RFC 4034 6.1)."""
        items = [(order(key), key, entry) for key, entry in self.entries.items()]
        # Sort in chunks, because sorting 100,000 names at once blocks other threads for 100 ms.
        runs = (sorted(items[at : at + _RUN_LENGTH]) for at in range(0, len(items), _RUN_LENGTH))
        return ((key, entry) for _, key, entry in heapq.merge(*runs))


@lru_cache(128)
def type_text(rdtype: int) -> str:
    """Return the mnemonic of a type, or a form such as `TYPE65280`."""
    if rdtype == GATEWAYS:
        return "GATEWAYS"
    return dns.rdatatype.to_text(dns.rdatatype.RdataType.make(rdtype))
