"""Tests lookups against the examples in RFC 1034 6, RFC 4592 and RFC 6672."""

import pytest

from smartgw_dns.zones import master
from smartgw_dns.zones.zone import MatchKind
from tests.support.dns.zones import lookup_answer, lookup_text, wire, zone

# ---- RFC 1034 6: the zones of C.ISI.EDU ----

ROOT = master.read(
    """\
. 86400 IN SOA SRI-NIC.ARPA. HOSTMASTER.SRI-NIC.ARPA. (
                870611 ;serial
                1800   ;refresh every 30 min
                300    ;retry every 5 min
                604800 ;expire after a week
                86400) ;minimum of a day
        NS A.ISI.EDU.
        NS C.ISI.EDU.
        NS SRI-NIC.ARPA.
MIL. 86400 NS SRI-NIC.ARPA.
     86400 NS A.ISI.EDU.
EDU. 86400 NS SRI-NIC.ARPA.
     86400 NS C.ISI.EDU.
SRI-NIC.ARPA. A 26.0.0.73
              A 10.0.0.51
              MX 0 SRI-NIC.ARPA.
              HINFO DEC-2060 TOPS20
ACC.ARPA. A 26.6.0.65
          HINFO PDP-11/70 UNIX
          MX 10 ACC.ARPA.
USC-ISIC.ARPA. CNAME C.ISI.EDU.
73.0.0.26.IN-ADDR.ARPA. PTR SRI-NIC.ARPA.
A.ISI.EDU. 86400 A 26.3.0.103
C.ISI.EDU. 86400 A 10.0.0.52
""",
    wire("."),
)
EDU = master.read(
    """\
$ORIGIN EDU.
$TTL 172800
@ SOA SRI-NIC.ARPA. HOSTMASTER.SRI-NIC.ARPA. 870729 1800 300 604800 86400
  NS SRI-NIC.ARPA.
  NS C.ISI.EDU.
UCI NS ICS.UCI
    NS ROME.UCI
ICS.UCI A 192.5.19.1
ROME.UCI A 192.5.19.31
ISI NS VAXA.ISI
    NS A.ISI
    NS VENERA.ISI.EDU.
VAXA.ISI A 10.2.0.27
         A 128.9.0.33
VENERA.ISI.EDU. A 10.1.0.52
                A 128.9.0.32
A.ISI A 26.3.0.103
""",
    wire("EDU."),
)
ISI = master.read(
    """\
$ORIGIN ISI.EDU.
$TTL 172800
@ SOA VAXA HOSTMASTER.VAXA 870729 1800 300 604800 86400
  NS VAXA
VAXA A 10.2.0.27
C A 10.0.0.52
""",
    wire("ISI.EDU."),
)
NIC = "SRI-NIC.ARPA. A 26.0.0.73", "SRI-NIC.ARPA. A 10.0.0.51"


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("SRI-NIC.ARPA. A", ["NOERROR", "AA", *NIC]),  # 6.2.1
        ("SRI-NIC.ARPA. ANY", ["NOERROR", "AA", *NIC]),  # 6.2.2, now by RFC 8482
        ("SRI-NIC.ARPA. MX", ["NOERROR", "AA", "SRI-NIC.ARPA. MX 0 SRI-NIC.ARPA."]),  # 6.2.3
        ("SRI-NIC.ARPA. NS", ["NOERROR", "AA", "^. SOA 86400"]),  # 6.2.4
        ("SIR-NIC.ARPA. A", ["NXDOMAIN", "AA", "^. SOA 86400"]),  # 6.2.5
        (
            "BRL.MIL. A",  # 6.2.6
            ["NOERROR", "^MIL. NS SRI-NIC.ARPA.", "^MIL. NS A.ISI.EDU."],
        ),
        (
            "USC-ISIC.ARPA. A",  # 6.2.7: C.ISI.EDU has both zones
            ["NOERROR", "AA", "USC-ISIC.ARPA. CNAME C.ISI.EDU.", "C.ISI.EDU. A 10.0.0.52"],
        ),
        ("USC-ISIC.ARPA. CNAME", ["NOERROR", "AA", "USC-ISIC.ARPA. CNAME C.ISI.EDU."]),  # 6.2.8
    ],
)
def test_the_examples_of_rfc_1034(question: str, answer: list[str]) -> None:
    """The standard queries of RFC 1034 6.2, sent to C.ISI.EDU."""
    parts = [part for part in lookup_text(question, ROOT, EDU, ISI).split(" | ") if part[0] != "+"]
    assert parts == answer


def test_the_additional_data_of_rfc_1034() -> None:
    """Referrals to MIL (RFC 1034 6.2.6) and UCI include glue."""
    referral = lookup_text("BRL.MIL. A", ROOT, EDU, ISI)
    assert set(referral.split(" | ")) >= {"+A.ISI.EDU. A 26.3.0.103", *(f"+{line}" for line in NIC)}
    assert lookup_text("x.UCI.EDU. A", ROOT, EDU, ISI) == (
        "NOERROR | ^UCI.EDU. NS ICS.UCI.EDU. | ^UCI.EDU. NS ROME.UCI.EDU."
        " | +ICS.UCI.EDU. A 192.5.19.1 | +ROME.UCI.EDU. A 192.5.19.31"
    )


# ---- RFC 4592 ----

WILD = zone(
    """\
* TXT "this is a wildcard"
* MX 10 host1
sub.* TXT "this is not a wildcard"
host1 A 192.0.2.1
_ssh._tcp.host1 SRV 0 0 22 host1
_ssh._tcp.host2 SRV 0 0 22 host1
subdel NS ns.example.com.
subdel NS ns.example.net.
""",
    "example.",
)
NONE = "^example. SOA 60"
GLUE = "+host1.example. A 192.0.2.1"


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("host3.example. MX", f"NOERROR | AA | host3.example. MX 10 host1.example. | {GLUE}"),
        ("host3.example. A", f"NOERROR | AA | {NONE}"),
        ("foo.bar.example. TXT", 'NOERROR | AA | foo.bar.example. TXT "this is a wildcard"'),
        ("host1.example. MX", f"NOERROR | AA | {NONE}"),
        ("sub.*.example. MX", f"NOERROR | AA | {NONE}"),
        ("_telnet._tcp.host1.example. SRV", f"NXDOMAIN | AA | {NONE}"),
        (
            "host.subdel.example. A",
            "NOERROR | ^subdel.example. NS ns.example.com. | ^subdel.example. NS ns.example.net.",
        ),
        ("ghost.*.example. MX", f"NXDOMAIN | AA | {NONE}"),
        # The wildcard owner itself, and empty non-terminals (2.2.2).
        ("*.example. TXT", 'NOERROR | AA | *.example. TXT "this is a wildcard"'),
        ("_tcp.host1.example. SRV", f"NOERROR | AA | {NONE}"),
        ("host2.example. TXT", f"NOERROR | AA | {NONE}"),
    ],
)
def test_the_answers_of_rfc_4592(question: str, answer: str) -> None:
    """Wildcards and empty non-terminals: RFC 4592 2.2.1."""
    assert lookup_text(question, WILD) == answer


@pytest.mark.parametrize(
    ("name", "fit", "key"),
    [
        ("host3.example.", MatchKind.WILDCARD, "*.example."),
        ("_telnet._tcp.host1.example.", MatchKind.MISSING, "_tcp.host1.example."),
        ("_dns._udp.host2.example.", MatchKind.MISSING, "host2.example."),
        ("_telnet._tcp.host3.example.", MatchKind.WILDCARD, "*.example."),
        ("_chat._udp.host3.example.", MatchKind.WILDCARD, "*.example."),
        ("foobar.*.example.", MatchKind.MISSING, "*.example."),
    ],
)
def test_the_closest_enclosers_of_rfc_4592(name: str, fit: MatchKind, key: str) -> None:
    """The closest encloser and the source of synthesis: RFC 4592 3.3.2."""
    match = WILD.match(wire(name))
    assert (match.fit, match.key) == (fit, wire(key))


def test_a_zone_at_a_wildcard() -> None:
    """An asterisk at the zone apex has no special meaning (RFC 4592 4.1)."""
    apex_zone = zone('www TXT "the www txt record"\n', "*.example.")
    assert lookup_text("www.*.example. TXT", apex_zone) == (
        'NOERROR | AA | www.*.example. TXT "the www txt record"'
    )
    assert lookup_text("www.x.example. TXT", apex_zone) == "REFUSED"


@pytest.mark.parametrize(
    ("text", "question", "answer"),
    [
        # 4.2 leaves wildcard NS undefined, so it is treated as ordinary data, as in NSD and
        # PowerDNS.
        ("* NS ns.y.\n", "a.z. NS", "NOERROR | AA | a.z. NS ns.y."),
        ("* NS ns.y.\n", "a.z. A", "NOERROR | AA | ^z. SOA 60"),
        ("* NS ns.y.\n", "a.*.z. A", "NOERROR | ^*.z. NS ns.y."),
        # A CNAME is followed for other types, and stops if it points to itself.
        (
            "* CNAME t\nt A 192.0.2.1\n",
            "a.z. A",
            "NOERROR | AA | a.z. CNAME t.z. | t.z. A 192.0.2.1",
        ),
        ("* CNAME t\nt A 192.0.2.1\n", "a.z. CNAME", "NOERROR | AA | a.z. CNAME t.z."),
        # A wildcard DNAME does not redirect matching names.
        ("* DNAME y.\n", "a.z. DNAME", "NOERROR | AA | a.z. DNAME y."),
        ("* DNAME y.\n", "b.a.z. A", "NOERROR | AA | ^z. SOA 60"),
        # SRV and DS are ordinary data.
        ("* SRV 0 0 1 t\n", "_a._b.z. SRV", "NOERROR | AA | _a._b.z. SRV 0 0 1 t.z."),
        ("* A 192.0.2.1\n", "a.z. DS", "NOERROR | AA | ^z. SOA 60"),
        # An empty non-terminal wildcard, as in 3.3.2.
        ("a.* A 192.0.2.1\n", "b.z. A", "NOERROR | AA | ^z. SOA 60"),
        ("a.* A 192.0.2.1\n", "a.b.z. A", "NOERROR | AA | ^z. SOA 60"),
        # 2.1.3: an asterisk in the middle of a name is literal.
        ("a.*.c A 192.0.2.1\n", "a.b.c.z. A", "NOERROR | AA | ^z. SOA 60"),
        # 2.1.1: a wildcard below a wildcard.
        ("*.* A 192.0.2.1\n", "a.*.z. A", "NOERROR | AA | a.*.z. A 192.0.2.1"),
        ("*.* A 192.0.2.1\n", "a.b.z. A", "NOERROR | AA | ^z. SOA 60"),
    ],
)
def test_types_at_a_wildcard(text: str, question: str, answer: str) -> None:
    """Each record type at a wildcard behaves as in RFC 4592 4."""
    assert lookup_text(question, zone(text)) == answer


# ---- RFC 6672 ----


@pytest.mark.parametrize(
    ("qname", "owner", "target", "result"),
    [
        ("com.", "example.com.", "example.net.", None),
        ("example.com.", "example.com.", "example.net.", None),
        ("a.example.com.", "example.com.", "example.net.", "a.example.net."),
        ("a.b.example.com.", "example.com.", "example.net.", "a.b.example.net."),
        ("ab.example.com.", "b.example.com.", "example.net.", None),
        ("foo.example.com.", "example.com.", "example.net.", "foo.example.net."),
        ("a.x.example.com.", "x.example.com.", "example.net.", "a.example.net."),
        ("a.example.com.", "example.com.", "y.example.net.", "a.y.example.net."),
        ("cyc.example.com.", "example.com.", "example.com.", "cyc.example.com."),
        ("cyc.example.com.", "example.com.", "c.example.com.", "cyc.c.example.com."),
        ("shortloop.x.x.", "x.", ".", "shortloop.x."),
        ("shortloop.x.", "x.", ".", "shortloop."),
    ],
)
def test_the_substitutions_of_rfc_6672(
    qname: str, owner: str, target: str, result: str | None
) -> None:
    """DNAME chains: the table of RFC 6672 2.2."""
    apex_zone = zone(f"{owner} DNAME {target}\n", "x." if owner == "x." else "com.")
    records = lookup_text(f"{qname} CNAME", apex_zone).split(" | ")[2:]
    expected = [f"{owner} DNAME {target}", f"{qname} CNAME {result}"]
    assert records == expected if result else not any("CNAME" in part for part in records)


def test_a_dname_at_the_apex_beside_other_data() -> None:
    """RFC 6672 6.1: a renamed organization, whose old zone has its own SOA, NS and MX."""
    old = zone(
        "@ DNAME frobozz-division.acme.example.\n@ MX 10 mailhub.acme.example.\n", "frobozz."
    )
    new = zone(
        "www.frobozz-division A 192.0.2.1\nmailhub A 192.0.2.2\n",
        "acme.example.",
    )
    assert lookup_text("frobozz. MX", old, new) == (
        "NOERROR | AA | frobozz. MX 10 mailhub.acme.example."
    )
    assert lookup_text("frobozz. DNAME", old, new) == (
        "NOERROR | AA | frobozz. DNAME frobozz-division.acme.example."
    )
    assert lookup_text("www.frobozz. A", old, new) == (
        "NOERROR | AA | frobozz. DNAME frobozz-division.acme.example."
        " | www.frobozz. CNAME www.frobozz-division.acme.example."
        " | www.frobozz-division.acme.example. A 192.0.2.1"
    )


def test_a_dname_into_a_delegation() -> None:
    """RFC 6672 6.2: classless delegation; the chain ends with the referral of the cut."""
    apex_zone = zone(
        "8/22 NS ns.slash-22-holder.example.\n"
        + "".join(f"{n} DNAME {n}.8/22\n" for n in (8, 9, 10, 11)),
        "0.192.in-addr.arpa.",
    )
    assert lookup_text("1.9.0.192.in-addr.arpa. PTR", apex_zone) == (
        "NOERROR | AA | 9.0.192.in-addr.arpa. DNAME 9.8/22.0.192.in-addr.arpa."
        " | 1.9.0.192.in-addr.arpa. CNAME 1.9.8/22.0.192.in-addr.arpa."
        " | ^8/22.0.192.in-addr.arpa. NS ns.slash-22-holder.example."
    )


def test_ttl_of_a_synthesized_cname() -> None:
    """A synthesized CNAME has the TTL of the DNAME (RFC 6672 3.1)."""
    answer = lookup_answer("a.d.z. A", zone("d 77 DNAME y.\n")).answer
    assert [owned.rrset.ttl for owned in answer] == [77, 77]
