"""Tests custom domain rules that the case files in tests/data/domains do not cover."""

import pytest

from smartgw.features.domains.names import canonical_domain
from smartgw.features.domains.proofs import (
    PROVEN,
    AliasCheck,
    DomainProof,
    FileCheck,
    HttpAnswer,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
    combine_verdicts,
    decisive_finding,
    detect_misplaced,
    evaluate_resolver,
    evaluate_servers,
    file_content,
    possible_proofs,
    proof_file,
    wrong_names,
)
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.public_suffixes import is_public_suffix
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


def gone(reason: ProofFailure, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.GONE, reason, seen)


def unclear(reason: ProofFailure, seen: str = "") -> ProofFinding:
    return ProofFinding(ProofVerdict.UNCLEAR, reason, seen)


def test_a_wildcard_needs_a_proof_that_covers_all_of_its_names() -> None:
    dns_only = (DomainProof.TXT, DomainProof.DELEGATION)
    assert possible_proofs("*.example.com", shared=True) == dns_only
    assert possible_proofs("example.com", shared=True) == tuple(DomainProof)
    assert set(possible_proofs("example.com")) == set(DomainProof) - {DomainProof.SHARED}


def test_a_misplaced_record_is_looked_for_only_within_the_zone() -> None:
    assert wrong_names("example.com", "example.com", DomainProof.DELEGATION) == (
        "_acme-challenge.example.com.example.com",
        "example.com",
    )


@pytest.mark.parametrize("text", [VALUE, b'"' + VALUE + b'"', VALUE.replace(b"=", b" = ")])
def test_a_misplaced_record_is_found_even_if_it_is_also_altered(text: bytes) -> None:
    texts = {"example.com": [b"v=spf1 \xff"], "shop.example.com": [text]}
    found = detect_misplaced(TOKEN, gone(ProofFailure.NOT_FOUND), texts)
    assert found == gone(ProofFailure.WRONG_NAME, "shop.example.com")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (VALUE + b"\n", gone(ProofFailure.ALTERED, f"{VALUE.decode()}\\n")),
        (b"smartgw-verify=\xff", gone(ProofFailure.OTHER_VALUE, "smartgw-verify=\\ufffd")),
        (VALUE + b"x" * 300, gone(ProofFailure.OTHER_VALUE, VALUE.decode().ljust(200, "x"))),
    ],
)
def test_a_wrong_record_is_shown_escaped_and_truncated(text: bytes, expected: ProofFinding) -> None:
    assert evaluate_servers(TOKEN, {"a": DnsAnswer(texts=(text,))}) == expected


def test_the_servers_that_lack_the_record_are_named() -> None:
    answers = {"c": DnsAnswer(), "b": DnsAnswer(texts=(VALUE,)), "a": DnsAnswer()}
    assert evaluate_servers(TOKEN, answers) == unclear(ProofFailure.NOT_PROPAGATED, "a, c")


@pytest.mark.parametrize(
    ("rcode", "without_checks", "reason"),
    [
        ("SERVFAIL", "NXDOMAIN", ProofFailure.DNSSEC_BOGUS),
        ("SERVFAIL", "SERVFAIL", ProofFailure.NO_ANSWER),
        ("REFUSED", "NOERROR", ProofFailure.NO_ANSWER),
    ],
)
def test_dnssec_is_blamed_only_if_the_name_resolves_without_it(
    rcode: str, without_checks: str, reason: ProofFailure
) -> None:
    answer = DnsAnswer(rcode, without_checks=without_checks)
    assert evaluate_resolver(TOKEN, answer) == unclear(reason, rcode)


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([DnsAnswer()], gone(ProofFailure.NOT_FOUND)),
        ([DnsAnswer("REFUSED")], unclear(ProofFailure.NO_ANSWER, "example.com")),
        ([DnsAnswer(target="cdn.test"), DnsAnswer()], gone(ProofFailure.OTHER_VALUE, "cdn.test")),
        ([DnsAnswer(target="example.com")], gone(ProofFailure.LOOP, "example.com")),
        (
            [DnsAnswer(target=f"shop.{domain_cases.BASE}")],
            gone(ProofFailure.SHARED_TARGET, f"shop.{domain_cases.BASE}"),
        ),
    ],
)
def test_a_failed_alias_names_where_the_chain_ended(
    answers: list[DnsAnswer], expected: ProofFinding
) -> None:
    check = AliasCheck("example.com", [], domain_cases.RESERVED)
    assert [check.feed({"a": answer}) for answer in answers][-1] == expected


def test_the_file_is_fetched_from_the_domain_and_its_redirects() -> None:
    check = proof_file("example.com", TOKEN, "shop")
    assert check.url == f"http://example.com/.well-known/smartgw-challenge/{TOKEN}"
    assert check.status == 0
    assert check.feed(HttpAnswer(301, "https://example.com/files/a")) is None
    assert check.feed(HttpAnswer(302, "b")) is None
    assert check.url == "https://example.com/files/b"
    assert check.feed(HttpAnswer(fault="reset")) == unclear(ProofFailure.HTTP_UNREACHABLE, "reset")
    assert check.status == 302
    assert FileCheck("example.com", "/a", "", port=5002).url == "http://example.com:5002/a"


@pytest.mark.parametrize("location", ["/a b", "/a\r\nHost:other", "/\u00e9", "/\\other.example"])
def test_a_redirect_that_could_alter_the_request_is_not_followed(location: str) -> None:
    found = proof_file("example.com", TOKEN, "shop").feed(HttpAnswer(302, location))
    escaped = location.encode("unicode_escape").decode()
    assert found == gone(ProofFailure.HTTP_ANSWER, f"redirect to {escaped}")


def test_a_redirect_that_cannot_be_parsed_is_not_followed() -> None:
    location = "http://example.com:port/".ljust(300, "x")
    found = proof_file("example.com", TOKEN, "shop").feed(HttpAnswer(302, location))
    assert found == gone(ProofFailure.HTTP_ANSWER, f"redirect to {location[:200]}")


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (HttpAnswer(499), gone(ProofFailure.HTTP_ANSWER, "499")),
        (HttpAnswer(500), unclear(ProofFailure.HTTP_UNREACHABLE, "500")),
        (HttpAnswer(refused="10.0.0.1"), gone(ProofFailure.ADDRESS_REFUSED, "10.0.0.1")),
        (HttpAnswer(200, body=file_content(TOKEN, "shop").encode().ljust(1_024)), PROVEN),
        (
            HttpAnswer(200, body=b"\n" + TOKEN.encode()),
            gone(ProofFailure.HTTP_ANSWER, "200 with different content"),
        ),
        (
            HttpAnswer(200, body=b"Welcome"),
            gone(ProofFailure.HTTP_ANSWER, "200 with an unrelated page"),
        ),
    ],
)
def test_the_response_for_the_file_is_reported(answer: HttpAnswer, expected: ProofFinding) -> None:
    assert proof_file("example.com", TOKEN, "shop").feed(answer) == expected


def test_a_former_proof_that_was_not_checked_does_not_decide() -> None:
    findings = {DomainProof.TXT: gone(ProofFailure.NOT_FOUND)}
    assert decisive_finding(findings, DomainProof.FILE) == (DomainProof.TXT, *findings.values())


def test_a_tie_between_clusters_proves_nothing() -> None:
    assert combine_verdicts([ProofVerdict.PROVEN, ProofVerdict.GONE], 1) is ProofVerdict.UNCLEAR
