"""Tests DNS responses: cached responses are correct for every name, and size limits hold."""

import json
from typing import Any

import dns.edns
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdatatype
import dns.rrset
import dns.tsig
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns import respond
from smartgw_dns.encoded_answer import EncodedAnswer, encode_for_name
from smartgw_dns.query import Query, parse_general, read
from smartgw_dns.respond import LATER, PAYLOAD, Responder
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.zone import Zone, name_of
from tests.support.dns.zones import LABELS, ORIGIN, wire, zones
from tests.support.dns.zones import zone as zone_of
from tests.support.paths import DATA_DIR

DATA = DATA_DIR / "dns"
PACKETS = json.loads((DATA / "packets/manifest.json").read_text())
EDGE_CASE_ZONE = master.read((DATA / "smart-app.test.zone").read_text())
CLIENT = "192.0.2.7"
NAMES = st.lists(LABELS | st.just(b"\x02xy") | st.just(b"\x01y"), max_size=4).map(
    lambda labels: b"".join(labels) + ORIGIN
)
TYPES = st.sampled_from([1, 28, 16, 5, 39, 2, 15, 43, 255])
CHILD_ZONES = st.lists(
    st.sampled_from(
        [
            master.read("@ 60 SOA ns root 1 2 3 4 5\n@ 60 NS ns\nb 60 TXT x\n* 60 MX 1 b\n", origin)
            for origin in (b"\x01a" + ORIGIN, b"\x01b\x01a" + ORIGIN, b"\x01*" + ORIGIN)
        ]
    ),
    unique_by=lambda zone: zone.origin,
)


def responder(*zones: Zone, rate: int = 0, now: float = 1e9) -> Responder:
    server = Responder(bytes(32), rate, lambda: now)
    server.catalog = ZoneCatalog.of(zones)
    return server


def make_query(name: str, rdtype: str, **options: object) -> bytes:
    flags = options.pop("flags", 0)
    return dns.message.make_query(name, rdtype, flags=flags, **options).to_wire()  # type: ignore[arg-type]


def content(wire: bytes) -> tuple[object, ...]:
    message = dns.message.from_wire(wire)
    sections = (message.answer, message.authority, message.additional)
    return (
        message.rcode(),
        message.flags,
        *(
            sorted((rrset.name.to_text(), rrset.to_text()) for rrset in section)
            for section in sections
        ),
    )


@given(zones(), CHILD_ZONES, st.lists(st.tuples(NAMES, TYPES), min_size=1, max_size=12))
def test_cached_answer_matches_a_fresh_one(
    zone: Zone, child_zones: list[Zone], questions: list[tuple[bytes, int]]
) -> None:
    """A cached response is reused only for names with the same answer."""
    cached = responder(zone, *child_zones)
    packets = [
        dns.message.make_query(
            name_of(qname), dns.rdatatype.RdataType(qtype), flags=0, payload=4096
        ).to_wire()
        for qname, qtype in questions
    ]
    first = [cached.tcp(packet, CLIENT) for packet in packets]
    for (qname, qtype), packet, got in zip(questions, packets, first, strict=True):
        assert got is not None
        assert cached.tcp(packet, CLIENT) == got
        fresh = responder(zone, *child_zones).tcp(packet, CLIENT)
        assert fresh is not None
        core = ZoneCatalog.of([zone, *child_zones]).lookup_wire(qname, qtype)
        parsed = dns.message.from_wire(got)
        assert got == fresh or content(got) == content(fresh), (name_of(qname), qtype, zone)
        assert parsed.rcode() == core.rcode
        for actual, expected in (
            (parsed.answer, core.answer),
            (parsed.authority, core.authority),
            (parsed.additional, core.additional),
        ):
            assert {(r.name, r.rdtype, frozenset(r)) for r in actual} == {
                (r.name, r.rdtype, frozenset(r)) for o in expected for r in o.to_dnspython()
            }
        # The case of the question name is preserved (0x20).
        assert parsed.question[0].name.labels == name_of(qname).labels


@given(
    zones(), CHILD_ZONES, st.lists(st.tuples(NAMES, TYPES), min_size=1, max_size=12), st.booleans()
)
def test_cached_datagram_matches_a_fresh_one(
    zone: Zone, child_zones: list[Zone], questions: list[tuple[bytes, int]], edns: bool
) -> None:
    """Repeated queries get identical answers in their own letter case."""
    cached, fresh = responder(zone, *child_zones), {}
    for qname, qtype in questions:
        for name in [qname, qname.upper()] if b"\x01A" not in qname else [qname]:
            packet = dns.message.make_query(
                name_of(name), dns.rdatatype.RdataType(qtype), flags=0, id=0, use_edns=edns
            ).to_wire()
            fresh[packet[2:]] = responder(zone, *child_zones).udp(packet, CLIENT) or b""
    for number in range(3):
        for question, answer in fresh.items():
            got = cached.udp(bytes((0, number)) + question, CLIENT)
            assert got == bytes((0, number)) + answer[2:], (question, zone)


@pytest.mark.parametrize(
    ("text", "earlier_question", "question"),
    [
        # The parent zone has a name at the child's apex, without a delegation.
        ("x.in TXT t\n", "in.z. TXT", "in.z. DS"),
        ("x.in TXT t\n", "in.z. DS", "in.z. TXT"),
        # A chain that returns to the wildcard through a name of the same length as the query.
        ("*.w CNAME b.w\n", "b.w.z. A", "c.w.z. A"),
        # A target that resembles the cache's placeholder name.
        (r"*.w MX 1 \255\255.w" + "\n", "ab.w.z. MX", "cd.w.z. MX"),
        (r"*.w MX 1 a.\255\255.w" + "\n", "ab.w.z. MX", "cd.w.z. MX"),
    ],
)
@pytest.mark.parametrize("transport", ["udp", "tcp"])
def test_earlier_queries_do_not_affect_the_answer(
    text: str, earlier_question: str, question: str, transport: str
) -> None:
    """Earlier queries do not affect the answer."""
    found = zone_of(text), zone_of("", "in.z.")
    cached, packet = responder(*found), make_query(*question.split(), use_edns=0)
    getattr(cached, transport)(make_query(*earlier_question.split(), use_edns=0), CLIENT)
    fresh = getattr(responder(*found), transport)(packet, CLIENT)
    assert content(getattr(cached, transport)(packet, CLIENT)) == content(fresh)
    name, rdtype = question.split()
    core = ZoneCatalog.of(found).lookup_wire(wire(name), dns.rdatatype.from_text(rdtype))
    shown = {(r.name, r.rdtype, frozenset(r)) for r in dns.message.from_wire(fresh).answer}
    assert shown == {
        (r.name, r.rdtype, frozenset(r)) for o in core.answer for r in o.to_dnspython()
    }


def test_a_zone_below_a_wildcard_has_its_own_answers() -> None:
    """A cached wildcard response is not reused for the apex of a child zone."""
    inner = master.read(
        "$ORIGIN in.smart-app.test.\n@ 60 SOA ns root 1 2 3 4 5\n@ 60 NS ns\n@ 60 A 192.0.2.200\n"
    )
    server = responder(EDGE_CASE_ZONE, inner)
    answers = [
        server.udp(make_query(f"{name}.smart-app.test", "A"), CLIENT) for name in ("ab", "cd", "in")
    ]
    addresses = [dns.message.from_wire(a or b"").answer[0][0].to_text() for a in answers]
    assert addresses == ["192.0.2.80", "192.0.2.80", "192.0.2.200"]


def test_a_zone_that_cannot_be_read_is_servfail() -> None:
    """SERVFAIL makes the resolver try another name server."""
    server = responder(zone_of("* A 192.0.2.1\n"), Zone.unknown(wire("u.z.")))
    for _ in range(3):
        for name, rcode in (("x.u.z", dns.rcode.SERVFAIL), ("x.z", dns.rcode.NOERROR)):
            for answer in (server.udp, server.tcp):
                got = dns.message.from_wire(
                    answer(make_query(name, "A", use_edns=0), CLIENT) or b""
                )
                assert (got.rcode(), bool(got.flags & dns.flags.AA)) == (rcode, rcode == 0)


def test_names_below_a_cut_share_a_referral_and_the_cut_does_not() -> None:
    """Names below a zone cut share a referral; the cut and its siblings do not."""
    server = responder(EDGE_CASE_ZONE)
    for name in ("sub", "abc", "a.sub", "b.sub", "ns.sub", "sub"):
        packet = make_query(f"{name}.smart-app.test", "A")
        assert server.udp(packet, CLIENT) == responder(EDGE_CASE_ZONE).udp(packet, CLIENT), name


@pytest.mark.parametrize("case", PACKETS, ids=lambda case: str(case["file"]))
def test_packets_of_all_kinds(case: dict[str, str]) -> None:
    """Malformed packets get FORMERR or no reply; unusual ones match reference servers."""
    packet, want = (DATA / "packets" / case["file"]).read_bytes(), case["want"]
    answer = responder(EDGE_CASE_ZONE).udp(packet, CLIENT)
    if want.startswith("ignored:") or want == "ignored":
        assert answer is None
        return
    assert answer is not None
    assert answer[:2] == packet[:2]
    got = dns.message.from_wire(answer)
    rcode = dns.rcode.to_text(got.rcode())
    allowed = {word for word in want.replace(",", " ").split() if word.isupper()}
    if rcode not in allowed:
        assert rcode == "NOERROR"
        assert "answered" in want or "minimal" in want or "512" in want or "ignored" in want
    assert not got.flags & dns.flags.RA
    assert len(answer) <= PAYLOAD
    if "minimal" in want:
        assert len(answer) <= len(packet)
        assert got.flags & dns.flags.TC
    if "case kept" in want:
        query = read(packet)
        assert query is not None
        assert query.qname in answer


@given(st.integers(0, 5000), st.sampled_from(["big", "dn", "missing.deep", "explicit"]))
def test_datagram_fits_the_clients_payload_size(payload: int, label: str) -> None:
    """The limit is 512 octets, or 1,232 with EDNS; TC marks truncation."""
    server = responder(EDGE_CASE_ZONE)
    packet = make_query(f"{label}.smart-app.test", "TXT", payload=payload)
    answer = server.udp(packet, CLIENT)
    assert answer is not None
    assert len(answer) <= min(max(payload, 512), PAYLOAD)
    short = dns.message.from_wire(answer)
    full_response = server.tcp(packet, CLIENT)
    assert full_response is not None
    if short.flags & dns.flags.TC:
        assert not short.answer
    else:
        assert content(answer)[2] == content(full_response)[2]


def test_any_queries_cannot_be_amplified() -> None:
    """Only a client with a valid cookie gets a large answer to ANY."""
    server = responder(EDGE_CASE_ZONE)
    packet = make_query("smart-app.test", "ANY", use_edns=0)
    answer = server.udp(packet, CLIENT)
    assert answer is not None
    assert len(answer) <= len(packet)
    assert dns.message.from_wire(answer).flags & dns.flags.TC
    cookie = dns.edns.CookieOption(b"12345678", b"")
    for name in ("smart-app.test", "missing.smart-app.test", "not-ours.example"):
        for options in ([], [cookie]):
            packet = make_query(name, "ANY", use_edns=0, options=options)
            answer = server.udp(packet, CLIENT)
            assert answer is not None
            assert len(answer) <= len(packet)
            truncated = bool(dns.message.from_wire(answer).flags & dns.flags.TC)
            assert truncated == (name != "not-ours.example")
    first = server.udp(make_query("smart-app.test", "SOA", options=[cookie]), CLIENT)
    assert first is not None
    (given_cookie,) = dns.message.from_wire(first).options
    retry = make_query("smart-app.test", "ANY", options=[given_cookie])
    answer = server.udp(retry, CLIENT)
    assert answer is not None
    assert len(dns.message.from_wire(answer).answer) == 1
    # The cookie is not valid from another address.
    elsewhere = server.udp(retry, "198.51.100.1")
    assert elsewhere is not None
    assert dns.message.from_wire(elsewhere).flags & dns.flags.TC


def test_cookie_is_valid_for_an_hour() -> None:
    """A server cookie proves an address for an hour (RFC 9018 4.3)."""
    options = [dns.edns.CookieOption(b"12345678", b"")]
    first = responder(EDGE_CASE_ZONE, now=1e9).udp(
        make_query("smart-app.test", "SOA", options=options), CLIENT
    )
    assert first is not None
    packet = make_query("smart-app.test", "ANY", options=list(dns.message.from_wire(first).options))
    truncated = []
    for age in (-400, -200, 0, 3_500, 3_700):
        answer = responder(EDGE_CASE_ZONE, now=1e9 + age).udp(packet, CLIENT)
        assert answer is not None
        truncated.append(bool(dns.message.from_wire(answer).flags & dns.flags.TC))
    assert truncated == [True, False, False, False, True]


@pytest.mark.parametrize(
    ("options", "rcode"),
    [
        (b"\0\x0a\0\x02ab", dns.rcode.FORMERR),
        (b"\0\x0a\0\x09123456789", dns.rcode.FORMERR),
        (b"\0\x08\0\x02ab", dns.rcode.FORMERR),
        (b"\xfd\xe9\0\x02ab", dns.rcode.NOERROR),
        (b"\0\x0b\0\x02\0\1\0\3\0\0", dns.rcode.NOERROR),
        (b"\xfd\xe9\0\x09ab", dns.rcode.FORMERR),
    ],
)
def test_malformed_option_error_includes_opt(options: bytes, rcode: dns.rcode.Rcode) -> None:
    """Unknown options are skipped; omitting OPT would signal no EDNS support (RFC 6891 6.1.1,
    7).
    """
    packet = make_query("mail.smart-app.test", "A", use_edns=0)
    packet = packet[:-2] + len(options).to_bytes(2, "big") + options
    for answer in (
        responder(EDGE_CASE_ZONE).udp(packet, CLIENT),
        responder(EDGE_CASE_ZONE).tcp(packet, CLIENT),
    ):
        got = dns.message.from_wire(answer or b"")
        assert (got.rcode(), got.edns) == (rcode, 0)
        assert [rrset.name.to_text() for rrset in got.question] == ["mail.smart-app.test."]


@pytest.mark.parametrize("opcode", [dns.opcode.NOTIFY, dns.opcode.STATUS, dns.opcode.Opcode(9)])
def test_other_opcodes_get_notimp(opcode: dns.opcode.Opcode) -> None:
    """The NOTIMP response echoes the question and OPT record."""
    query = dns.message.make_query("smart-app.test", "SOA", use_edns=0)
    query.set_opcode(opcode)
    got = dns.message.from_wire(responder(EDGE_CASE_ZONE).udp(query.to_wire(), CLIENT) or b"")
    assert (got.rcode(), got.opcode(), got.edns) == (dns.rcode.NOTIMP, opcode, 0)
    assert got.question == query.question


def test_out_of_zone_query_is_refused() -> None:
    """The response is REFUSED, with an extended error (RFC 8914 4.21)."""
    for name, expected_codes in (("example.org", [20]), ("smart-app.test", [])):
        for options in ([], [dns.edns.CookieOption(b"12345678", b"")]):
            packet = make_query(
                name, "A" if expected_codes else "AXFR", use_edns=0, options=options
            )
            got = dns.message.from_wire(responder(EDGE_CASE_ZONE).udp(packet, CLIENT) or b"")
            assert (got.rcode(), bool(got.flags & dns.flags.RA)) == (dns.rcode.REFUSED, False)
            codes = [o.code for o in got.options if isinstance(o, dns.edns.EDEOption)]
            assert codes == expected_codes
            assert len(got.options) == len(expected_codes) + len(options)


@pytest.mark.parametrize("rdtype", ["DNSKEY", "RRSIG", "NSEC", "NSEC3PARAM", "CDS", "DS"])
def test_dnssec_types_have_no_data(rdtype: str) -> None:
    query = dns.message.make_query("smart-app.test", rdtype, want_dnssec=True)
    got = dns.message.from_wire(responder(EDGE_CASE_ZONE).udp(query.to_wire(), CLIENT) or b"")
    assert (got.rcode(), got.answer) == (dns.rcode.NOERROR, [])
    assert got.flags & dns.flags.AA
    assert [rrset.rdtype for rrset in got.authority] == [dns.rdatatype.SOA]


@pytest.mark.parametrize("label", ["mail", "wildcard", "nx.explicit", "a.sub"])
def test_the_do_bit_is_echoed_and_changes_no_records(label: str) -> None:
    server = responder(EDGE_CASE_ZONE)

    def resolve(*, dnssec: bool) -> dns.message.Message:
        query = dns.message.make_query(
            f"{label}.smart-app.test", "A", use_edns=0, want_dnssec=dnssec
        )
        return dns.message.from_wire(server.udp(query.to_wire(), CLIENT) or b"")

    plain, with_do = resolve(dnssec=False), resolve(dnssec=True)
    assert (with_do.flags, with_do.sections) == (plain.flags, plain.sections)
    assert (plain.ednsflags, with_do.ednsflags) == (0, dns.flags.DO)


def test_transfers_are_refused() -> None:
    """AXFR and IXFR get REFUSED, and every TSIG key is unknown (RFC 8945 5.2.1)."""
    for rdtype in ("AXFR", "IXFR"):
        query = dns.message.make_query("smart-app.test", rdtype)
        if rdtype == "IXFR":
            soa = dns.rrset.from_text("smart-app.test.", 0, "IN", "SOA", "a. b. 1 2 3 4 5")
            query.authority.append(soa)
        for send in (responder(EDGE_CASE_ZONE).udp, responder(EDGE_CASE_ZONE).tcp):
            got = dns.message.from_wire(send(query.to_wire(), CLIENT) or b"")
            assert got.rcode() == dns.rcode.REFUSED
    key = dns.name.from_text("Some.Key.")
    query.use_tsig({key: b"secret"}, key)
    wire = query.to_wire()
    answer = responder(EDGE_CASE_ZONE).tcp(wire, CLIENT) or b""
    assert len(answer) <= len(wire)
    with pytest.raises(dns.tsig.PeerBadKey):
        dns.message.from_wire(answer, keyring=query.keyring, request_mac=query.mac)
    *_, record = answer.partition(b"\x04Some\x03Key\0\0\xfa\0\xff\0\0\0\0")
    assert int.from_bytes(record[:2], "big") == len(record) - 2
    assert record.endswith(wire[:2] + b"\0\x11\0\0")


@pytest.mark.extended
def test_response_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unique queries are answered without increasing memory use."""
    monkeypatch.setattr(respond, "MAX_CACHE_BYTES", 4_000)
    server = responder(EDGE_CASE_ZONE)
    for number in range(200):
        for name in (f"n{number}", f"{'x.' * (number % 50)}y", "mail", f"n{number}.sub"):
            packet = make_query(f"{name}.smart-app.test", "A", payload=512 + number)
            for _ in range(2):
                assert server.udp(packet, CLIENT) is not None
        for cached in (server._packets, server._families, server._encoded, server._seen):
            assert len(cached) <= 40
        assert sum(len(key) + len(body) for key, (body, _) in server._packets.items()) <= 4_000


def test_cookie_only_query_is_answered() -> None:
    """A query without a question but with a cookie gets one (RFC 7873 5.4)."""
    query = dns.message.QueryMessage()
    query.use_edns(0, options=[dns.edns.CookieOption(b"12345678", b"")])
    answer = responder(EDGE_CASE_ZONE).udp(query.to_wire(), CLIENT)
    assert answer is not None
    got = dns.message.from_wire(answer)
    assert (got.rcode(), len(got.options)) == (dns.rcode.NOERROR, 1)


def test_excess_responses_are_truncated_or_dropped() -> None:
    """Rate limiting still lets real clients retry over TCP."""
    server = responder(EDGE_CASE_ZONE, rate=5)
    results = []
    for number in range(20):
        packet = make_query(f"x{number}.smart-app.test", "A")
        answer = server.udp(packet, f"192.0.2.{number}")
        results.append(
            "none"
            if answer is None
            else "cut"
            if dns.message.from_wire(answer).flags & dns.flags.TC
            else "whole"
        )
    assert results[:5] == ["whole"] * 5
    assert {"none", "cut"} == set(results[5:])
    # Other networks, other answers and TCP clients are still served.
    assert server.udp(make_query("y.smart-app.test", "A"), "198.51.100.1") is not None
    other = server.udp(make_query("mail.smart-app.test", "A"), CLIENT)
    assert other is not None
    assert dns.message.from_wire(other).answer
    assert server.tcp(make_query("z.smart-app.test", "A"), CLIENT) is not None


@pytest.mark.parametrize("name", ["alias.z", "x.w.z", "out.z", "lost.z", "cut.z", "round.z"])
def test_alias_nodata_response_is_encoded_once(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Querying an alias for many types does not invoke dnspython again."""
    written: list[int] = []

    def recording_write(*args: Any) -> tuple[EncodedAnswer, bool]:
        written.append(args[4])
        return encode_for_name(*args)

    monkeypatch.setattr(respond, "encode_for_name", recording_write)
    text = (
        "alias CNAME a\na A 192.0.2.1\n*.w CNAME a\nout CNAME x.elsewhere.\nlost CNAME no\n"
        "cut CNAME x.c\nc NS n.c\nn.c A 192.0.2.2\nround CNAME round2\nround2 CNAME round\n"
    )
    server = responder(zone_of(text))
    for rdtype in ("TXT", "MX", "TYPE65280", "A", "TYPE65281", "A", "CNAME", "TYPE65282"):
        packet = make_query(name, rdtype)
        fresh = responder(zone_of(text)).tcp(packet, CLIENT)
        assert server.tcp(packet, CLIENT) == fresh
    cached = [rdtype for rdtype in written if rdtype > 65_279]
    assert len(cached) == 3  # one for each fresh responder


def test_rate_limited_responses_are_not_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood of unique queries costs little more than a repeated one."""
    written: list[bytes] = []

    def recording_write(*args: Any) -> tuple[EncodedAnswer, bool]:
        written.append(args[3])
        return encode_for_name(*args)

    monkeypatch.setattr(respond, "encode_for_name", recording_write)
    server = responder(zone_of("alias CNAME a\na A 192.0.2.1\nd DNAME z.\n"), rate=2)
    for number in range(1_000, 1_008):
        answer = server.udp(make_query("alias.z", f"TYPE{number}"), CLIENT)
        truncated = answer is not None and bool(dns.message.from_wire(answer).flags & dns.flags.TC)
        assert truncated == (number > 1_001 and answer is not None)
        server.udp(make_query(f"n{number}.d.z", "A"), CLIENT)
    # The alias is encoded once, and names below the DNAME up to the rate limit.
    assert len(written) == 3


def test_a_repeated_packet_is_limited_like_any_other() -> None:
    """Cached responses also count toward the rate limit."""
    server = responder(EDGE_CASE_ZONE, rate=3)
    answers = [server.udp(make_query("mail.smart-app.test", "A", id=7), CLIENT) for _ in range(8)]
    full_response = [a for a in answers if a is not None and dns.message.from_wire(a).answer]
    assert len(full_response) == 3


def test_slow_packets_get_at_most_half_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood of slow-path packets does not starve other clients."""
    clock = [1e9]
    server = Responder(bytes(32), 0, lambda: clock[0])
    server.catalog = ZoneCatalog.of([EDGE_CASE_ZONE])

    def slow_read(packet: bytes) -> Query | None:
        clock[0] += 0.03
        return parse_general(packet)

    monkeypatch.setattr(respond, "parse_general", slow_read)
    unusual_query = make_query(
        "smart-app.test", "SOA", options=[dns.edns.GenericOption(dns.edns.NSID, b"")]
    )
    for _ in range(2):
        answers = [transport(unusual_query, CLIENT) for transport in (server.udp, server.tcp) * 4]
        assert all(answers[:4])
        assert answers[4:] == [None, LATER] * 2
        assert server.udp(make_query("smart-app.test", "SOA"), CLIENT) is not None
        clock[0] += 0.1
    assert (server.slow_packets, server.unread) == (8, 4)


def test_a_change_of_zones_is_seen_at_once() -> None:
    """Cached responses are invalidated when the zones change."""
    server = responder(EDGE_CASE_ZONE)
    packet = make_query("mail.smart-app.test", "A")
    before = server.udp(packet, CLIENT)
    server.catalog = ZoneCatalog()
    after = server.udp(packet, CLIENT)
    assert before is not None
    assert after is not None
    assert dns.message.from_wire(before).rcode() == dns.rcode.NOERROR
    assert dns.message.from_wire(after).rcode() == dns.rcode.REFUSED


@given(st.binary(max_size=60), st.sampled_from([CLIENT, "2001:db8::1"]))
def test_any_input_gets_a_valid_bounded_response(packet: bytes, client: str) -> None:
    """Any input gets a valid bounded response."""
    query = make_query("Mail.smart-app.test", "A", use_edns=0)
    for sent in (packet, query[: len(packet)] + packet, packet[:12] + query[12:]):
        answer = responder(EDGE_CASE_ZONE).udp(sent, client)
        if answer is None:
            continue
        assert answer[:2] == sent[:2]
        # UPDATE messages use different rules for the question section.
        plain = answer[:2] + bytes((answer[2] & 0x87,)) + answer[3:]
        try:
            dns.message.from_wire(plain)
        except dns.exception.DNSException as error:
            raise AssertionError(answer) from error
        assert len(answer) <= PAYLOAD
