"""Table-driven tests of custom domain names, verification, lifecycle and conflicts."""

import pytest

from smartgw.features.domains.names import canonical_domain
from smartgw.features.domains.proofs import (
    PROVEN,
    AliasLook,
    DomainProof,
    HttpAnswer,
    ProofFault,
    ProofFinding,
    ProofVerdict,
    best,
    judge_servers,
    misplaced,
    proof_file,
)
from smartgw.features.domains.public_suffixes import is_public_suffix
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.cases import domains as domain_cases
from tests.support.paths import REPO

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
VALUE = f"smartgw-verify={TOKEN}".encode()


@pytest.mark.parametrize("part", domain_cases.PARTS, ids=lambda part: part.__name__)
def test_cases(part: domain_cases.Part) -> None:
    """7.2 to 7.8: every case in tests/data/domains produces its expected result."""
    outcomes = list(part(REPO / "tests/data/domains"))
    assert outcomes
    assert [(name, got) for name, want, got in outcomes if got != want] == []


def test_a_name_in_its_form_keeps_it() -> None:
    """7.3: canonicalization is idempotent."""
    for _, want, got in domain_cases.names(REPO / "tests/data/domains"):
        if "." in str(want):
            again = canonical_domain(str(got), domain_cases.RESERVED, is_public_suffix)
            assert again == got


def test_a_server_of_another_zone_says_nothing() -> None:
    """7.6: a server that refuses or is lame counts as not answering."""
    there = DnsAnswer(texts=(VALUE,))
    lame = DnsAnswer(authoritative=False)
    assert judge_servers(TOKEN, {"a": there, "b": lame, "c": DnsAnswer("REFUSED")}) is None
    assert judge_servers(TOKEN, {"a": lame}) == ProofFinding(
        ProofVerdict.UNCLEAR, ProofFault.NO_ANSWER, "a"
    )


def test_what_was_altered_is_told_before_what_stands_elsewhere() -> None:
    """7.7: the record at the right name is closer to being correct."""
    finding = judge_servers(TOKEN, {"a": DnsAnswer(texts=(b" " + VALUE,))})
    assert finding is not None
    assert finding.reason is ProofFault.ALTERED
    assert misplaced(TOKEN, finding, {"example.com": [VALUE]}) == finding


def test_aliases_that_servers_disagree_about_prove_nothing() -> None:
    """7.6: disagreement is inconclusive, and the resolver must agree too."""
    target = f"{TOKEN}.verify.{domain_cases.BASE}"
    look = AliasLook("shop.example.com", [target], domain_cases.RESERVED)
    differ = {"a": DnsAnswer(target=target), "b": DnsAnswer(addresses=("198.51.100.7",))}
    found = look.take(differ)
    assert found is not None
    assert found.reason is ProofFault.NOT_EVERYWHERE
    assert look.take({"a": DnsAnswer(target=target)}) == PROVEN
    assert look.confirm(DnsAnswer()).reason is ProofFault.REMEMBERED
    assert look.confirm(DnsAnswer("SERVFAIL", without_checks="NOERROR")).reason is (
        ProofFault.DNSSEC_BOGUS
    )


@pytest.mark.parametrize(
    "location",
    [
        "http://169.254.169.254/",
        "http://127.0.0.1/",
        "https://shop.example.com:8443/",
        "ftp://shop.example.com/",
        "http://user@shop.example.com/",
        "//other.example/",
        "http://shop.example.com\\@other.example/",
        "http://[::1/",
        "http://shop.example.com:99999/",
    ],
)
def test_a_redirect_stays_at_the_host_and_its_ports(location: str) -> None:
    """7.2: up to 3 redirects are followed, on the same host and only to ports 80 and 443."""
    look = proof_file("shop.example.com", TOKEN, "shop")
    found = look.take(HttpAnswer(302, location))
    assert found is not None
    assert found.reason is ProofFault.HTTP_ANSWER


@pytest.mark.parametrize(
    ("status", "txt", "reason"),
    [
        (200, ProofFault.NOTHING_THERE, ProofFault.HTTP_ANSWER),
        (404, ProofFault.NOTHING_THERE, ProofFault.NO_CNAME),
        (200, ProofFault.ALTERED, ProofFault.ALTERED),
    ],
)
def test_a_wrong_file_is_reported_before_missing_records(
    status: int, txt: ProofFault, reason: ProofFault
) -> None:
    """7.4: a tenant who cannot change the DNS learns what is wrong with the file."""
    file = proof_file("shop.example.com", "token", "shop").take(HttpAnswer(status, body=b"wrong"))
    assert file is not None
    findings = {
        DomainProof.TXT: ProofFinding(ProofVerdict.GONE, txt),
        DomainProof.CNAME: ProofFinding(ProofVerdict.GONE, ProofFault.NO_CNAME),
        DomainProof.FILE: file,
    }
    assert best(findings, None)[1].reason is reason


def test_the_proof_that_was_there_decides() -> None:
    """7.4: an unreachable web server does not mask a deleted TXT record."""
    gone = ProofFinding(ProofVerdict.GONE, ProofFault.NOTHING_THERE)
    down = ProofFinding(ProofVerdict.UNCLEAR, ProofFault.HTTP_UNREACHABLE)
    findings = {DomainProof.TXT: gone, DomainProof.FILE: down}
    assert best(findings, DomainProof.TXT) == (DomainProof.TXT, gone)
    assert best(findings, DomainProof.FILE) == (DomainProof.FILE, down)
    assert best(findings, None) == (DomainProof.TXT, gone)
    assert best({DomainProof.TXT: gone, DomainProof.CNAME: PROVEN}, DomainProof.TXT) == (
        DomainProof.CNAME,
        PROVEN,
    )
