"""Tests custom domain rules that the case files in tests/data/domains do not cover."""

import pytest

from smartgw.features.domains.names import canonical_domain
from smartgw.features.domains.proofs import (
    PROVEN,
    AliasCheck,
    DomainProof,
    HttpAnswer,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
    decisive_finding,
    detect_misplaced,
    evaluate_servers,
    file_content,
    proof_file,
)
from smartgw.features.domains.public_suffixes import is_public_suffix
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.cases import domains as domain_cases
from tests.support.paths import REPO

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
VALUE = f"smartgw-verify={TOKEN}".encode()


def test_canonicalization_is_idempotent() -> None:
    """Canonicalization is idempotent."""
    for _, want, got in domain_cases.names(REPO / "tests/data/domains/names.tsv"):
        if "." in str(want):
            normalized = canonical_domain(str(got), domain_cases.RESERVED, is_public_suffix)
            assert normalized == got


def test_non_authoritative_server_is_ignored() -> None:
    """A server that refuses or is lame counts as not answering."""
    present = DnsAnswer(texts=(VALUE,))
    lame = DnsAnswer(authoritative=False)
    assert evaluate_servers(TOKEN, {"a": present, "b": lame, "c": DnsAnswer("REFUSED")}) is None
    assert evaluate_servers(TOKEN, {"a": lame}) == ProofFinding(
        ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER, "a"
    )


def test_wrong_value_is_reported_before_wrong_name() -> None:
    """The record at the right name is closer to being correct."""
    finding = evaluate_servers(TOKEN, {"a": DnsAnswer(texts=(b" " + VALUE,))})
    assert finding is not None
    assert finding.reason is ProofFailure.ALTERED
    assert detect_misplaced(TOKEN, finding, {"example.com": [VALUE]}) == finding


def test_aliases_that_servers_disagree_about_prove_nothing() -> None:
    """Disagreement is inconclusive, and the resolver must agree too."""
    target = f"{TOKEN}.verify.{domain_cases.BASE}"
    check = AliasCheck("shop.example.com", [target], domain_cases.RESERVED)
    conflicting = {"a": DnsAnswer(target=target), "b": DnsAnswer(addresses=("198.51.100.7",))}
    found = check.feed(conflicting)
    assert found is not None
    assert found.reason is ProofFailure.NOT_PROPAGATED
    assert check.feed({"a": DnsAnswer(target=target)}) == PROVEN
    assert check.confirm(DnsAnswer()).reason is ProofFailure.STALE_CACHE
    assert check.confirm(DnsAnswer("SERVFAIL", without_checks="NOERROR")).reason is (
        ProofFailure.DNSSEC_BOGUS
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
        "http://notshop.example.com/",
        "http://shop.example.com.other.example/",
        "http://[::1/",
        "http://shop.example.com:99999/",
    ],
)
def test_a_redirect_stays_at_the_host_and_its_ports(location: str) -> None:
    """Up to 3 redirects are followed, on the same host and only to ports 80 and 443."""
    check = proof_file("shop.example.com", TOKEN, "shop")
    found = check.feed(HttpAnswer(302, location))
    assert found is not None
    assert found.reason is ProofFailure.HTTP_ANSWER


@pytest.mark.parametrize("page", ["<p>{}</p>", "{} and more", "Not found: {}"])
def test_a_page_that_only_contains_the_proof_proves_nothing(page: str) -> None:
    """Anyone can post the proof in a comment on someone else's site."""
    body = page.format(file_content(TOKEN, "shop")).encode()
    found = proof_file("shop.example.com", TOKEN, "shop").feed(HttpAnswer(200, body=body))
    assert found is not None
    assert found.verdict is ProofVerdict.GONE


@pytest.mark.parametrize(
    ("answer", "txt", "reason"),
    [
        (HttpAnswer(200, body=b"token"), ProofFailure.NOT_FOUND, ProofFailure.HTTP_ANSWER),
        (HttpAnswer(200, body=b"<a href=/token>"), ProofFailure.NOT_FOUND, ProofFailure.NO_CNAME),
        (HttpAnswer(404, body=b"token"), ProofFailure.NOT_FOUND, ProofFailure.NO_CNAME),
        (HttpAnswer(200, body=b"token"), ProofFailure.ALTERED, ProofFailure.ALTERED),
    ],
)
def test_a_wrong_file_is_reported_before_missing_records(
    answer: HttpAnswer, txt: ProofFailure, reason: ProofFailure
) -> None:
    """A tenant who tried the file learns what is wrong, but an old site's page is no attempt."""
    file = proof_file("shop.example.com", "token", "shop").feed(answer)
    assert file is not None
    findings = {
        DomainProof.TXT: ProofFinding(ProofVerdict.GONE, txt),
        DomainProof.CNAME: ProofFinding(ProofVerdict.GONE, ProofFailure.NO_CNAME),
        DomainProof.FILE: file,
    }
    assert decisive_finding(findings, None)[1].reason is reason


def test_original_proof_method_decides() -> None:
    """An unreachable web server does not mask a deleted TXT record."""
    gone = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)
    down = ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.HTTP_UNREACHABLE)
    findings = {DomainProof.TXT: gone, DomainProof.FILE: down}
    assert decisive_finding(findings, DomainProof.TXT) == (DomainProof.TXT, gone)
    assert decisive_finding(findings, DomainProof.FILE) == (DomainProof.FILE, down)
    assert decisive_finding(findings, None) == (DomainProof.TXT, gone)
    assert decisive_finding(
        {DomainProof.TXT: gone, DomainProof.CNAME: PROVEN}, DomainProof.TXT
    ) == (
        DomainProof.CNAME,
        PROVEN,
    )
