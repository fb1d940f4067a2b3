"""Tests encoding answers: standard wire format and message size limits."""

import dns.message
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import pytest

from smartgw_dns.encoded_answer import encode_for_name, write
from smartgw_dns.respond import Responder
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import Answer, ZoneCatalog
from tests.support.dns.zones import NS, SOA, wire
from tests.support.dns.zones import zone as zone_of


def test_all_record_types_are_encoded_portably() -> None:
    """Only RFC 1035 types use name compression in rdata (RFC 3597 4)."""
    zone = master.read(
        f"$ORIGIN z.\n$TTL 300\n{SOA}{NS}"
        "a MX 10 mail.a\n@ MX 20 mail.a\na PTR x.a\na SRV 1 2 3 mail.a\na NAPTR 1 2 u s . mail.a\n"
        "a SVCB 1 mail.a\na AFSDB 1 mail.a\na RP mail.a x.a\nd DNAME mail.a\na KX 1 mail.a\n"
        "mail.a A 192.0.2.1\n",
        b"\x01z\0",
    )
    for rdtype in ("MX", "PTR", "SRV", "NAPTR", "SVCB", "AFSDB", "RP", "KX"):
        qname = b"\x01a\x01z\0"
        answer = ZoneCatalog.of([zone]).lookup_wire(qname, dns.rdatatype.from_text(rdtype))
        body = write(answer, qname, "account").body
        assert (b"\x04mail\x01a\x01z\0" in body) == (rdtype not in ("MX", "PTR")), rdtype


@pytest.mark.parametrize(("kind", "rdata"), [("A", "192.0.2.{}"), ("MX", "{} mail.many.z.")])
def test_long_answers_are_complete(kind: str, rdata: str) -> None:
    """Large RRsets and long names, which dnspython encodes slowly, are encoded correctly."""
    expected = {rdata.format(number) for number in range(200)}
    many = "".join(f"many {kind} {value}\n" for value in expected)
    text = f"$ORIGIN z.\n$TTL 300\n{SOA}{NS}{many}alias CNAME many\nd DNAME few\nx.few TXT x\n"
    responder = Responder(bytes(32), 0, lambda: 0.0)
    responder.catalog = ZoneCatalog.of([master.read(text, b"\x01z\0")])

    def ask(name: str) -> list[dns.rrset.RRset]:
        found = responder.tcp(dns.message.make_query(name, kind).to_wire(), "192.0.2.1")
        assert found is not None
        return dns.message.from_wire(found).answer

    for name in ("many.z.", "alias.z."):
        *_, last = ask(name)
        assert last.name.to_text() == "many.z."
        assert {value.to_text() for value in last} == expected
    long = "a." * 100
    assert [rrset.to_text() for rrset in ask(f"{long}d.z.")] == [
        "d.z. 300 IN DNAME few.z.",
        f"{long}d.z. 300 IN CNAME {long}few.z.",
    ]


def test_signatures_of_several_types_share_an_answer() -> None:
    """dnspython keeps SIG records for different types in separate RRsets."""
    signed = "8 2 300 20300101000000 20200101000000 1 z. AAAA"
    text = "".join(f"a SIG {kind} {signed}\n" for kind in ("A", "MX", "TXT"))
    zone = master.read(f"$ORIGIN z.\n$TTL 300\n{SOA}{NS}a A 192.0.2.1\n{text}", b"\x01z\0")
    qname = b"\x01a\x01z\0"
    answer = ZoneCatalog.of([zone]).lookup_wire(qname, int(dns.rdatatype.SIG))
    found = write(answer, qname, "account")
    assert found.counts == (3, 1, 0)
    question = dns.message.make_query("a.z.", "SIG").to_wire()
    header = question[:2] + b"\x80\0\0\1" + b"".join(n.to_bytes(2, "big") for n in found.counts)
    parsed = dns.message.from_wire(header + question[12:] + found.body)
    covered = {rdata.covers() for rrset in parsed.answer for rdata in rrset}
    assert covered == {dns.rdatatype.A, dns.rdatatype.MX, dns.rdatatype.TXT}


@pytest.mark.parametrize(
    ("name", "rdtypes", "accounts"),
    [
        ("a.z.", ("A", "MX", "ANY", "TXT", "TYPE65280"), 4),
        ("alias.z.", ("A", "TXT", "TYPE65280"), 1),
        ("x.w.z.", ("A", "TXT", "TYPE65280"), 1),
        ("x.d.z.", ("A", "TXT", "CNAME"), 1),
        ("x.c.z.", ("A", "DS", "TYPE65280"), 1),
        ("x.missing.z.", ("A", "DS", "TYPE65280"), 1),
    ],
)
def test_rate_limit_groups_answers_by_source(
    name: str, rdtypes: tuple[str, ...], accounts: int
) -> None:
    """All query types for one alias share a rate limit."""
    zone = zone_of("a A 192.0.2.1\na MX 1 a\nalias CNAME a\n*.w CNAME a\nd DNAME a\nc NS n.\n")
    catalog, key = ZoneCatalog.of([zone]), wire(name)
    found = {
        encode_for_name(catalog, zone, zone.match(key), key, dns.rdatatype.from_text(rdtype))[
            0
        ].account
        for rdtype in rdtypes
    }
    assert len(found) == accounts


def test_oversized_answer_is_truncated() -> None:
    """Additional records are dropped first without TC, then all with TC."""
    answer, qname = mx_answer(2_400, "host{number} A 192.0.2.1\n")
    found = write(answer, qname, "account")
    assert (found.flags & 0x0200, found.counts) == (0, (2_400, 1, 0))
    assert len(found.body) <= 65_535 - 12 - len(qname) - 4
    assert found.body == found.short_body
    twice = answer._replace(answer=answer.answer * 2)
    found = write(twice, qname, "account")
    assert (found.flags & 0x0200, found.counts, found.body) == (0x0200, (0, 0, 0), b"")


def mx_answer(count: int, more: str) -> tuple[Answer, bytes]:
    """Return an answer with `count` MX records, and the query name."""
    lines = (
        f"m MX {number} host{number}\n" + more.format(number=number) for number in range(count)
    )
    zone = master.read(f"$ORIGIN z.\n$TTL 300\n{SOA}{NS}{''.join(lines)}", b"\x01z\0")
    qname = b"\x01m\x01z\0"
    return ZoneCatalog.of([zone]).lookup_wire(qname, int(dns.rdatatype.MX)), qname
