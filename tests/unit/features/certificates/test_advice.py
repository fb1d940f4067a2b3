"""What the operator and a domain's owner read about a failed order."""

import re

import pytest

from smartgw.control.live_status import LiveState, Status
from smartgw.features.certificates.advice import FIXES
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.status.hostname_verdict import check_certificate, for_domain_owner
from smartgw_certs.trust import Audience, Trust


def advice(reason: str, *, for_operator: bool = False) -> str:
    coverage = Coverage(managed=True, error=reason, next_attempt=3_600)
    status = check_certificate(coverage, Routing(), added=0, now=1, for_operator=for_operator)
    assert status.message.endswith("next attempt at 1970-01-01 01:00 UTC.")
    return f"{status.message} {status.next_step}"


@pytest.mark.parametrize(
    ("reason", "fix"),
    [
        ("dns_provider: the account SECRET may not edit the zone", "on the platform's side"),
        ("caa: accounturi must be SECRET", "CAA records"),
        ("cdn_strict: SECRET", "Always Use HTTPS"),
        ("the CA cannot be reached (SECRET: refused)", "on the platform's side"),
        ("no_challenge: SECRET", "_acme-challenge CNAME record"),
    ],
)
def test_only_the_operator_reads_details_about_the_platform(reason: str, fix: str) -> None:
    assert "SECRET" not in advice(reason)
    assert fix in advice(reason)
    assert "SECRET" in advice(reason, for_operator=True)
    assert "the operator" not in advice(reason, for_operator=True)


def test_a_name_that_cannot_be_validated_can_get_an_upload() -> None:
    assert "smartgw certs upload" in advice("no_challenge", for_operator=True)


@pytest.mark.parametrize(
    "reason",
    ["http_unreachable: 2001:db8::1: network is unreachable", "unauthorized: No TXT records found"],
)
def test_the_owner_reads_what_was_observed_at_the_domain(reason: str) -> None:
    assert f"({reason.partition(': ')[2]})" in advice(reason)


@pytest.mark.parametrize("for_operator", [False, True])
@pytest.mark.parametrize("code", FIXES)
def test_every_failure_is_put_into_words(code: str, for_operator: bool) -> None:
    message = advice(code, for_operator=for_operator).partition(" UTC. ")[0]
    assert not re.search(r"_|[a-z][A-Z]|\(", message)


@pytest.mark.parametrize(
    ("lifetime", "managed", "state"),
    [(30, False, "degraded"), (30, True, "live"), (7, False, "live")],
)
def test_a_person_gets_a_week_to_replace_a_certificate(
    lifetime: int, managed: bool, state: str
) -> None:
    coverage = Coverage(not_before=1, not_after=lifetime * 86_400, managed=managed)
    now = (lifetime - 6) * 86_400
    assert check_certificate(coverage, Routing(), added=0, now=now).state == state


@pytest.mark.parametrize("for_operator", [False, True])
@pytest.mark.parametrize(
    "reason",
    [
        "unauthorized: No TXT records found",
        "the CA refused the request: unauthorized: the account is blocked",
        "connection: Timeout during connect",
        "dns: SERVFAIL",
        "resolver_failed: the lookup ended with timeout",
        "rateLimited: too many orders",
    ],
)
def test_no_record_is_blamed_without_evidence(reason: str, for_operator: bool) -> None:
    fix = advice(reason, for_operator=for_operator).partition(" UTC. ")[2].lower()
    assert not any(word in fix for word in ("remove", "record", "7 days", "address"))


@pytest.mark.parametrize(("reason", "helps"), [("connection: x", True), ("rateLimited: x", False)])
def test_the_retry_command_is_given_where_it_can_help(reason: str, helps: bool) -> None:
    coverage = Coverage(managed=True, order_name="*.example.com", error=reason, next_attempt=3_600)
    _, step = coverage.advice(1, for_operator=True)
    assert ("`smartgw certs renew '*.example.com'`" in step) is helps


@pytest.mark.parametrize(
    "coverage",
    [
        *(Coverage(managed=True, order_name="a.example", error=code) for code in (*FIXES, "new")),
        Coverage(managed=True, order_name="a.example"),
        Coverage(managed=True, key_error="encrypted with another key"),
        Coverage(),
    ],
)
def test_the_owner_is_not_told_to_do_the_operators_work(coverage: Coverage) -> None:
    _, step = coverage.advice(1, for_operator=False)
    assert not re.search(
        r"smartgw |\bacme\.\w|domains\.\w|/etc/|operator|encryption key|gateway's", step
    )
    assert "firewall" not in step or "on the platform's side" in step


@pytest.mark.parametrize(
    ("audience", "routing", "is_live"),
    [
        (Audience.NOBODY, Routing(), False),
        (Audience.NOBODY, Routing(reached=True, proxied=True), True),
        (Audience.CDN, Routing(reached=True), False),
        (Audience.CDN, Routing(reached=True, proxied=True), True),
        (Audience.PRIVATE, Routing(reached=True), True),
    ],
)
def test_a_cdn_hides_a_certificate_that_browsers_reject(
    audience: Audience, routing: Routing, is_live: bool
) -> None:
    coverage = Coverage(not_before=1, not_after=1e9, trust=Trust(audience, "problem", "fix"))
    assert check_certificate(coverage, routing, added=0, now=2).live is is_live


def test_the_owner_is_not_told_to_start_the_app() -> None:
    step = "Run `smartgw invite host`."
    status = Status(state=LiveState.DOWN, reason="no_hosts", message="", next_step=step, since=0)
    assert "contact support" in str(for_domain_owner(status).next_step)
