"""Tests packing a zone into chunks and updating the
chunks (dns/smartgw_dns/zones/zone_storage.py).
"""

from collections.abc import Callable, Sequence
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones import zone_storage
from smartgw_dns.zones.edits import Change, EditRefused, apply, build, edit
from smartgw_dns.zones.zone import RRset, Zone
from smartgw_dns.zones.zone_storage import Packed, difference, pack, parts, repack
from tests.support.dns.zones import changes, wire, zone

ORIGIN = wire("z.")


def unpack(packed: Packed) -> Zone:
    """Rebuild a zone from all of its chunks."""
    contents = (packed.lead, *packed.shards.values())
    return build(ORIGIN, [change for chunk in contents for change in difference(b"", chunk)])


def content(source: Zone) -> list[tuple[bytes, object]]:
    """Return all records of a zone in order, preserving the case of owner names."""
    return [(entry.owner, entry.rrsets) for _, entry in source.sorted() if entry.rrsets]


ADDRESS = RRset(1, 300, (b"\xc0\0\2\1",))


@cache
def large_zone(names: int) -> Zone:
    """Build a zone with the given number of names."""
    changes = [Change(wire(f"h{n}.z."), 1, ADDRESS) for n in range(names)]
    return apply(zone(""), changes)


def chunk_reader(packed: Packed) -> Callable[[int], bytes]:
    """Return a function that reads a chunk by number."""
    return lambda number: packed.shards[number]


def merged(packed: Packed, changed: Packed) -> Packed:
    """Return the stored chunks after a change."""
    if changed.count != packed.count:
        return changed
    places = {**packed.shards, **changed.shards}
    return Packed(changed.lead, places, changed.count, changed.size)


@given(st.lists(changes(), max_size=12))
def test_pack_round_trip(writes: Sequence[Change]) -> None:
    """A stored zone gives the same answers and preserves case."""
    original = zone("")
    for write in writes:
        try:
            original = edit(original, [write])
        except EditRefused:
            continue
    unpacked = unpack(pack(original))
    assert content(unpacked) == content(original)
    assert (unpacked.serial, unpacked.records) == (original.serial, original.records)


@given(st.lists(changes(), min_size=1, max_size=6), st.integers(0, 1))
def test_changed_chunks_reproduce_the_new_zone(writes: Sequence[Change], spread: int) -> None:
    """Another gateway rebuilds the same zone from the changed chunks."""
    before = large_zone(2_500 if spread else 3)
    packed = pack(before)
    assert bool(packed.count) == bool(spread)
    try:
        after = edit(before, writes)
    except EditRefused:
        return
    touched = {write.owner.lower() for write in writes} | {ORIGIN}
    changed = repack(packed, chunk_reader(packed), after, touched)
    current = merged(packed, changed)
    assert (
        current.size
        == pack(after).size
        == len(current.lead) + sum(map(len, current.shards.values()))
    )
    assert content(unpack(current)) == content(after)
    assert len(changed.shards) <= len(touched)
    changes = [*difference(packed.lead, changed.lead)]
    for number, chunk in changed.shards.items():
        changes += difference(packed.shards[number], chunk)
    replica = apply(before, changes)
    assert content(replica) == content(after)
    assert (replica.serial, replica.records) == (after.serial, after.records)


@pytest.mark.extended
def test_large_zone_is_split_into_small_chunks() -> None:
    """Adding a record rewrites one chunk and the SOA."""
    before = large_zone(20_000)
    packed = pack(before)
    assert packed.count == 32
    assert max(map(len, packed.shards.values())) < 42_000
    after = edit(before, [Change(wire("new.z."), 1, ADDRESS)])
    changed = repack(packed, chunk_reader(packed), after, [wire("new.z."), ORIGIN])
    assert len(changed.shards) <= 2
    assert changed.lead != packed.lead


def test_zone_is_rechunked_when_its_size_changes() -> None:
    """Chunks stay small enough to write quickly."""
    small = large_zone(1_200)
    packed = pack(small)
    assert packed.count == 0
    grown = large_zone(2_500)
    packed = repack(packed, chunk_reader(packed), grown, [])
    assert packed.count == 4
    shrunk = repack(packed, chunk_reader(packed), small, [wire(f"h{n}.z.") for n in range(2_500)])
    assert (shrunk.count, shrunk.size) == (4, pack(small).size)
    tiny = large_zone(3)
    collapsed = repack(packed, chunk_reader(packed), tiny, [wire(f"h{n}.z.") for n in range(2_500)])
    assert (collapsed.count, collapsed.shards) == (0, {})


def test_largest_rrset_can_be_stored() -> None:
    """Any RRset that fits in a response can be stored."""
    text = " ".join('"' + "x" * 250 + '"' for _ in range(250))
    made = zone(f"big TXT {text}\n")
    packed = pack(made)
    assert packed.count == 4
    assert content(unpack(packed)) == content(made)


@pytest.mark.parametrize(
    "content",
    [
        b"\x05\x01a\x01z",
        b"\x05\x01a\x01z\0\0\x01\0\0\1\x2c\0\x01\0\x05abc",
        b"\x05\x01a\x01z\0\0\x01\0\0\1\x2c\0\x01\0\x03abc",
        b"\x05\x01a\x01z\0\0\x0f\0\0\1\x2c\0\x01\0\x03\0\x01\xff",
        b"\x05\x01a\x01z\0\0\x0f\0\0\1\x2c\0\x01\0\x04\0\x01\xc0\x00",
        b"\x05\x01a\x01z\x05\0\x01\0\0\1\x2c\0\x01\0\x04abcd",
        b"\x05\xc0a\x01z\0\0\x01\0\0\1\x2c\0\x01\0\x04abcd",
        b"\x05\x01a\x01z\0\0\x01\xff\xff\xff\xff\0\x01\0\x04abcd",
        b"\x05\x01a\x01z\0\0\x01\0\0\1\x2c\0\0",
        b"\x05\x01a\x01z\0\0\x01\0\0\1\x2c\0\x01\0\x04abcd" * 2,
    ],
    ids=[
        *("cut name", "cut record", "short address", "cut name in rdata", "pointer in rdata"),
        *("no root", "long label", "ttl", "no record", "twice"),
    ],
)
def test_invalid_packed_data_is_rejected(content: bytes) -> None:
    """Invalid packed data is rejected."""
    with pytest.raises(ValueError, match=r"\w"):
        list(difference(b"", content))


@given(st.binary(max_size=60))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    """Arbitrary bytes never cause an unexpected exception."""
    try:
        changes = [zone_storage.unpack(chunk) for chunk in parts(data).values()]
    except ValueError:
        return
    assert all(change.rrset for change in changes)
