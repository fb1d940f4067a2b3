"""Tests how zones are stored as records."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.dns.records import ZoneHead, ZonePart, changed_zones, head_key, origin_of_key
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import MAX_BYTES, UnreadableRecord, decode, encode, key_of
from smartgw.state.parts import MAX_PART_BYTES, part_name
from smartgw_dns.zones.zone_storage import MAX_SHARDS
from tests.support.dns.zones import wire

ORIGIN = wire("shop.example.")
NAMES = st.binary(min_size=10, max_size=10).map(part_name)
LABELS = st.binary(min_size=1, max_size=20).map(lambda label: bytes((len(label),)) + label.lower())
ORIGINS = st.lists(LABELS, max_size=6).map(lambda labels: b"".join(labels) + b"\0")
CHUNK_LISTS = st.integers(0, 3).flatmap(
    lambda power: st.lists(NAMES, max_size=20, unique=True).map(
        lambda names: tuple(tuple(names[at :: 1 << power]) for at in range(1 << power))
    )
)
COUNTS = st.integers(0, (1 << 32) - 1)
HEADS = st.builds(
    ZoneHead,
    ORIGINS,
    COUNTS,
    COUNTS,
    COUNTS,
    st.binary(max_size=200),
    st.just(()) | CHUNK_LISTS,
)
PARTS = st.builds(ZonePart, ORIGINS, NAMES, st.binary(max_size=200))


@given(HEADS | PARTS)
def test_zone_records_round_trip(record: ZoneHead | ZonePart) -> None:
    """Every gateway decodes a record the same way."""
    assert decode(key_of(record), encode(record)) == record


def test_largest_records_fit_in_a_nats_value() -> None:
    """Largest records fit in a NATS value."""
    longest = longest_name()
    names = [part_name(number.to_bytes(10, "big")) for number in range(MAX_SHARDS)]
    head = ZoneHead(longest, 1, 1, 1, bytes(600), tuple((name,) for name in names))
    part = ZonePart(longest, names[0], bytes(MAX_PART_BYTES))
    for record in (head, part):
        assert len(encode(record)) <= MAX_BYTES
        assert decode(key_of(record), encode(record)) == record


def longest_name() -> bytes:
    """Return a 255-octet name in which every octet needs escaping."""
    labels = [bytes([63]) + b"\x01" * 63] * 3 + [bytes([61]) + b"\x02" * 61]
    return b"".join(labels) + b"\0"


def test_zones_are_listed_by_name() -> None:
    """Keys sort in the same order as names."""
    names = ["a.example.", "a-b.example.", "b.example.", "example.", "."]
    keys = [head_key(wire(name)) for name in names]
    assert [name for _, name in sorted(zip(keys, names, strict=True))] == sorted(names)


@pytest.mark.parametrize(
    "change",
    [
        {"v": 2},
        {"origin": "Shop.example."},
        {"origin": "shop.example"},
        {"origin": "other.example."},
        {"origin": "\\115hop.example."},
        {"serial": -1},
        {"serial": True},
        {"records": 1 << 32},
        {"content": "!"},
        {"content": 1},
        {"content": "A" * 60_000},
        {"shards": "x"},
        {"shards": [["0123456789abcdef"]] * 3},
        {"shards": [["0123456789abcdeX"]]},
        {"shards": [["0123456789abcdef"] * 2]},
        {"shards": [["0123456789abcdef"]] * 2},
        {"more": 1},
    ],
    ids=str,
)
def test_unknown_record_format_is_unreadable(change: dict[str, Any]) -> None:
    """A record from another version is never partially served."""
    head = ZoneHead(ORIGIN, 1, 2, 3, b"abc")
    value = {**json.loads(encode(head)), **change}
    with pytest.raises(UnreadableRecord) as raised:
        decode(head_key(ORIGIN), json.dumps(value).encode())
    assert raised.value.newer == (change in ({"v": 2}, {"more": 1}))


def test_zone_write_is_reported_as_a_zone_change() -> None:
    """Heads and parts notify only the DNS server."""
    part = ZonePart(ORIGIN, part_name(bytes(10)), b"abc")
    head = ZoneHead(ORIGIN, 1, 2, 3, b"abc", ((part.name,),))
    draft = Draft(ConfigState())
    draft.apply_entry(KeyValueEntry(key_of(part), encode(part), 1, 1.0))
    state, difference = draft.build(1, "b")
    assert difference.changed.keys() == {"zoneparts", "origins"}
    assert changed_zones(difference) == {ORIGIN}
    draft = Draft(state)
    draft.apply_entry(KeyValueEntry(key_of(head), encode(head), 2, 1.0))
    state, difference = draft.build(2, "b")
    assert bool(difference)
    assert list(state.all_of(ZoneHead)) == [head]
    assert changed_zones(state.full_diff()) == {ORIGIN}


@pytest.mark.parametrize("origin", [ORIGIN, b"\x00", wire("a\\.b.example."), wire("EXAMPLE.")])
def test_unreadable_zone_is_reported_by_key(origin: bytes) -> None:
    """The DNS server is notified when a record is corrupt or deleted."""
    origin = origin.lower()
    draft = Draft(ConfigState())
    draft.apply_entry(KeyValueEntry(head_key(origin), b"{}", 1, 1.0))
    state, difference = draft.build(1, "b")
    assert changed_zones(difference) == changed_zones(state.full_diff()) == {origin}
    draft = Draft(state)
    draft.apply_entry(KeyValueEntry(head_key(origin), None, 2, 1.0))
    assert changed_zones(draft.build(2, "b")[1]) == {origin}


@pytest.mark.parametrize(
    "key", ["zones.x", "zones.!", "zones.", "zones", "apps.00", "zones.é", "a"]
)
def test_invalid_keys_match_no_zone(key: str) -> None:
    """Invalid keys match no zone."""
    assert origin_of_key(key) is None
