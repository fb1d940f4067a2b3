"""Tests which DNS answers a write changes, including those of other names."""

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from smartgw_dns.zones.catalog import MAX_ALIAS_STEPS, ZoneCatalog
from smartgw_dns.zones.changes import MAX_LISTED_DIFFERENCES, compare
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import ASTERISK, Zone, label_offsets, text_of, type_text
from tests.support.dns.zones import CNAME, A, changes, try_change, wire, zone, zones


def effects(before: Zone, *written: Change) -> list[str]:
    """Return the side effects of a write as `name type effect [by]`."""
    found = compare(before, edit(before, written), written)
    assert found.complete
    return [
        f"{text_of(d.name)} {type_text(d.rdtype)} {d.effect and d.effect.value} {text_of(d.by)}"
        for d in found.others
    ]


def set_record(name: str, rdtype: str, rdata: str) -> Change:
    """Build a change that sets one record."""
    return read_rrset(name, rdtype, 300, [rdata])


def test_child_name_shadows_the_wildcard_for_its_parent() -> None:
    """Names that a new child name hides from a wildcard are reported (D04)."""
    before = zone("* A 192.0.2.1\n")
    tlsa = set_record("_443._tcp.www.z.", "TLSA", "3 1 1 " + "ab" * 32)
    assert effects(before, tlsa) == [
        f"{name}.z. A wildcard_shadowed *.z."
        for name in (
            *("www", "*.www", "_tcp.www", "*._tcp.www", "_443._tcp.www"),
            "*._443._tcp.www",
        )
    ]
    found = compare(before, edit(before, [tlsa]), [tlsa])
    assert [str(d) for d in found.own] == ["_443._tcp.www.z. TLSA is set by this change"]
    assert str(found.others[0]) == "www.z. A is no longer answered by *.z."
    assert (len(found.others[0].before.answer), len(found.others[0].after.answer)) == (1, 0)


@pytest.mark.parametrize(
    ("text", "written", "expected"),
    [
        ("", set_record("a.b.z.", "A", "192.0.2.1"), ["b.z. A empty_non_terminal b.z."]),
        ("a.b A 192.0.2.1\n", Change(wire("a.b.z."), 1, None), ["b.z. A name_gone b.z."]),
        (
            "* TXT x\na.b A 192.0.2.1\n",
            Change(wire("a.b.z."), 1, None),
            [f"{name}.z. TXT wildcard_answers *.z." for name in ("b", "*.b", "a.b", "*.a.b")],
        ),
        (
            "x.s A 192.0.2.1\ns TXT x\n",
            set_record("s.z.", "NS", "ns.y."),
            [
                "s.z. TXT occluded s.z.",
                "*.s.z. NS occluded s.z.",
                "x.s.z. A occluded s.z.",
                "x.s.z. NS occluded s.z.",
            ],
        ),
        (
            "x.s A 192.0.2.1\ns NS ns.y.\n",
            Change(wire("s.z."), 2, None),
            ["*.s.z. NS uncovered s.z.", "x.s.z. A uncovered s.z.", "x.s.z. NS uncovered s.z."],
        ),
        (
            "x.d A 192.0.2.1\n",
            set_record("d.z.", "DNAME", "y."),
            ["*.d.z. A occluded d.z.", "x.d.z. A occluded d.z."],
        ),
        (
            "c CNAME a\nd CNAME c\n*.w CNAME d\n",
            set_record("a.z.", "A", "192.0.2.1"),
            [f"{name}.z. A follows {name}.z." for name in ("c", "d", "*.w")],
        ),
        (
            "d DNAME t\nt TXT x\n",
            set_record("a.t.z.", "A", "192.0.2.1"),
            ["a.d.z. A follows a.d.z."],
        ),
        (
            "s NS ns.s\nns.s A 192.0.2.1\n",
            set_record("ns.s.z.", "A", "192.0.2.2"),
            ["s.z. NS follows s.z.", "ns.s.z. NS follows ns.s.z."],
        ),
        ("* A 192.0.2.1\n", set_record("*.z.", "A", "192.0.2.2"), []),
        ("", set_record("*.e.z.", "A", "192.0.2.2"), ["e.z. A empty_non_terminal e.z."]),
        (
            "",
            set_record("f.*.e.z.", "A", "192.0.2.2"),
            ["e.z. A empty_non_terminal e.z.", "*.e.z. A empty_non_terminal *.e.z."],
        ),
        ("a A 192.0.2.1\n", set_record("a.z.", "A", "192.0.2.2"), []),
    ],
)
def test_write_reports_the_other_names_it_affects(
    text: str, written: Change, expected: list[str]
) -> None:
    """Write reports the other names it affects."""
    assert effects(zone(text), written) == expected


def test_names_in_a_nested_zone_are_unaffected() -> None:
    """Records occluded by a nested zone change nothing; aliases resolve there."""
    before, inner = zone(""), zone("a A 192.0.2.9\n", "in.z.")
    written = [
        set_record("a.in.z.", "A", "192.0.2.1"),
        set_record("in.z.", "TXT", "x"),
        set_record("out.z.", "CNAME", "a.in.z."),
    ]
    found = compare(before, edit(before, written), written, ZoneCatalog.of([before, inner]))
    assert [(d.name, d.rdtype) for d in found.own] == [(wire("out.z."), CNAME)]
    (redirected,) = (d for d in found.others if d.rdtype == A)
    assert [(owned.owner, owned.rrset.rdtype) for owned in redirected.after.answer] == [
        (wire("out.z."), CNAME),
        (wire("a.in.z."), A),
    ]


def test_large_write_report_is_truncated() -> None:
    """The list of changes is bounded and flagged as incomplete."""
    before = zone("")
    written = [
        set_record(f"a{n}.b{n}.z.", "A", "192.0.2.1") for n in range(MAX_LISTED_DIFFERENCES + 1)
    ]
    found = compare(before, edit(before, written), written)
    assert (len(found.own), len(found.others), found.complete) == (
        MAX_LISTED_DIFFERENCES,
        MAX_LISTED_DIFFERENCES,
        False,
    )


def test_alias_chains_are_reported_up_to_the_lookup_limit() -> None:
    """Alias chains are reported up to the lookup limit."""
    text = "".join(f"d{n} DNAME d{n + 1}\nc{n} CNAME c{n + 1}\n" for n in range(500))
    before = zone(text + "d500 A 192.0.2.1\n")
    for name in ("a.d", "c"):
        written = set_record(f"{name}500.z.", "A", "192.0.2.1")
        expected = [
            f"{name}{n}.z. A follows {name}{n}.z." for n in range(500 - MAX_ALIAS_STEPS, 500)
        ]
        assert effects(before, written) == expected


def visible_answer(zone: Zone, name: bytes, rdtype: int) -> tuple[object, ...]:
    """Return the client-visible parts of an answer, excluding the apex NS and SOA."""
    answer = ZoneCatalog.of([zone]).lookup_wire(name, rdtype)
    authority_records = [owned for owned in answer.authority if owned.owner.lower() != zone.origin]
    return answer.rcode, answer.answer, authority_records


@given(zones(), changes())
def test_every_changed_answer_is_reported(before: Zone, written: Change) -> None:
    """Each changed name is reported directly or through a covering name."""
    after = try_change(before, written)
    found = compare(before, after, [written] if after is not before else [])
    entries = [*before.entries.items(), *after.entries.items()]
    # Delegated wildcards are undefined (RFC 4592 4.2).
    assume(not any(key.startswith(ASTERISK) and entry.get(2) for key, entry in entries))
    reported = {d.name.lower() for d in (*found.own, *found.others)}
    existing = {key for key, _ in entries}
    for key in existing | {b"\x03new" + key for key in existing}:
        for rdtype in (1, 2, 5, 15, 16, 28, 39):
            if visible_answer(before, key, rdtype) != visible_answer(after, key, rdtype):
                assert not found.complete or reported & {
                    key,
                    *(ASTERISK + key[at:] for at in label_offsets(key)[1:]),
                }


@given(zones(), st.lists(changes(), min_size=1, max_size=5))
def test_only_real_changes_are_reported(before: Zone, written: list[Change]) -> None:
    """Direct changes are listed separately from side effects."""
    after, applied = before, []
    for change in written:
        if try_change(after, change) is not after:
            after = try_change(after, change)
            applied.append(change)
    found = compare(before, after, applied)
    keys = {(change.owner.lower(), change.rdtype) for change in applied}
    for d in (*found.own, *found.others):
        assert (d.effect is None) == ((d.name.lower(), d.rdtype) in keys)
        assert d.before != d.after
