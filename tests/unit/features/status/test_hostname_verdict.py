"""From a probe's observations and a certificate to a status and its problems."""

from dataclasses import replace
from typing import get_args

import pytest

from smartgw.features.certificates.advice import failure_code
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.probes.findings import ProbeObservation, ProbeTicket
from smartgw.features.certificates.probes.verdict import PRIVATE_ADDRESS, Routing, evaluate_probe
from smartgw.features.domains.lifecycle import DAY, ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw.features.domains.records import ClusterCheck, DomainClaim
from smartgw.features.status import hostname_verdict as verdict
from smartgw.features.status.hostname_problems import HostnameProblems, Name, OrderFailure
from smartgw.telemetry.problem import Problem, Subject, render_finding
from smartgw.telemetry.status_reasons import RoutingReason

OWN = "93.184.216.1"
OTHER = "93.184.216.2"
TICKET = ProbeTicket("shop.example.org", "nonce", 1, "sha", https=True, port=443)
ANSWER = ProbeObservation(OWN, status=200, gateway="east/gw-1", generation=1, served=True)
THROUGH_CDN = replace(ANSWER, address=OTHER, between=("Server: cdn",))
NO_IPV6 = ProbeObservation("2001:db8::1", "network is unreachable")
ISSUED = Coverage(not_before=1, not_after=90 * DAY, issued_at=1, managed=True)


def summary(routing: Routing, coverage: Coverage = ISSUED, day: int = 1) -> str:
    status = verdict.combine(
        verdict.check_routing(routing, coverage, day * DAY),
        verdict.check_certificate(coverage, routing, added=0, now=day * DAY),
    )
    return f"{status.state} {status.reason}"


def rendered(problems: HostnameProblems) -> list[Problem]:
    return [render_finding(item, Subject("gateway", "gw-1")) for item in problems.findings()]


@pytest.mark.parametrize(
    ("observations", "hairpins", "expected"),
    [
        ([ANSWER], False, "live None"),
        ([THROUGH_CDN], False, "live None"),
        ([ProbeObservation(OWN, "connection refused")], False, "live None"),
        ([ProbeObservation(OWN, status=401)], False, "live None"),
        ([ProbeObservation(OWN, "connection refused")], True, "down unreachable"),
        ([ProbeObservation(OTHER, "connection refused")], False, "down unreachable"),
        ([ProbeObservation(OWN, status=429, refused=True)], True, "live None"),
        ([ProbeObservation(OWN, status=503, refused=True)], True, "live None"),
        ([ProbeObservation(OWN, status=429)], True, "down wrong_address"),
        ([ProbeObservation(OWN, status=404, refused=True)], True, "down wrong_address"),
        ([ProbeObservation(OTHER, status=429, refused=True)], True, "down wrong_address"),
        ([NO_IPV6], True, "live None"),
        ([ProbeObservation("10.0.0.1", PRIVATE_ADDRESS)], False, "down unreachable"),
        ([ProbeObservation(OTHER, status=404)], False, "down wrong_address"),
        ([ANSWER, ProbeObservation(OTHER, "connection refused")], True, "degraded stray_address"),
        ([replace(ANSWER, address=OTHER), ProbeObservation(OWN, "timed out")], True, "live None"),
        ([ANSWER, NO_IPV6], True, "degraded stray_address"),
        ([THROUGH_CDN, NO_IPV6], True, "live None"),
        (
            [ANSWER, ProbeObservation(OTHER, "TLS handshake failed", tls_failed=True)],
            True,
            "down wrong_address",
        ),
        ([ANSWER, ProbeObservation(OTHER, status=404)], True, "down wrong_address"),
        ([replace(THROUGH_CDN, needs_https=True)], False, "down cdn_redirect_loop"),
        ([replace(THROUGH_CDN, served=False, needs_sni=True)], False, "down cdn_sni"),
    ],
)
def test_only_what_visitors_would_see_counts(
    observations: list[ProbeObservation], hairpins: bool, expected: str
) -> None:
    routing = evaluate_probe(TICKET, observations, own_addresses={OWN}, hairpins=hairpins)
    assert summary(routing) == expected


def test_the_life_of_a_certificate() -> None:
    none = Coverage(managed=True)
    assert summary(Routing(failure="no_address"), none) == "pending no_address"
    assert summary(Routing(), none, day=0) == "pending certificate_pending"
    assert summary(Routing(), none) == "pending certificate_missing"
    assert summary(Routing(), replace(none, error="caa"), day=0) == "pending certificate_missing"
    assert summary(Routing(), replace(ISSUED, not_before=90), day=0) == "live None"
    from_the_future = replace(ISSUED, not_before=DAY)
    assert summary(Routing(), from_the_future, day=0) == "down certificate_not_yet_valid"
    assert summary(Routing(), replace(ISSUED, key_error="corrupt")) == "down certificate_unreadable"
    assert summary(Routing(), day=80) == "degraded certificate_expiring"
    assert summary(Routing(), day=91) == "down certificate_expired"
    assert summary(Routing(failure="cdn_strict"), day=91) == "down certificate_expired"
    assert summary(Routing(cdn_certificate=True), day=91) == "degraded certificate_expired"


def problems_of_claims(state: ClaimState, failure: ProofFailure) -> list[Problem]:
    check = ClusterCheck(0, DomainProof.TXT, ProofFinding(ProofVerdict.GONE, failure, "typo"))
    problems = HostnameProblems()
    for domain in "a.test", "b.test", "c.test", "d.test":
        claim = DomainClaim(domain, "shop", "a" * 32, state, True, 0, 0, checks=(("east", check),))
        status = verdict.check_ownership(claim, base="apps.test", quorum=1, held_by_other=False)
        problems.update(Name(domain, "shop"), status, is_domain=True)
    return rendered(problems)


@pytest.mark.parametrize(
    ("domain", "ownership_step", "routing_step"),
    [
        (
            "www.example.org",
            "If the name has visitors or a CDN, keep its records",
            "set CNAME www to",
        ),
        ("example.org", "Set TXT _smartgw-challenge to", "records of @ with those of"),
    ],
)
def test_next_steps_name_the_record(domain: str, ownership_step: str, routing_step: str) -> None:
    """The domain still has the address of its previous server."""
    finding = ProofFinding(ProofVerdict.GONE, ProofFailure.NO_CNAME)
    checks = (("east", ClusterCheck(proof=DomainProof.CNAME, finding=finding, at=0)),)
    claim = DomainClaim(domain, "shop", "a" * 32, ClaimState.PENDING, True, 0, 0, checks=checks)
    status = verdict.check_ownership(
        claim, base="apps.test", quorum=1, held_by_other=False, shared_token="shared"
    )
    assert str(status.next_step).startswith(ownership_step)
    assert ("delete them and set CNAME www to shared." in str(status.next_step)) == (
        "www" in domain
    )

    status = verdict.check_routing(Routing(failure="wrong_address"), ISSUED, DAY)
    status = verdict.with_dns_step(status, claim, base="apps.test", shared_token="shared")
    assert f"{routing_step} shared.verify.apps.test" in str(status.next_step)


def test_typos_are_one_notice_and_new_claims_are_none() -> None:
    assert problems_of_claims(ClaimState.PENDING, ProofFailure.NOT_FOUND) == []
    (problem,) = problems_of_claims(ClaimState.PENDING, ProofFailure.WRONG_NAME)
    assert problem.severity == "info"
    assert "4 hostnames (a.test, b.test, c.test, ...)" in problem.message
    assert problem.next.startswith("a.test: Delete it, and set TXT ")


def test_a_lost_proof_is_reported_with_its_deadline() -> None:
    (problem,) = problems_of_claims(ClaimState.FAILING, ProofFailure.NOT_FOUND)
    assert (problem.id, problem.severity) == ("hostname_misconfigured", "warning")
    assert "until 1970-01-08 00:00 UTC" in problem.message


@pytest.mark.parametrize(("is_domain", "severity"), [(True, "warning"), (False, "critical")])
def test_a_customer_who_leaves_pages_nobody(is_domain: bool, severity: str) -> None:
    problems = HostnameProblems()
    status = verdict.check_routing(Routing(failure="no_address"), ISSUED, DAY)
    problems.update(Name("a.test", "shop"), status, is_domain=is_domain)
    assert [problem.severity for problem in rendered(problems)] == [severity]
    problems.update(Name("a.test", "shop"), None)
    assert rendered(problems) == []


def test_each_cause_of_missing_certificates_is_its_own_problem() -> None:
    problems = HostnameProblems()
    for hostname, error in (("a.test", "limits"), ("b.test", "dns_provider: SECRET")):
        coverage = Coverage(managed=True, error=error)
        status, for_operator = (
            verdict.check_certificate(coverage, Routing(), added=0, now=0, for_operator=flag)
            for flag in (False, True)
        )
        order = OrderFailure(failure_code(error), for_operator)
        problems.update(Name(hostname, "shop"), status, order=order)
    limited, failed = rendered(problems)
    assert "wildcard" in limited.next
    assert "SECRET" in failed.message
    assert "SECRET" not in repr([*problems.findings_for("shop".__eq__)])


def test_a_foreign_server_is_no_evidence_of_hairpin_nat() -> None:
    """Otherwise, one customer who relays a probe could get all names reported as down."""
    for address, expected in ((OWN, True), (OTHER, False)):
        answer = replace(ANSWER, address=address)
        routing = evaluate_probe(TICKET, [answer], own_addresses={OWN}, hairpins=False)
        assert routing.hairpins is expected


def test_the_api_declares_every_routing_reason() -> None:
    assert set(get_args(RoutingReason)) == verdict.ROUTING_REASONS
