"""Tests zone edits: record conflicts, structural sharing and serial numbers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones import edits
from smartgw_dns.zones.edits import (
    Change,
    EditRefused,
    ZoneRule,
    build,
    difference,
    edit,
    edit_serial,
    is_higher,
    next_serial,
)
from smartgw_dns.zones.zone import RRset, Zone, parent
from tests.support.dns.zones import (
    CNAME,
    NAMES,
    ORIGIN,
    TXT,
    A,
    changes,
    try_change,
    wire,
    zone,
    zones,
)

ADDRESS = RRset(A, 300, (b"\xc0\x00\x02\x01",))
ALIAS = RRset(CNAME, 300, (wire("y."),))
SERVER = RRset(2, 300, (wire("y."),))
DNAME = RRset(39, 300, (wire("y."),))


def test_a_change_makes_a_new_version() -> None:
    """Zones are immutable, and a new version shares unchanged data."""
    before = zone("a A 192.0.2.1\nb.c A 192.0.2.2\n")
    after = edit(before, [Change(wire("new.z."), A, ADDRESS)])
    assert before.entries.get(wire("new.z.")) is None
    assert after.entries.get(wire("a.z.")) is before.entries.get(wire("a.z."))
    assert (before.records, after.records, before.serial, after.serial) == (4, 5, 1, 2)


@pytest.mark.parametrize(
    ("name", "rrset", "reason"),
    [
        ("a.z.", ALIAS, ZoneRule.CNAME_AND_OTHER_DATA),
        ("c.z.", ADDRESS, ZoneRule.CNAME_AND_OTHER_DATA),
        ("z.", ALIAS, ZoneRule.CNAME_AND_OTHER_DATA),
        ("c.z.", RRset(CNAME, 300, (wire("x."), wire("y."))), ZoneRule.SEVERAL),
        ("d.z.", RRset(39, 300, (wire("x."), wire("y."))), ZoneRule.SEVERAL),
        ("d.z.", SERVER, ZoneRule.DNAME_AND_NS),
        ("s.z.", DNAME, ZoneRule.DNAME_AND_NS),
        ("a.z.", RRset(6, 300, (b"\0\0" + bytes(20),)), ZoneRule.SOA_ELSEWHERE),
        ("z.", RRset(6, 300, (b"\0\0" + bytes(20), b"\0\0" + bytes(19) + b"\1")), ZoneRule.SEVERAL),
        ("other.", ADDRESS, ZoneRule.OUT_OF_ZONE),
        ("az.", ADDRESS, ZoneRule.OUT_OF_ZONE),
        ("a.z.", RRset(TXT, 300, (b"\xff" * 256,) * 240), ZoneRule.TOO_LARGE),
    ],
)
def test_a_change_that_breaks_a_rule_is_refused(name: str, rrset: RRset, reason: ZoneRule) -> None:
    """CNAME conflicts, out-of-zone names and oversized record sets are rejected."""
    before = zone("a A 192.0.2.1\nc CNAME y.\nd DNAME y.\ns NS y.\n")
    with pytest.raises(EditRefused) as refused:
        edit(before, [Change(wire(name), rrset.rdtype, rrset)])
    assert (refused.value.rule, refused.value.owner) == (reason, wire(name))
    assert str(refused.value).startswith(name)


@pytest.mark.parametrize(
    ("rdtype", "reason"), [(6, ZoneRule.SOA_MISSING), (2, ZoneRule.NS_MISSING)]
)
def test_apex_keeps_its_soa_and_ns_records(rdtype: int, reason: ZoneRule) -> None:
    """Apex keeps its SOA and NS records."""
    with pytest.raises(EditRefused) as refused:
        edit(zone(""), [Change(wire("z."), rdtype, None)])
    assert refused.value.rule is reason


def test_the_names_of_a_zone_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Empty non-terminals count toward the limit because they also use memory."""
    monkeypatch.setattr(edits, "MAX_ZONE_NAMES", 20)
    before = zone("a.b.c.d.e.f.g.h A 192.0.2.1\n")
    assert before.entries.size == 9
    deep = Change(wire("a.b.c.d.e.f.g.h.i.z."), A, ADDRESS)
    after = edit(before, [deep])
    deeper = Change(wire("a.b.c.d.e.f.g.h.j.z."), A, ADDRESS)
    for batch in ([deeper], [deeper, *(Change(wire(f"n{n}.z."), A, ADDRESS) for n in range(20))]):
        with pytest.raises(EditRefused) as refused:
            edit(after, batch)
        assert refused.value.rule is ZoneRule.ZONE_TOO_LARGE


def test_changes_are_validated_together() -> None:
    """A single write can replace an address with a CNAME."""
    before = zone("a A 192.0.2.1\n")
    after = edit(before, [Change(wire("a.z."), CNAME, ALIAS), Change(wire("a.z."), A, None)])
    assert after.serial == 2
    assert [c.rdtype for c in difference(before, after)] == [6, A, CNAME]


def test_no_op_edit_keeps_the_version() -> None:
    """The serial increases only when something changes."""
    before = zone("a A 192.0.2.1\n")
    assert edit(before, [Change(wire("a.z."), A, ADDRESS)]) is before
    assert edit(before, [Change(wire("b.z."), A, None)]) is before
    assert edit(before, []) is before


@pytest.mark.parametrize(
    ("given_serial", "serial"),
    [(1, 2), (5, 5), (2**31, 2**31), (2**31 + 1, 2), (0, 2)],
)
def test_supplied_serial_is_used_if_higher(given_serial: int, serial: int) -> None:
    """The serial increases (RFC 1982) even when the write includes an SOA."""
    before = zone("")
    soa = edit_serial(before, given_serial).apex.get(6)
    address = Change(wire("a.z."), A, ADDRESS)
    assert edit(before, [address, Change(wire("z."), 6, soa)]).serial == serial


def test_a_serial_wraps() -> None:
    """Serial arithmetic (RFC 1982)."""
    last = edit_serial(zone(""), 2**32 - 1)
    assert edit(last, [Change(wire("a.z."), A, ADDRESS)]).serial == 1
    assert is_higher(1, 2**32 - 1)
    assert not is_higher(2**32 - 1, 1)
    assert not is_higher(0, 2**31)


@given(st.integers(0, 2**32 - 1), st.integers(0, 2**31 - 1))
def test_serials_are_ordered_as_rfc_1982_says(serial: int, added: int) -> None:
    """Serial arithmetic (RFC 1982): higher after any addition of less than half the space."""
    assert is_higher(next_serial(serial), serial)
    assert is_higher((serial + added) % 2**32, serial) == (added > 0)


def test_name_keeps_its_original_case() -> None:
    """Name keeps its original case."""
    before = zone("MiXed A 192.0.2.1\n")
    after = edit(before, [Change(wire("mixed.z."), TXT, RRset(TXT, 1, (b"\x01a",)))])
    entry = after.entries.get(wire("mixed.z."))
    assert entry is not None
    assert entry.owner == wire("MiXed.z.")


@given(zones(), st.lists(changes(), max_size=8))
def test_incremental_edits_match_a_full_build(before: Zone, edits: list[Change]) -> None:
    """Incremental edits match a full build."""
    after = before
    for change in edits:
        after = try_change(after, change)
    rebuilt = build(
        ORIGIN,
        [
            Change(entry.owner, rrset.rdtype, rrset)
            for _, entry in after.entries.items()
            for rrset in entry.rrsets
        ],
    )
    shape = {key: (e.rrsets, e.children) for key, e in after.entries.items()}
    assert {key: (e.rrsets, e.children) for key, e in rebuilt.entries.items()} == shape
    assert rebuilt.records == after.records
    for key, entry in after.entries.items():
        below = sum(parent(other) == key for other, _ in after.entries.items() if other != ORIGIN)
        assert entry.children == below
        assert entry.rrsets or entry.children


@given(zones(), zones())
def test_diff_transforms_one_zone_into_another(old: Zone, new: Zone) -> None:
    """A full zone import applies only the differences."""
    edited = edit(old, difference(old, new))
    assert [c for c in difference(edited, new) if c.rdtype != 6] == []


@given(zones(), NAMES)
def test_delete_undoes_a_write(before: Zone, name: bytes) -> None:
    """Deleting a record also removes the names that it created."""
    entry = before.entries.get(name.lower())
    if entry and (entry.get(A) or entry.get(CNAME)):
        return
    after = edit(edit(before, [Change(name, A, ADDRESS)]), [Change(name, A, None)])
    assert {k: e.rrsets for k, e in after.entries.items() if k != ORIGIN} == {
        k: e.rrsets for k, e in before.entries.items() if k != ORIGIN
    }
    assert after.serial == before.serial + 2
