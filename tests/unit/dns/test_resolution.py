"""Tests which parts of an upstream resolver's answer are trusted."""

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.resolution import Resolution
from smartgw_dns.zones.catalog import Catalog
from smartgw_dns.zones.zone import Zone
from tests.support.dns.zones import wire, zone

OURS = zone(
    """\
www A 192.0.2.1
alias CNAME www
out CNAME away.test.
back CNAME back.test.
*.wild A 192.0.2.2
sub NS ns.sub
ns.sub A 192.0.2.53
old DNAME elsewhere.test.
"""
)
CATALOG = Catalog.of([OURS, Zone.unknown(wire("lost."))])
LIE = "192.0.2.66"


def told(*lines: str, rcode: str = "NOERROR") -> dns.message.Message:
    """Build a resolver response. Lines starting with `^` go in the authority section."""
    message = dns.message.Message()
    message.flags |= dns.flags.QR | dns.flags.AD
    message.set_rcode(dns.rcode.from_text(rcode))
    for line in lines:
        section = message.authority if line[0] == "^" else message.answer
        owner, rdtype, rdata = line.lstrip("^").split(" ", 2)
        section.append(dns.rrset.from_text(owner, 60, "IN", rdtype, rdata))
    return message


def resolve(question: str, *answers: dns.message.Message) -> tuple[str, list[str]]:
    """Return the answer as one line, and the queries sent to resolvers."""
    qname, rdtype = question.split()
    resolution = Resolution(CATALOG, wire(qname), dns.rdatatype.from_text(rdtype))
    coming, asked = iter(answers), []
    while resolution.name is not None:
        asked.append(dns.name.from_wire(resolution.name, 0)[0].to_text())
        resolution.take(next(coming))
    made = resolution.message
    parts = [dns.rcode.to_text(made.rcode())]
    parts += ["AD"] if made.flags & dns.flags.AD else []
    parts += [line for rrset in made.answer for line in lines(rrset)]
    parts += [f"^{line}" for rrset in made.authority for line in lines(rrset)]
    return " | ".join(parts), asked


def lines(rrset: dns.rrset.RRset) -> list[str]:
    """Format records as `owner type rdata`, showing only the first name of an SOA."""
    head = f"{rrset.name} {dns.rdatatype.to_text(rrset.rdtype)}"
    words = 1 if rrset.rdtype == dns.rdatatype.SOA else None
    return [f"{head} {' '.join(str(rdata).split()[:words])}" for rdata in rrset]


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        ("x.test. A", told("x.test. A 1.2.3.4"), "NOERROR | AD | x.test. A 1.2.3.4"),
        ("X.test. A", told("x.TEST. A 1.2.3.4"), "NOERROR | AD | x.TEST. A 1.2.3.4"),
        # Extra records alongside the answer.
        (
            "x.test. A",
            told("x.test. A 1.2.3.4", f"www.z. A {LIE}"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        (
            "x.test. A",
            told(f"www.z. A {LIE}", "x.test. A 1.2.3.4"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        ("x.test. A", told(f"WWW.Z. A {LIE}"), "NOERROR | AD"),
        ("x.test. A", told(f"no.z. A {LIE}", "^z. NS ns.evil.", rcode="NXDOMAIN"), "NXDOMAIN | AD"),
        (
            "x.test. NS",
            told("x.test. NS ns.test.", "z. NS ns.evil."),
            "NOERROR | AD | x.test. NS ns.test.",
        ),
        # Aliases into local zones: to an existing name, a missing name and an unreadable zone.
        (
            "x.test. A",
            told("x.test. CNAME www.z.", f"www.z. A {LIE}"),
            "NOERROR | x.test. CNAME www.z. | www.z. A 192.0.2.1 | ^z. NS ns.elsewhere.",
        ),
        (
            "x.test. A",
            told("x.test. CNAME alias.z.", f"alias.z. A {LIE}", rcode="NXDOMAIN"),
            "NOERROR | x.test. CNAME alias.z. | alias.z. CNAME www.z. | www.z. A 192.0.2.1"
            " | ^z. NS ns.elsewhere.",
        ),
        (
            "x.test. A",
            told("x.test. CNAME y.test.", "y.test. CNAME no.z.", f"no.z. A {LIE}"),
            "NXDOMAIN | x.test. CNAME y.test. | y.test. CNAME no.z. | ^z. SOA ns.elsewhere.",
        ),
        (
            "x.test. AAAA",
            told("x.test. CNAME a.wild.z.", "a.wild.z. AAAA ::66"),
            "NOERROR | x.test. CNAME a.wild.z. | ^z. SOA ns.elsewhere.",
        ),
        (
            "x.test. A",
            told("x.test. CNAME any.lost.", f"any.lost. A {LIE}"),
            "SERVFAIL | x.test. CNAME any.lost.",
        ),
        # A CNAME query does not follow the alias.
        (
            "x.test. CNAME",
            told("x.test. CNAME www.z.", f"www.z. A {LIE}"),
            "NOERROR | AD | x.test. CNAME www.z.",
        ),
        # Delegated names are answered by the resolver.
        (
            "x.test. A",
            told("x.test. CNAME a.sub.z.", "a.sub.z. A 1.2.3.4"),
            "NOERROR | AD | x.test. CNAME a.sub.z. | a.sub.z. A 1.2.3.4",
        ),
        # A DNAME is kept with its synthesized CNAME unless it covers a local name.
        (
            "a.x.test. A",
            told("x.test. DNAME y.test.", "a.x.test. CNAME a.y.test.", "a.y.test. A 1.2.3.4"),
            "NOERROR | AD | x.test. DNAME y.test. | a.x.test. CNAME a.y.test."
            " | a.y.test. A 1.2.3.4",
        ),
        (
            "x.test. A",
            told("z. DNAME evil.", "x.test. A 1.2.3.4"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        # Negative answers.
        (
            "x.test. A",
            told("^test. SOA ns. root. 1 2 3 4 5", "^z. SOA ns. root. 1 2 3 4 5", rcode="NXDOMAIN"),
            "NXDOMAIN | AD | ^test. SOA ns.",
        ),
        ("x.test. A", told(rcode="SERVFAIL"), "SERVFAIL | AD"),
        # Alias loops.
        (
            "x.test. A",
            told("x.test. CNAME y.test.", "y.test. CNAME x.test."),
            "NOERROR | AD | x.test. CNAME y.test. | y.test. CNAME x.test.",
        ),
    ],
)
def test_nobody_else_is_believed_about_our_names(
    question: str, answer: dns.message.Message, expected: str
) -> None:
    """8.2: records in local zones always come from those zones."""
    shown, asked = resolve(question, answer)
    assert shown == expected
    assert [name.lower() for name in asked] == [question.split()[0].lower()]


def test_a_chain_that_leaves_our_zones_again() -> None:
    """8.2: the rest of the chain is resolved upstream, up to a limit."""
    shown, asked = resolve(
        "x.test. A",
        told("x.test. CNAME out.z.", f"out.z. A {LIE}", f"away.test. A {LIE}"),
        told("away.test. A 1.2.3.4", f"www.z. A {LIE}"),
    )
    assert shown == (
        "NOERROR | x.test. CNAME out.z. | out.z. CNAME away.test. | away.test. A 1.2.3.4"
    )
    assert asked == ["x.test.", "away.test."]
    shown, asked = resolve(
        "x.test. A", told("x.test. CNAME back.z."), told("back.test. CNAME back.z.")
    )
    assert shown.count("CNAME") == 3
    assert len(asked) == 2
    endless = [told(f"{n}.test. CNAME {n + 1}.test.") for n in range(100)]
    assert len(resolve("0.test. A", *endless)[1]) == 1


NAMES = st.sampled_from(
    ["x.test.", "y.test.", "test.", "www.z.", "alias.z.", "out.z.", "no.z.", "z.", "a.wild.z.", "."]
)
RECORDS = st.one_of(
    st.tuples(NAMES, st.just("A"), st.just(LIE)),
    st.tuples(NAMES, st.sampled_from(["CNAME", "NS", "DNAME"]), NAMES),
    st.tuples(NAMES, st.just("SOA"), st.just("ns.evil. root.evil. 1 2 3 4 5")),
).map(" ".join)


@given(
    st.sampled_from(["A", "NS", "CNAME", "SOA", "DNAME", "TXT"]),
    st.lists(st.lists(RECORDS | RECORDS.map("^{}".format), max_size=8), min_size=9, max_size=9),
    st.sampled_from(["NOERROR", "NXDOMAIN", "SERVFAIL"]),
)
def test_no_answer_says_of_our_names_what_we_do_not(
    rdtype: str, answers: list[list[str]], rcode: str
) -> None:
    """8.2: forged records for local names are dropped."""
    shown, _ = resolve(f"x.test. {rdtype}", *(told(*lines, rcode=rcode) for lines in answers))
    for part in shown.split(" | "):
        owner, *record = part.lstrip("^").split()
        if owner.endswith("z."):
            ours = CATALOG.lookup_wire(wire(owner), dns.rdatatype.from_text(record[0]))
            known = [
                line
                for owned in ours.answer
                for each in owned.to_dnspython()
                for line in lines(each)
            ]
            assert " ".join((owner, *record)) in known
