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
from smartgw_dns.zones.catalog import MAX_ALIAS_STEPS, ZoneCatalog
from smartgw_dns.zones.zone import Zone
from tests.support.dns.zones import wire, zone

LOCAL_ZONE = zone(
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
CATALOG = ZoneCatalog.of([LOCAL_ZONE, Zone.unknown(wire("lost."))])
FORGED_ADDRESS = "192.0.2.66"


def resolver_answer(*lines: str, rcode: str = "NOERROR") -> dns.message.Message:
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
    remaining, queried = iter(answers), []
    while resolution.name is not None:
        queried.append(dns.name.from_wire(resolution.name, 0)[0].to_text())
        resolution.feed(next(remaining))
    response = resolution.message
    parts = [dns.rcode.to_text(response.rcode())]
    parts += ["AD"] if response.flags & dns.flags.AD else []
    parts += [line for rrset in response.answer for line in lines(rrset)]
    parts += [f"^{line}" for rrset in response.authority for line in lines(rrset)]
    return " | ".join(parts), queried


def lines(rrset: dns.rrset.RRset) -> list[str]:
    """Format records as `owner type rdata`, showing only the first name of an SOA."""
    head = f"{rrset.name} {dns.rdatatype.to_text(rrset.rdtype)}"
    words = 1 if rrset.rdtype == dns.rdatatype.SOA else None
    return [f"{head} {' '.join(str(rdata).split()[:words])}" for rdata in rrset]


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        ("x.test. A", resolver_answer("x.test. A 1.2.3.4"), "NOERROR | AD | x.test. A 1.2.3.4"),
        ("X.test. A", resolver_answer("x.TEST. A 1.2.3.4"), "NOERROR | AD | x.TEST. A 1.2.3.4"),
        # Extra records alongside the answer.
        (
            "x.test. A",
            resolver_answer("x.test. A 1.2.3.4", f"www.z. A {FORGED_ADDRESS}"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        (
            "x.test. A",
            resolver_answer(f"www.z. A {FORGED_ADDRESS}", "x.test. A 1.2.3.4"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        ("x.test. A", resolver_answer(f"WWW.Z. A {FORGED_ADDRESS}"), "NOERROR | AD"),
        (
            "x.test. A",
            resolver_answer(f"no.z. A {FORGED_ADDRESS}", "^z. NS ns.evil.", rcode="NXDOMAIN"),
            "NXDOMAIN | AD",
        ),
        (
            "x.test. NS",
            resolver_answer("x.test. NS ns.test.", "z. NS ns.evil."),
            "NOERROR | AD | x.test. NS ns.test.",
        ),
        # Aliases into local zones: to an existing name, a missing name and an unreadable zone.
        (
            "x.test. A",
            resolver_answer("x.test. CNAME www.z.", f"www.z. A {FORGED_ADDRESS}"),
            "NOERROR | x.test. CNAME www.z. | www.z. A 192.0.2.1 | ^z. NS ns.elsewhere.",
        ),
        (
            "x.test. A",
            resolver_answer(
                "x.test. CNAME alias.z.", f"alias.z. A {FORGED_ADDRESS}", rcode="NXDOMAIN"
            ),
            "NOERROR | x.test. CNAME alias.z. | alias.z. CNAME www.z. | www.z. A 192.0.2.1"
            " | ^z. NS ns.elsewhere.",
        ),
        (
            "x.test. A",
            resolver_answer(
                "x.test. CNAME y.test.", "y.test. CNAME no.z.", f"no.z. A {FORGED_ADDRESS}"
            ),
            "NXDOMAIN | x.test. CNAME y.test. | y.test. CNAME no.z. | ^z. SOA ns.elsewhere.",
        ),
        (
            "x.test. AAAA",
            resolver_answer("x.test. CNAME a.wild.z.", "a.wild.z. AAAA ::66"),
            "NOERROR | x.test. CNAME a.wild.z. | ^z. SOA ns.elsewhere.",
        ),
        (
            "x.test. A",
            resolver_answer("x.test. CNAME any.lost.", f"any.lost. A {FORGED_ADDRESS}"),
            "SERVFAIL | x.test. CNAME any.lost.",
        ),
        # A CNAME query does not follow the alias.
        (
            "x.test. CNAME",
            resolver_answer("x.test. CNAME www.z.", f"www.z. A {FORGED_ADDRESS}"),
            "NOERROR | AD | x.test. CNAME www.z.",
        ),
        # Delegated names are answered by the resolver.
        (
            "x.test. A",
            resolver_answer("x.test. CNAME a.sub.z.", "a.sub.z. A 1.2.3.4"),
            "NOERROR | AD | x.test. CNAME a.sub.z. | a.sub.z. A 1.2.3.4",
        ),
        # A DNAME is kept with its synthesized CNAME unless it covers a local name.
        (
            "a.x.test. A",
            resolver_answer(
                "x.test. DNAME y.test.", "a.x.test. CNAME a.y.test.", "a.y.test. A 1.2.3.4"
            ),
            "NOERROR | AD | x.test. DNAME y.test. | a.x.test. CNAME a.y.test."
            " | a.y.test. A 1.2.3.4",
        ),
        (
            "x.test. A",
            resolver_answer("z. DNAME evil.", "x.test. A 1.2.3.4"),
            "NOERROR | AD | x.test. A 1.2.3.4",
        ),
        # Negative answers.
        (
            "x.test. A",
            resolver_answer(
                "^test. SOA ns. root. 1 2 3 4 5", "^z. SOA ns. root. 1 2 3 4 5", rcode="NXDOMAIN"
            ),
            "NXDOMAIN | AD | ^test. SOA ns.",
        ),
        ("x.test. A", resolver_answer(rcode="SERVFAIL"), "SERVFAIL | AD"),
        # Alias loops.
        (
            "x.test. A",
            resolver_answer("x.test. CNAME y.test.", "y.test. CNAME x.test."),
            "NOERROR | AD | x.test. CNAME y.test. | y.test. CNAME x.test.",
        ),
    ],
)
def test_resolvers_are_not_trusted_for_local_names(
    question: str, answer: dns.message.Message, expected: str
) -> None:
    """Records in local zones always come from those zones."""
    shown, queried = resolve(question, answer)
    assert shown == expected
    assert [name.lower() for name in queried] == [question.split()[0].lower()]


def test_a_chain_that_leaves_our_zones_again() -> None:
    """The rest of the chain is resolved upstream, up to a limit."""
    shown, queried = resolve(
        "x.test. A",
        resolver_answer(
            "x.test. CNAME out.z.", f"out.z. A {FORGED_ADDRESS}", f"away.test. A {FORGED_ADDRESS}"
        ),
        resolver_answer("away.test. A 1.2.3.4", f"www.z. A {FORGED_ADDRESS}"),
    )
    assert shown == (
        "NOERROR | x.test. CNAME out.z. | out.z. CNAME away.test. | away.test. A 1.2.3.4"
    )
    assert queried == ["x.test.", "away.test."]
    shown, queried = resolve(
        "x.test. A",
        resolver_answer("x.test. CNAME back.z."),
        resolver_answer("back.test. CNAME back.z."),
    )
    assert shown.count("CNAME") == 3
    assert len(queried) == 2
    endless = [resolver_answer(f"{n}.test. CNAME {n + 1}.test.") for n in range(100)]
    assert len(resolve("0.test. A", *endless)[1]) == 1


NAMES = st.sampled_from(
    ["x.test.", "y.test.", "test.", "www.z.", "alias.z.", "out.z.", "no.z.", "z.", "a.wild.z.", "."]
)
RECORDS = st.one_of(
    st.tuples(NAMES, st.just("A"), st.just(FORGED_ADDRESS)),
    st.tuples(NAMES, st.sampled_from(["CNAME", "NS", "DNAME"]), NAMES),
    st.tuples(NAMES, st.just("SOA"), st.just("ns.evil. root.evil. 1 2 3 4 5")),
).map(" ".join)


@given(
    st.sampled_from(["A", "NS", "CNAME", "SOA", "DNAME", "TXT"]),
    st.lists(st.lists(RECORDS | RECORDS.map("^{}".format), max_size=8), min_size=9, max_size=9),
    st.sampled_from(["NOERROR", "NXDOMAIN", "SERVFAIL"]),
)
def test_forged_records_for_local_names_are_dropped(
    rdtype: str, answers: list[list[str]], rcode: str
) -> None:
    """Forged records for local names are dropped."""
    shown, _ = resolve(
        f"x.test. {rdtype}", *(resolver_answer(*lines, rcode=rcode) for lines in answers)
    )
    for part in shown.split(" | "):
        owner, *record = part.lstrip("^").split()
        if owner.endswith("z."):
            local_answer = CATALOG.lookup_wire(wire(owner), dns.rdatatype.from_text(record[0]))
            known = [
                line
                for owned in local_answer.answer
                for rdatas in owned.to_dnspython()
                for line in lines(rdatas)
            ]
            assert " ".join((owner, *record)) in known


@pytest.mark.parametrize("answer", ["x.test. A 1.2.3.4", "x.test. CNAME www.z."])
def test_a_response_has_its_question_and_no_flags_of_the_resolver(answer: str) -> None:
    received = resolver_answer(answer)
    received.flags = dns.flags.AA | dns.flags.TC
    resolution = Resolution(CATALOG, wire("x.test."), dns.rdatatype.A)
    resolution.feed(received)
    assert resolution.message.flags == dns.flags.QR | dns.flags.RD
    assert resolution.message.question[0].to_text() == "x.test. IN A"


@pytest.mark.parametrize(
    ("name", "rdtype", "is_local"),
    [("sub.z.", "DS", True), ("a.sub.z.", "DS", False), ("sub.z.", "A", False)],
)
def test_only_the_ds_record_of_a_delegation_is_local(
    name: str, rdtype: str, is_local: bool
) -> None:
    shown, _ = resolve(f"x.test. {rdtype}", resolver_answer(f"x.test. CNAME {name}"))
    assert (" AD " not in shown) == is_local


def test_records_that_do_not_belong_to_the_chain_are_dropped() -> None:
    answer = resolver_answer(
        "x.test. CNAME y.test.",
        "test. TXT injected",
        "x.test. DNAME y.test.",
        "^other. SOA ns. root. 1 2 3 4 5",
        "^test. NS ns.evil.",
    )
    assert resolve("x.test. A", answer)[0] == "NOERROR | AD | x.test. CNAME y.test."


def test_a_resolvers_chain_is_followed_as_far_as_a_local_one() -> None:
    chain = resolver_answer(*(f"{n}.test. CNAME {n + 1}.test." for n in range(20)))
    assert resolve("0.test. A", chain)[0].count("CNAME") == MAX_ALIAS_STEPS + 1
