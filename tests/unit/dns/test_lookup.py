"""Tests zone lookups against real bug reports and edge cases that the RFCs do not illustrate."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones.catalog import AAAA, MAX_ALIAS_STEPS, A, ZoneCatalog
from smartgw_dns.zones.edits import Change, edit
from smartgw_dns.zones.zone import (
    ASTERISK,
    CNAME,
    DNAME,
    GATEWAYS,
    NS,
    MatchKind,
    RRset,
    Zone,
    label_offsets,
    parent,
)
from tests.support.dns.reported_cases import REPORTS, SOA
from tests.support.dns.zones import NAMES, TYPES, lookup_answer, lookup_text, wire, zone, zones

# Zone, question, answer; the names of the first group are those of the reports in replay.md.
CASES = [
    pytest.param(text, question, answer, id=f"{name}: {question}")
    for name, (text, questions) in REPORTS.items()
    for question, answer in questions.items()
]


@pytest.mark.parametrize(("text", "question", "answer"), CASES)
def test_answers_match_reference_servers(text: str, question: str, answer: str) -> None:
    """Answers match those of established authoritative servers."""
    assert lookup_text(question, zone(text)) == answer


def test_chain_crosses_hosted_zones() -> None:
    """CNAME and DNAME chains cross hosted zones; the last name sets the rcode (RFC 6604)."""
    z = zone("a CNAME a.y.\nn CNAME n.y.\nc CNAME x.s.y.\nd DNAME y.\n")
    y = zone("a A 192.0.2.1\ns NS ns.s\nns.s A 192.0.2.2\n", "y.")
    assert lookup_text("a.z. A", z, y) == "NOERROR | AA | a.z. CNAME a.y. | a.y. A 192.0.2.1"
    assert lookup_text("n.z. A", z, y) == "NXDOMAIN | AA | n.z. CNAME n.y. | ^y. SOA 60"
    assert lookup_text("c.z. A", z, y) == (
        "NOERROR | AA | c.z. CNAME x.s.y. | ^s.y. NS ns.s.y. | +ns.s.y. A 192.0.2.2"
    )
    assert lookup_text("a.d.z. A", z, y) == (
        "NOERROR | AA | d.z. DNAME y. | a.d.z. CNAME a.y. | a.y. A 192.0.2.1"
    )
    assert lookup_text("a.z. A", z) == "NOERROR | AA | a.z. CNAME a.y."


def test_parent_and_child_zones_are_both_hosted() -> None:
    """The child answers, except for DS queries at its apex."""
    parent_, child = zone("c NS ns.elsewhere.\nc A 192.0.2.9\n"), zone("@ A 192.0.2.1\n", "c.z.")
    assert lookup_text("c.z. A", parent_, child) == "NOERROR | AA | c.z. A 192.0.2.1"
    assert lookup_text("c.z. DS", parent_, child) == f"NOERROR | AA | {SOA}"
    assert lookup_text("c.z. DS", child) == "NOERROR | AA | ^c.z. SOA 60"
    assert lookup_text("x.c.z. DS", parent_, child) == "NXDOMAIN | AA | ^c.z. SOA 60"


def test_unreadable_zone_gives_no_answer() -> None:
    """An unreadable zone never produces NXDOMAIN or another zone's data."""
    found = zone("* A 192.0.2.1\na CNAME x.u\n"), Zone.unknown(wire("u.z."))
    for question in ("u.z. SOA", "x.u.z. A", "u.z. ANY"):
        assert lookup_text(question, *found) == "SERVFAIL"
    # The parent zone is readable and answers this query.
    assert lookup_text("u.z. DS", *found).startswith("NOERROR | AA")
    # The resolver follows the alias and gets the error on its next query.
    assert lookup_text("a.z. A", *found) == "NOERROR | AA | a.z. CNAME x.u.z."


def test_chain_length_is_bounded() -> None:
    """A resolver continues from the end of a truncated chain."""
    long = zone("".join(f"c{n} CNAME c{n + 1}\n" for n in range(99)))
    answer = lookup_answer("c0.z. A", long)
    assert (answer.rcode, len(answer.answer), answer.authority) == (0, MAX_ALIAS_STEPS + 1, ())


def test_a_name_that_grows_too_long() -> None:
    """A DNAME that makes a name longer than 255 octets: YXDOMAIN (RFC 6672 2.2)."""
    label = "a" * 60
    text = f"d DNAME {label}.{label}.{label}.z.\n"
    short, long = f"{'b' * 60}.d.z. A", f"{'b' * 63}.{'b' * 10}.d.z. A"
    assert lookup_text(short, zone(text)).startswith("NXDOMAIN | AA | d.z. DNAME")
    assert lookup_text(long, zone(text)) == f"YXDOMAIN | AA | d.z. DNAME {label}.{label}.{label}.z."


def test_the_ttl_of_a_negative_answer() -> None:
    """The TTL is the lower of the SOA's TTL and its MINIMUM (RFC 2308)."""
    assert lookup_text("x.z. A", zone("")) == "NXDOMAIN | AA | ^z. SOA 60"
    low = zone("").apex.get(6)
    assert low is not None
    assert lookup_text("z. SOA", zone("")) == "NOERROR | AA | z. SOA 600"
    assert lookup_answer("x.z. A", zone("")).authority[0].rrset.rdatas == low.rdatas


def test_in_domain_glue_comes_first() -> None:
    """In-domain glue must fit in a referral, or TC must be set."""
    text = "s NS t.z.\ns NS a.s\nt A 192.0.2.1\na.s A 192.0.2.2\na.s AAAA 2001:db8::2\n"
    answer = lookup_answer("x.s.z. A", zone(text))
    assert answer.glue == 2
    assert [owned.owner for owned in answer.additional] == [*[wire("a.s.z.")] * 2, wire("t.z.")]


def test_answer_records_its_lookup_steps() -> None:
    """Lookup, signing and caching are separable: each step names the zone and the entry."""
    found = zone("* CNAME a\na A 192.0.2.1\n")
    steps = lookup_answer("X.z. A", found).steps
    assert [(s.name, s.place.fit, s.place.key) for s in steps] == [
        (wire("X.z."), MatchKind.WILDCARD, wire("*.z.")),
        (wire("a.z."), MatchKind.EXACT, wire("a.z.")),
    ]
    assert all(step.zone is found for step in steps)


def test_positive_answer_includes_name_servers() -> None:
    """Answers include the apex NS records, like all four reference servers."""
    answer = lookup_answer("a.z. A", zone("a A 192.0.2.1\n@ NS a\n"))
    assert [owned.owner for owned in answer.authority] == [wire("z.")]
    assert answer.additional == ()  # its address is the answer
    assert lookup_answer("z. NS", zone("")).authority == ()


def reference_match(zone: Zone, key: bytes) -> tuple[MatchKind, bytes]:
    """Match a name by linear search, following RFC 4592 and RFC 1034 literally."""
    owners = {owner: entry for owner, entry in zone.entries.items() if entry.rrsets}
    ancestors = [key[at:] for at in label_offsets(key)[::-1]]

    def exists(name: bytes) -> bool:
        return any(owner == name or owner.endswith(name) for owner in owners)

    for name in ancestors:
        entry = owners.get(name)
        if entry and name != zone.origin and entry.get(NS):
            return MatchKind.CUT, name
        if entry and name != key and entry.get(DNAME):
            return MatchKind.DNAME, name
    if exists(key):
        return MatchKind.EXACT, key
    encloser = parent(key)
    while not exists(encloser):
        encloser = parent(encloser)
    if exists(ASTERISK + encloser):
        return MatchKind.WILDCARD, ASTERISK + encloser
    return MatchKind.MISSING, encloser


@given(zones(), NAMES)
def test_matching_agrees_with_the_rfc_definitions(zone: Zone, name: bytes) -> None:
    """Wildcards and empty non-terminals (RFC 4592), and never the occluded data."""
    match = zone.match(name.lower())
    assert (match.fit, match.key) == reference_match(zone, name.lower())
    assert zone.entries.get(match.key) is match.entry


@given(zones(), NAMES, TYPES | st.just(255))
def test_answer_is_complete_and_bounded(zone: Zone, name: bytes, rdtype: int) -> None:
    """Lookups terminate, repeat no RRset and add an SOA if negative."""
    answer = ZoneCatalog.of([zone]).lookup_wire(name, rdtype)
    assert len(answer.steps) <= MAX_ALIAS_STEPS + 1
    kinds = {owned.rrset.rdtype for owned in answer.authority}
    last = answer.steps[-1].place
    if answer.rcode == 3 or (not answer.answer and answer.authoritative):
        assert kinds == {6}
    if not answer.authoritative:
        assert (last.fit, kinds, answer.answer) == (MatchKind.CUT, {2}, ())
    everything = [*answer.answer, *answer.authority, *answer.additional]
    shown = [(owned.owner.lower(), owned.rrset.rdtype) for owned in everything]
    assert len(set(shown)) == len(shown)
    for owned in answer.answer[:-1]:
        assert owned.rrset.rdtype in (CNAME, DNAME)


def test_every_target_gets_its_addresses_once() -> None:
    z = zone("m MX 1 a\nm MX 2 a\nm MX 3 b\na A 192.0.2.1\nb A 192.0.2.2\n")
    answer = lookup_answer("m.z. MX", z)
    assert [owned.owner for owned in answer.additional] == [wire("a.z."), wire("b.z.")]
    assert answer.glue == 0
    assert [len(rrset) for rrset in answer.answer[0].to_dnspython()] == [3]


@pytest.mark.parametrize(
    ("name", "targets", "records", "additional"),
    [("m.z.", 17, 17, 1), ("m.d.z.", 14, 16, 1), ("m.d.z.", 15, 2, 0)],
)
def test_only_an_answer_after_a_dname_is_limited_to_16_records(
    name: str, targets: int, records: int, additional: int
) -> None:
    """The limit includes the zone's name server and the address, but not the two aliases."""
    exchangers = "".join(f"m MX {number} a\n" for number in range(targets))
    answer = lookup_answer(f"{name} MX", zone(f"d DNAME z.\na A 192.0.2.1\n{exchangers}"))
    assert sum(len(owned.rrset.rdatas) for owned in answer.answer) == records
    assert len(answer.additional) == additional
    assert answer.steps


@pytest.mark.parametrize(("size", "rcode"), [(59, "NXDOMAIN"), (60, "YXDOMAIN")])
def test_a_dname_may_produce_a_name_of_255_bytes(size: int, rcode: str) -> None:
    z = zone(f"d DNAME {'.'.join(['t' * 63] * 3)}\n")
    assert lookup_text(f"{'x' * size}.d.z. A", z).startswith(rcode)


def test_an_alias_asks_the_parent_zone_for_a_ds_record() -> None:
    z = zone("a CNAME sub\nsub NS ns.elsewhere.\n")
    assert lookup_text("a.z. DS", z, zone("", "sub.z.")).endswith("^z. SOA 60")


@pytest.mark.parametrize(
    ("known", "question", "rcode"),
    [
        (None, "A", "SERVFAIL"),
        (None, "TXT", "NOERROR"),
        (A, "AAAA", "NOERROR"),
        (AAAA, "A", "NOERROR"),
    ],
)
def test_a_name_without_any_known_gateway_is_an_error(
    known: int | None, question: str, rcode: str
) -> None:
    """A resolver would cache an empty answer, but asks another server after an error."""
    rrsets = [RRset(GATEWAYS, 60, (b"",))]
    if known is not None:
        rrsets.append(RRset(known, 60, (bytes(4 if known == A else 16),)))
    changes = [Change(wire("gw.z."), rrset.rdtype, rrset) for rrset in rrsets]
    assert lookup_text(f"gw.z. {question}", edit(zone(""), changes)).startswith(rcode)
