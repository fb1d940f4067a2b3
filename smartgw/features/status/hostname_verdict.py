"""Decides whether a hostname is live, from its ownership, routing, certificate and app.

Each check returns a `Status`, and `combine` picks the one that matters most. Times are Unix
seconds.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, cast

from smartgw.control.live_status import LiveState, Reader, Status
from smartgw.features.certificates.advice import advise
from smartgw.features.certificates.coverage import Coverage, sentence
from smartgw.features.certificates.data.validity import format_time
from smartgw.features.certificates.probes.findings import CDN_FIXES
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.domains import hints
from smartgw.features.domains.lifecycle import ENDED_STATES, GRACE_SECONDS, ClaimState
from smartgw.features.domains.names import proof_domain
from smartgw.features.domains.proofs import ProofFailure, cname_target
from smartgw.features.domains.records import DomainClaim
from smartgw.telemetry.status_reasons import OwnershipReason, RoutingReason
from smartgw_dns.dns_answer import NO_PUBLIC_ADDRESS
from smartgw_dns.public_suffixes import registered_domain
lazy from smartgw_certs.trust import Trust

ORDER_SECONDS: Final = 300.0
"""How long a first certificate may take before it counts as missing."""
_ROUTING_TEXTS: Final = {
    "no_address": "The name has no address in DNS",
    "resolver_failed": "DNS lookups of the name fail",
    "wrong_address": "The name points to a different server",
    "stray_address": "The name has an extra address that is not a gateway's",
    "unreachable": "No gateway answers at the name's addresses",
}
_RESUME: Final = "To serve it again, resume the domain."
ROUTING_REASONS: Final = frozenset((*_ROUTING_TEXTS, *CDN_FIXES))


def live_since(since: float) -> Status:
    """Return the status of a check that passes."""
    return Status(state=LiveState.LIVE, message="Visitors can reach this name.", since=since)


def combine(*checks: Status) -> Status:
    """Return the first check that is not live, or else the first that is degraded."""
    worst = min(checks, key=lambda check: (check.live, check.state is LiveState.LIVE))
    return worst if worst.reason else live_since(max(check.since for check in checks))


def following(previous: Status | None, status: Status, now: float) -> Status:
    """Correct `since`, which the records do not always reveal, using the previous status."""
    if previous is None:
        return status
    if (previous.state, previous.reason) == (status.state, status.reason):
        since = previous.since
    else:
        since = status.since if status.since > previous.since else now
    return status if since == status.since else replace(status, since=since)


def check_ownership(
    claim: DomainClaim,
    *,
    base: str,
    quorum: int,
    held_by_other: bool,
    is_movable: bool = False,
    shared_token: str = "",
    can_delegate: bool = False,
) -> Status:
    """Check a claim.

    Args:
        base: The first base domain.
        quorum: `domains.quorum`.
        is_movable: Whether an app of the same tenant serves the domain and can hand it over.
        shared_token, can_delegate: See `hints.expected_records`.
    """
    if claim.paused and claim.served:
        return Status(
            state=LiveState.DOWN,
            reason="domain_paused",
            message="The domain is paused.",
            next_step=sentence(f"resume the domain, or {hints.ASK_SUPPORT}"),
            tenant_step=_RESUME,
            operator_step=_RESUME,
            since=claim.since,
        )
    if claim.state is ClaimState.ACTIVE:
        return live_since(claim.since)
    state, own_step = LiveState.PENDING, None
    if claim.state in ENDED_STATES:
        state = LiveState.DOWN
        reason, message, step = _ended_claim(claim, held_by_other=held_by_other)
    elif claim.state is ClaimState.PROVEN and claim.mapped:
        reason = "domain_taken"
        message = "Ownership is proven, but another app has the domain."
        step = "Delete the other app's verification records from DNS, and add the domain again."
    elif claim.state is ClaimState.PROVEN:
        reason = "domain_unmapped"
        message = "Ownership is proven, but the domain is not mapped to the app."
        step = sentence(f"wait for the platform to connect the domain, and {hints.ASK_SUPPORT}")
        own_step = "To serve it, resume the domain."
    else:
        records = _proof_records(claim, base, shared_token, can_delegate=can_delegate)
        reason, why, step = _missing_proof(claim, records, quorum)
        message = f"Ownership is not proven: {why}."
        if claim.state is ClaimState.FAILING:
            state = LiveState.DEGRADED
            reason = "ownership_failing"
            deadline = format_time(claim.since + GRACE_SECONDS)
            message = (
                f"The domain is served only until {deadline}, because its proof is gone: {why}."
            )
        elif claim.state is ClaimState.MOVED:
            state = LiveState.DOWN
            reason = "ownership_lost"
    if is_movable and claim.mapped:
        # The records in DNS are that app's, so they are not a mistake.
        reason = "domain_taken"
        message = "Another app of the same tenant serves the domain."
        alternative = step[:1].lower() + step[1:]
        step = f"Move the domain from that app, which needs no DNS change, or {alternative}"
    return Status(
        state=state,
        reason=reason,
        message=message,
        next_step=step,
        tenant_step=own_step,
        operator_step=own_step,
        since=claim.since,
    )


def _ended_claim(claim: DomainClaim, *, held_by_other: bool) -> tuple[OwnershipReason, str, str]:
    """Return the reason, message and next step."""
    if claim.taken or (held_by_other and claim.proof is not None):
        message = "Another app has since proven the domain."
        return "domain_taken", message, "Add the domain again to get it back."
    step = "Add the domain again. Its records stay the same for 30 days."
    if not claim.token:
        step = "Add the domain again, and create the new records that it then shows."
    if claim.state is ClaimState.EXPIRED:
        return "domain_expired", "Ownership was not proven within 7 days.", step
    return "domain_released", "The domain was removed.", step


def _zone_of(claim: DomainClaim) -> str:
    return claim.zone or registered_domain(proof_domain(claim.domain))


def _proof_records(
    claim: DomainClaim, base: str, shared_token: str, *, can_delegate: bool
) -> Sequence[hints.ProofRecord]:
    zone = _zone_of(claim)
    return hints.expected_records(
        claim.domain, claim.app_id, claim.token, base, zone, shared_token, can_delegate=can_delegate
    )


def _missing_proof(
    claim: DomainClaim, records: Sequence[hints.ProofRecord], quorum: int
) -> tuple[OwnershipReason, str, str]:
    """Return the reason, a phrase that explains it, and the next step."""
    failed = {cluster: check for cluster, check in claim.checks if check.finding.reason}
    verified = [cluster for cluster, _ in claim.checks if cluster not in failed]
    if not claim.checks:
        return "ownership_pending", "it has not been checked yet", "Create the domain's records."
    if not failed:
        why = f"verified by {len(verified)} cluster(s), but {quorum} are required"
        return "ownership_pending", why, "Wait for the other clusters."
    check = next(iter(failed.values()))
    why, fix = hints.hint(
        check.finding, check.proof, records, is_new=claim.state is ClaimState.PENDING
    )
    if verified:
        # After a DNS fix, one cluster sees the change before the others.
        why = f"verified by {' and '.join(verified)}, but not yet by {' and '.join(failed)}: {why}"
    is_waiting = check.finding.reason in (
        ProofFailure.NOT_FOUND,
        ProofFailure.STALE_CACHE,
        ProofFailure.GATEWAY_RESOLVER,
    )
    # No period is added, because the step may end with a value to copy.
    step = fix[:1].upper() + fix[1:]
    return "ownership_pending" if is_waiting else "ownership_incorrect", why, step


def ownership_for_operator(status: Status, claim: DomainClaim) -> Status | None:
    """Return an ownership status with the operator's fix, or None if the operator has none."""
    if status.reason in (None, "domain_taken") or claim.state in ENDED_STATES:
        return None
    for _, check in claim.checks:
        if check.finding.reason is ProofFailure.GATEWAY_RESOLVER:
            return replace(status, next_step=sentence(advise(check.finding.reason).fix or ""))
        if check.finding.seen == NO_PUBLIC_ADDRESS:
            step = "If the name servers are private, allow them in domains.private_networks."
            return replace(status, next_step=step)
    return None


def is_without_tls(coverage: Coverage | None) -> bool:
    """Return whether a hostname has no certificate, and none is going to be ordered."""
    return coverage is None or not (coverage.managed or coverage.not_after or coverage.key_error)


def check_routing(
    routing: Routing, coverage: Coverage | None, now: float, *, for_operator: bool = True
) -> Status:
    """Check where a hostname leads. `coverage` is None if the gateways do not terminate TLS."""
    is_invalid = coverage is not None and coverage.not_after and not coverage.is_valid(now)
    # A CDN that rejects an invalid certificate is only a symptom.
    if not routing.failure or (routing.failure == "cdn_strict" and is_invalid):
        return live_since(routing.since)
    was_live = routing.ever_reached
    if coverage is not None:
        was_live = bool(coverage.issued_at or (was_live and coverage.not_after))
    state = LiveState.DOWN if was_live else LiveState.PENDING
    text = _ROUTING_TEXTS.get(routing.failure, "The CDN does not deliver requests")
    if routing.failure == "stray_address":
        state = LiveState.DEGRADED
    elif routing.reached:
        # A client that gets a wrong response does not try the other addresses.
        text = "Only some of the name's addresses lead to the gateways"
    fix = advise(routing.failure, for_operator=for_operator).fix
    return Status(
        state=state,
        reason=cast(RoutingReason, routing.failure),
        message=f"{text} ({routing.detail})." if routing.detail else f"{text}.",
        next_step=sentence(fix or "check the CDN's settings"),
        since=routing.since,
    )


def with_dns_step(status: Status, claim: DomainClaim, *, base: str, shared_token: str) -> Status:
    """Replace the general DNS advice of `check_routing` with the domain's own record."""
    if status.reason not in ("no_address", "wrong_address"):
        return status
    target = cname_target(shared_token or claim.token, base)
    step = hints.routing_step(claim.domain, _zone_of(claim), target)
    if status.reason == "wrong_address":
        step += " If that server is your CDN, make it forward the Host header and /.well-known/."
    return replace(status, next_step=step)


def with_delegation_step(
    status: Status, claim: DomainClaim, *, base: str, can_delegate: bool
) -> Status:
    """Replace the general advice for a wildcard without a DNS challenge with its own record."""
    step = hints.certificate_step(_proof_records(claim, base, "", can_delegate=can_delegate))
    return replace(status, next_step=sentence(step))


def for_domain_owner(serving: Status) -> Status:
    """Return an app's status with a next step for someone who has only a domain."""
    if not serving.reason:
        return serving
    return replace(
        serving,
        next_step=sentence(hints.PLATFORM_FAULT),
        tenant_step=serving.step_for(Reader.TENANT),
        operator_step=serving.step_for(Reader.OPERATOR),
    )


def internal_app(since: float) -> Status:
    """Return the status of a domain whose app is not public."""
    step = "Make the app public in its settings, or move the domain to another app."
    return Status(
        state=LiveState.DOWN,
        reason="app_internal",
        message="The app is internal, so it is not served to visitors.",
        next_step=sentence(hints.PLATFORM_FAULT),
        tenant_step=step,
        operator_step=step,
        since=since,
    )


def awaiting_probe(since: float) -> Status:
    """Return the status of a new domain until its first probe ends."""
    return Status(
        state=LiveState.PENDING,
        reason="probe_pending",
        message="The gateways are checking where the name leads.",
        next_step="Wait a few seconds.",
        since=since,
    )


def _fails_in_browsers(trust: Trust, routing: Routing) -> bool:
    if routing.proxied:
        return False  # visitors get the CDN's certificate, and the CDN has accepted ours
    return trust.is_rejected or (trust.needs_cdn and routing.reached)


def check_certificate(
    coverage: Coverage, routing: Routing, *, added: float, now: float, for_operator: bool = False
) -> Status:
    """Check a hostname's certificate. `added` is when the gateways began to serve the name."""
    if coverage.trust and coverage.is_valid(now) and _fails_in_browsers(coverage.trust, routing):
        return Status(
            state=LiveState.DOWN,
            reason="certificate_untrusted",
            message=f"Browsers reject the connection, because {coverage.trust.problem}.",
            next_step=sentence(coverage.trust.fix),
            since=min(now, max(added, coverage.not_before)),
        )
    if coverage.is_current(now):
        return live_since(min(now, coverage.issued_at or coverage.not_before))
    reason, text = coverage.condition(now)
    detail, step = coverage.advice(now, for_operator=for_operator)
    state = LiveState.PENDING
    since = coverage.failing_since or added
    if coverage.is_valid(now):
        state = LiveState.DEGRADED
        since = coverage.expiring_at
    elif routing.cdn_certificate and not coverage.managed:
        return live_since(routing.since)
    elif reason != "certificate_missing":
        state = LiveState.DOWN
        since = min(coverage.not_after or now, now)
    elif coverage.managed and not coverage.error and now < added + ORDER_SECONDS:
        reason = "certificate_pending"
        text = "The certificate is being ordered"
        step = "Wait for the order, which usually takes less than a minute."
    return Status(
        state=LiveState.DEGRADED if routing.cdn_certificate else state,
        reason=reason,
        message=f"{text}{detail}.",
        next_step=step,
        since=since,
    )
