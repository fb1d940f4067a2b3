"""Tests zone file import, export and error reporting."""

import contextlib

import dns.rdata
import dns.rdataclass
import dns.rdatatype
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones import master
from smartgw_dns.zones.edits import (
    MAX_TYPES_PER_NAME,
    Change,
    EditRefused,
    ZoneRule,
    build,
    difference,
)
from smartgw_dns.zones.master import MAX_GENERATED_RECORDS, MasterRefused, rdata_text
from smartgw_dns.zones.records import DNSSEC_TYPES
from smartgw_dns.zones.zone import RRset, Zone
from tests.support.dns.zones import ORIGIN, apex, wire, zones

LONG = f'"{"x" * 250}" ' * 63
HEAD = "@ 60 SOA ns root 1 2 3 4 5\n@ 60 NS ns\n"


def read(text: str) -> Zone:
    """Read a zone `z.`."""
    return master.read(text, ORIGIN)


def exported_lines(text: str) -> list[str]:
    """Return the exported lines of a zone, without the header."""
    return "".join(master.write(read(HEAD + text))).splitlines()[3:]


def test_omitted_fields_are_inherited() -> None:
    """Owners, origins and TTLs carry over between lines (RFC 1035)."""
    assert exported_lines(
        "$TTL 1h\n"
        "a A 192.0.2.1\n"
        "  300 IN A 192.0.2.2\n"
        "\tIN 1d2h AAAA 2001:db8::1 ; a comment\n"
        "\n"
        "   ; nothing\n"
        "$ORIGIN b.z.\n"
        "@ TXT ( one ; first\n"
        '  "two ; 2" )\n'
        "c.z. MX 10 mail\n"
    ) == [
        "a 300 IN A 192.0.2.1",
        "a 300 IN A 192.0.2.2",
        "a 93600 IN AAAA 2001:db8::1",
        'b 3600 IN TXT "one" "two ; 2"',
        "c 3600 IN MX 10 mail.b.z.",
    ]


def test_ttl_defaults_to_the_previous_record() -> None:
    """A missing TTL comes from $TTL (RFC 2308 4) or the previous record (RFC 1035 5.1)."""
    text = "@ SOA ns root 1 2 3 4 5\n@ NS ns\na 7 A 192.0.2.1\nb A 192.0.2.2\n"
    assert [line.split()[1] for line in master.write(read(text))][1:] == ["5", "5", "7", "7"]


def test_origin_defaults_to_the_soa_owner() -> None:
    """An import into an existing zone is checked against its origin."""
    assert master.read("$ORIGIN y.\n" + HEAD).origin == wire("y.")
    with pytest.raises(MasterRefused, match=r"line 1: the first record is not the SOA"):
        master.read("a.y. 1 A 192.0.2.1\n")
    with pytest.raises(MasterRefused, match=r"line 1: @ is a relative name"):
        master.read(HEAD)


def test_dig_axfr_output_can_be_imported() -> None:
    """The repeated SOA at the end of a transfer is not a duplicate."""
    text = "z. 60 IN SOA ns.z. root.z. 1 2 3 4 5\nz. 60 IN NS ns.z.\n"
    assert master.read(text + text.splitlines()[0] + "\n").records == 2


@pytest.mark.parametrize(
    ("text", "line", "pattern"),
    [
        (
            "a CNAME b\na A 192.0.2.1\n",
            4,
            "a.z. has a CNAME, which cannot coexist with other records",
        ),
        ("a A 192.0.2.1\n\n\na CNAME b\n", 6, "a.z. has a CNAME"),
        ("a CNAME b\na CNAME c\n", 4, "a.z. has a second CNAME record"),
        ("d DNAME a\nd NS b\n", 4, "d.z. has both NS and DNAME"),
        ("a A 192.0.2.1\nb.y. A 192.0.2.1\n", 4, "b.y. is not in the zone z."),
        ("a SOA ns root 1 2 3 4 5\n", 3, "a.z. is not the zone apex"),
        ("@ SOA ns root 2 2 3 4 5\n", 3, "z. has a second SOA record"),
        ("$INCLUDE /etc/passwd\n", 3, r"\$INCLUDE is refused"),
        ("$include x\n", 3, r"\$INCLUDE is refused"),
        ("$UNKNOWN x\n", 3, r"there is no directive \$UNKNOWN"),
        ("$TTL 1\n$TTL\n", 4, "expecting an identifier"),
        ("$TTL 3000000000\n", 3, "longer than 2147483647 s"),
        ("a 2147483648 A 192.0.2.1\n", 3, "longer than 2147483647 s"),
        ("a 1x A 192.0.2.1\n", 3, "unit"),
        ("$GENERATE 1-6000 a TXT $\n", 3, "a.z. has an RRset that exceeds the response limit"),
        (
            "".join(f"a TXT {n:05}\n" for n in range(4_000)),
            3558,
            "a.z. has an RRset that exceeds the response limit",
        ),
        (
            "".join(f"a TXT {LONG}{n}\n" for n in range(6)),
            7,
            "a.z. has an RRset that exceeds the response limit",
        ),
        (
            f"a TXT {LONG * 4}{LONG[: 253 * 4]}\n",
            3,
            "a.z. has an RRset that exceeds the response limit",
        ),
        ("a A 300.1.1.1\n", 3, "invalid A rdata"),
        ("a A 192.0.2.1 192.0.2.2\n", 3, "invalid A rdata"),
        ("a MX (\n10\n)\n\nb A 192.0.2.1\n", 3, "invalid MX rdata"),
        ("a CH A 192.0.2.1\n", 3, "the class is CH"),
        ("a 5 IN IN A 192.0.2.1\n", 3, "no record type 'IN'"),
        ("a OPT x\n", 3, "OPT is a query or meta type"),
        ("a TYPE0 \\# 0\n", 3, "TYPE0 is a query or meta type"),
        ("a NONSENSE x\n", 3, "there is no record type 'NONSENSE'"),
        ("a\n", 3, "the line has no record type"),
        ("a 300\n", 3, "the line has no record type"),
        ('a TXT "open\n', 3, "newline in quoted string"),
        ("a TXT ( open\n", 3, "unbalanced parentheses"),
        ("a..b A 192.0.2.1\n", 3, "empty"),
        (f"{'a' * 64} A 192.0.2.1\n", 3, "> 63|long"),
        ("m\u00fcnchen A 192.0.2.1\n", 3, "is not ASCII; write its A-label"),
        ("a CNAME m\u00fcnchen\n", 3, "is not ASCII; write its A-label"),
        ("$GENERATE 0-65536 a$ A 192.0.2.1\n", 3, f"more than {MAX_GENERATED_RECORDS} records"),
        (f"$GENERATE 1-2 a TXT {'a' * 300_001}\n", 3, "more than 300000 characters"),
        (f"a A 192.0.2.1\nb TXT {'x ' * 70_001}\n", 4, "more than 70000 words"),
        ("$GENERATE 1-2/0 a$ A 192.0.2.1\n", 3, "no range"),
        ("$GENERATE 2-1 a$ A 192.0.2.1\n", 3, "no range"),
        ("$GENERATE -1-1 a$ A 192.0.2.1\n", 3, "no range"),
        ("$GENERATE 1-1 a${0,128} A 192.0.2.1\n", 3, "wider than 127"),
        ("$GENERATE 1-10 h${0,900000000,d} A 192.0.2.1\n", 3, "invalid modifier"),
        ("$GENERATE 1-10 h${0,2,q} A 192.0.2.1\n", 3, "invalid modifier"),
        ("$GENERATE 1-10 h$ TXT ${0\n", 3, "invalid modifier"),
        ("$GENERATE 0-300 a$ A 192.0.2.$\n", 3, "invalid A rdata"),
        ("$GENERATE 1-2 a TXT x\n$GENERATE 1-2 $.y. A 192.0.2.1\n", 4, "1.y. is not in"),
    ],
)
def test_errors_report_the_line_number(text: str, line: int, pattern: str) -> None:
    """Errors report the line number."""
    with pytest.raises(MasterRefused, match=f"line {line}: .*({pattern})") as refused:
        read(HEAD + text)
    assert refused.value.line == line


def test_generate_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """$GENERATE is subject to the same record limit as a regular file."""
    monkeypatch.setattr(master, "MAX_GENERATED_RECORDS", 100)
    with pytest.raises(MasterRefused, match=r"line 4: .*makes more than 100 records"):
        read(HEAD + "$GENERATE 0-60 a$ TXT x\n$GENERATE 0-60 b$ TXT x\n")
    monkeypatch.setattr(master, "MAX_GENERATED_CHARS", 1_000)
    with pytest.raises(MasterRefused, match=r"line 4: .*makes more than 1000 characters"):
        read(HEAD + "$GENERATE 1-9 a$ TXT x\n$GENERATE 1-9 b$ TXT ${0,127}\n")


def test_too_many_generated_records_are_refused_before_any_is_made() -> None:
    lines = "".join(f"$GENERATE 1-65000 h{number}-$ A 192.0.2.1\n" for number in range(100))
    progress = []
    with pytest.raises(MasterRefused, match=r"line 4: .*more than 65536 records"):
        master.read(HEAD + lines, on_progress=lambda records, _: progress.append(records))
    assert progress == []


def test_the_types_of_a_name_are_bounded() -> None:
    """The number of types per name is limited, because each query scans them."""
    text = "".join(f"a TYPE{number} \\# 0\n" for number in range(1_000, 1_000 + MAX_TYPES_PER_NAME))
    assert read(HEAD + "$TTL 5\n" + text).records == MAX_TYPES_PER_NAME + 2
    with pytest.raises(MasterRefused, match=r"line 104: a\.z\. has records of") as refused:
        read(HEAD + "$TTL 5\n" + text + "a TXT x\n")
    assert refused.value.rule is ZoneRule.TOO_MANY


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", ZoneRule.SOA_MISSING),
        (HEAD.splitlines()[0], ZoneRule.NS_MISSING),
        ("@ 1 NS ns\n", ZoneRule.SOA_MISSING),
    ],
)
def test_incomplete_file_is_rejected(text: str, reason: ZoneRule) -> None:
    """A missing SOA or NS record is reported without a line number."""
    with pytest.raises(MasterRefused) as refused:
        read(text)
    assert (refused.value.line, refused.value.rule) == (0, reason)


def test_generate_counts() -> None:
    """$GENERATE, with step, offset, width and base, `$$` and escapes, as BIND has it."""
    assert exported_lines(
        "$GENERATE 1-3/2 h${10,4,x} 60 A 192.0.2.$\n"
        '$GENERATE 7-7 t 60 MX "$ m${-1}"\n'
        "$GENERATE 0-0 $$x\\$\\032 60 IN CNAME h$\n"
    ) == [
        r"\$x\$\032 60 IN CNAME h0.z.",
        "h000b 60 IN A 192.0.2.1",
        "h000d 60 IN A 192.0.2.3",
        "t 60 IN MX 7 m6.z.",
    ]


def test_import_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of records in a file is limited."""
    text = HEAD + "".join(f"a{n} 60 A 192.0.2.1\n" for n in range(200))
    assert master.read(text, ORIGIN).records == 202
    monkeypatch.setattr(master, "MAX_ZONE_RECORDS", 100)
    with pytest.raises(MasterRefused, match="line 101: the zone has more than 100 records"):
        master.read(text, ORIGIN)


def test_records_of_one_type_have_one_ttl() -> None:
    """All records in an RRset use the lowest TTL (RFC 2181 5.2)."""
    assert exported_lines("a 300 A 192.0.2.1\na 60 A 192.0.2.2\na 60 A 192.0.2.1\n") == [
        "a 60 IN A 192.0.2.1",
        "a 60 IN A 192.0.2.2",
    ]


def test_a_record_that_differs_in_case_only_is_the_same() -> None:
    """Case is preserved but ignored in comparisons, including in rdata."""
    assert exported_lines("a 60 MX 1 Mail\na 60 MX 1 mail\n") == ["a 60 IN MX 1 Mail.z."]


# ---- round trips ----

SAMPLES = r"""
A 192.0.2.1
AAAA 2001:db8::1
AFSDB 1 afs.z.
APL 1:192.0.2.0/24 !2:2001:db8::/32
AVC "app-name:x"
CAA 0 issue "ca.example; account=1"
CERT 1 2 8 aGVsbG8=
CSYNC 66 3 A NS AAAA
DHCID AAIBY2/AuCccgoJbsaxcQc9TUapptP69lOjxfNuVAA2kjEA=
DS 1 13 2 abababababababababababababababababababababababababababababababab
EUI48 00-00-5e-00-53-2a
EUI64 00-00-5e-ef-10-00-00-2a
GPOS -22.6882 116.8652 250
HINFO "a \"quoted\" cpu" "\000\255"
HTTPS 1 . alpn="h2,h3" port="8443" ipv4hint="192.0.2.1" key65000="a\"b"
IPSECKEY 10 3 2 gw.z. aGVsbG8=
KX 10 kx.z.
L32 10 10.1.2.0
L64 10 2001:0db8:1140:1000
LOC 51 30 12.748 N 0 7 39.611 W 0.00m 1.00m 10000.00m 10.00m
LP 10 l64.z.
MX 10 mail.z.
NAPTR 100 10 "S" "SIP+D2U" "!^.*$!sip:x@z!" _sip._udp.z.
NID 10 0014:4fff:ff20:ee64
OPENPGPKEY aGVsbG8=
PTR a\.b\032c.z.
PX 10 a.z. b.z.
RP mbox.z. txt.z.
RT 10 r.z.
SMIMEA 3 0 0 abcd
SPF "v=spf1 -all"
SRV 1 2 443 t.z.
SSHFP 1 1 abababababababababababababababababababab
SVCB 0 alias.z.
SVCB 2 t.z. mandatory="alpn" alpn="h2"
TLSA 3 1 1 abababababababababababababababababababababababababababababababab
TXT "a;b" "" "(c)" "d\\e" "\195\188"
TYPE65280 \# 4 0a000001
URI 10 1 "https://z.example/?a=\"b\""
WKS 192.0.2.1 6 25 80
X25 "311061700956"
""".strip().splitlines()


@pytest.mark.parametrize("sample", [*SAMPLES, f"ZONEMD 1 1 1 {'AB' * 48}"])
def test_a_record_of_each_type_survives(sample: str) -> None:
    """Every dnspython record type round-trips through presentation format."""
    before = read(f"{HEAD}a 60 {sample}\n")
    text = "".join(master.write(before))
    assert difference(before, read(text)) == ()
    assert sample.partition(" ")[0] in text
    assert sample.startswith("TYPE") or "\\#" not in text


TYPES = [
    code
    for code in dns.rdatatype.RdataType
    if not dns.rdatatype.is_metatype(code) and code not in (0, 5, 6, 39, *DNSSEC_TYPES)
]


@st.composite
def any_records(draw: st.DrawFn) -> Change:
    """Generate an RRset of any dnspython type with an arbitrary owner name."""
    labels = draw(st.lists(st.binary(min_size=1, max_size=20), min_size=1, max_size=3))
    owner = b"".join(bytes((len(label),)) + label for label in labels) + ORIGIN
    rdtype = draw(st.sampled_from(TYPES) | st.just(dns.rdatatype.RdataType.make(65_280)))
    octets = draw(st.binary(max_size=60) | WELL_FORMED.get(int(rdtype), st.nothing()))
    try:
        rdata = dns.rdata.from_wire(dns.rdataclass.IN, rdtype, octets, 0, len(octets))
        wire_form = rdata.to_wire()
    except Exception:
        rdata = dns.rdata.GenericRdata(dns.rdataclass.IN, rdtype, b"")
        rdtype = dns.rdatatype.RdataType.make(65_281)
        wire_form = octets
    assert wire_form is not None
    rrset = RRset(int(rdtype), draw(st.integers(0, 2**31 - 1)), (wire_form,))
    return Change(owner, int(rdtype), rrset)


STRINGS = st.lists(st.binary(max_size=255), min_size=1, max_size=3).map(
    lambda parts: b"".join(bytes((len(part),)) + part for part in parts)
)
WELL_FORMED = {
    16: STRINGS,
    99: STRINGS,
    13: st.tuples(st.binary(max_size=9), st.binary(max_size=9)).map(
        lambda pair: b"".join(bytes((len(part),)) + part for part in pair)
    ),
    257: st.binary(max_size=40).map(lambda value: b"\0\5issue" + value),
    33: st.binary(min_size=1, max_size=63).map(
        lambda label: bytes(6) + bytes((len(label),)) + label + b"\0"
    ),
}


@given(st.lists(any_records(), max_size=6))
def test_an_export_is_imported_as_the_same_zone(changes: list[Change]) -> None:
    """Export re-imports to the same zone, in all types, labels and strings escaped."""
    try:
        before = build(ORIGIN, [*apex(), *changes])
    except EditRefused:
        return
    after = read("".join(master.write(before)))
    assert difference(before, after) == ()
    assert after.records == before.records


@given(zones())
def test_zones_of_all_shapes_survive_an_export(before: Zone) -> None:
    """An exported zone imports as the same zone with any parser."""
    text = "".join(master.write(before))
    assert difference(before, read(text)) == ()
    assert difference(before, master.read(text)) == ()


@given(st.text(st.sampled_from('a.@*\\"();$ \n\t19:#\u00fc') | st.characters(), max_size=60))
def test_arbitrary_text_is_imported_or_rejected(text: str) -> None:
    """Arbitrary text is imported or rejected."""
    with contextlib.suppress(MasterRefused):
        assert read(HEAD + text).records >= 2


def test_unrepresentable_rdata_uses_the_generic_format() -> None:
    """RFC 3597 syntax is used when text would not round-trip."""
    assert rdata_text(65_280, b"\1\2") == r"\# 2 0102"
    assert rdata_text(1, b"\xc0\0\2\1") == "192.0.2.1"


EXAMPLE = "$ORIGIN example.org.\n@ 60 SOA ns root 1 2 3 4 5\n@ NS ns\n* A 192.0.2.1\n"


@pytest.mark.parametrize(
    ("line", "alternative"),
    [
        ("@ RRSIG A 13 2 60 20300101000000 20200101000000 1 @ AAAA", "keep the signed zone at its"),
        ("@ DNSKEY 257 3 13 AAAA", "NS records and no DS record"),
        ("@ NSEC a A", "DNSSEC is not supported"),
        (r"@ TYPE51 \# 5 0100000000", "NSEC3PARAM records belong to a signed zone"),
        ("$INCLUDE more.zone", "replace this line with the file's records"),
        ("@ ALIAS site.example.net.", "write A and AAAA records"),
        ("api 60 AWS ALIAS A lb.example.net. Z3AADJGX6KTTL2 true", "write A and AAAA records"),
        ('a A 192.0.2.2 ; AWS routing="WEIGHTED" weight=1', "delete the comment"),
        (r"\052.a A 192.0.2.2", "write * or 4"),
        (r"\052 A 192.0.2.2", "write * or 4"),
        ("a 60 A 192.0.2.2 ; web cf_tags=team:a,cf-proxied:true", "delete the comment"),
        ("a 1 A 192.0.2.2 ; cf_tags=cf-proxied:false", "write 300 or 1s"),
        ("a 60 A 192.0.2.2 ; cf_tags=cf-proxied:true", "delete the comment"),
        ("www.example.org A 192.0.2.2", "write www.example.org. or"),
        ("$ORIGIN example.org", "write example.org. or"),
        ("@ MX 10 mail.example.net", "write mail.example.net. or"),
        ("@ TXT v=spf1 mx -all", "in quotes"),
        ("_dmarc TXT v=DMARC1; p=none", "in quotes"),
    ],
)
def test_unsupported_lines_are_refused_with_the_alternative(line: str, alternative: str) -> None:
    with pytest.raises(MasterRefused) as refused:
        master.read(f"{EXAMPLE}{line}\n")
    assert refused.value.line == 5
    assert alternative in str(refused.value)


@pytest.mark.parametrize(
    "lines",
    [
        "a 1 A 192.0.2.2",
        "a CNAME www.eu\nwww.eu A 192.0.2.2",
        "a TXT two words",
        "a TXT k=v ; why",
        "a A 192.0.2.2 ; was cf-proxied:true",
    ],
)
def test_standard_lines_that_resemble_a_dialect_are_accepted(lines: str) -> None:
    assert master.read(f"{EXAMPLE}{lines}\n").entries.get(b"\1a\7example\3org\0")
