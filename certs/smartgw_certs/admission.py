"""Decides whether a gateway may start or continue a certificate order.

Each step of an order is a compare-and-swap write against the previous step's revision, so a gateway
that was suspended cannot write after another gateway has taken over.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw_certs.selection import Certificate

LEASE_RENEW_SECONDS: Final = 20.0
"""How often the lease holder renews its lease, in seconds."""
LEASE_TTL_SECONDS: Final = 60.0
"""Seconds without a write after which another gateway may take over the order."""


def is_held(written: float | None, now: float) -> bool:
    """Return whether a gateway holds the lease on an order.

    `written` is the time of the holder's last write, or None if no order is in progress.
    """
    return written is not None and now - written < LEASE_TTL_SECONDS


WILDCARD: Final = "*."


class ChallengeType(StrEnum):
    """The ACME challenge types, in order of preference."""

    DNS_PERSIST = "dns-persist-01"
    DNS = "dns-01"
    HTTP = "http-01"


class Obstacle(StrEnum):
    """The reasons for not placing an order. The first matching reason is reported."""

    OFF = "off"
    NOT_SERVED = "not_served"
    RETIRED = "retired"
    COVERED = "covered"
    NOT_YET = "not_yet"
    BUSY = "busy"
    NO_CHALLENGE = "no_challenge"
    CAA = "caa"
    LIMITS = "limits"


@dataclass(frozen=True, slots=True)
class RateLimitUsage:
    """Usage counted against the CA's rate limits.

    Attributes:
        orders: New orders in the last 3 hours.
        per_domain: Certificates issued for the registered domain in the last 7 days.
        per_name: Certificates issued for this exact name in the last 7 days.
        per_tenant: How many of `orders` were placed by the domain's tenant.
    """

    orders: int = 0
    per_domain: int = 0
    per_name: int = 0
    per_tenant: int = 0


LIMITS: Final = RateLimitUsage(300, 50, 5)
"""The Let's Encrypt rate limits. The last 20% is reserved for manual orders."""


@dataclass(frozen=True, slots=True)
class OrderCandidate:
    """A domain that may need a certificate.

    Attributes:
        served: Whether the gateway serves the domain.
        next_at: The result of `schedule.next_attempt`, in Unix seconds.
        written: The time of the lease holder's last write, or None if no order is in progress.
        renews: Whether this is a renewal within the suggested window, which is not rate limited.
    """

    domain: str
    served: bool
    retired: bool
    next_at: float
    written: float | None = None
    renews: bool = False


def admit(
    candidate: OrderCandidate,
    now: float,
    *,
    enabled: bool,
    others: Iterable[Certificate],
    usable_types: Collection[str],
    caa: Collection[str],
    usage: RateLimitUsage,
) -> ChallengeType | Obstacle:
    """Return the challenge type to use for the domain, or the reason not to order.

    Args:
        others: Certificates that are renewed separately and may already cover the domain.
        usable_types: The challenge types that passed the preflight checks.
        caa: The challenge types that the CAA records allow.
    """
    if reason := skip_reason(candidate, now, enabled=enabled, others=others):
        return reason
    challenge_types = [
        challenge_type
        for challenge_type in ChallengeType
        if challenge_type in usable_types and can_validate(challenge_type, candidate.domain)
    ]
    if not challenge_types:
        return Obstacle.NO_CHALLENGE
    allowed = next(
        (challenge_type for challenge_type in challenge_types if challenge_type in caa), None
    )
    if allowed is None:
        return Obstacle.CAA
    return Obstacle.LIMITS if limits_exhausted(usage) and not candidate.renews else allowed


def skip_reason(
    candidate: OrderCandidate, now: float, *, enabled: bool, others: Iterable[Certificate]
) -> Obstacle | None:
    """Return a reason not to order that applies to all challenge types, or None."""
    if not enabled:
        return Obstacle.OFF
    if not candidate.served:
        return Obstacle.NOT_SERVED
    if candidate.retired:
        return Obstacle.RETIRED
    if any(_covers(other, candidate.domain, now) for other in others):
        return Obstacle.COVERED
    if now < candidate.next_at:
        return Obstacle.NOT_YET
    return Obstacle.BUSY if is_held(candidate.written, now) else None


def can_validate(challenge_type: ChallengeType, domain: str) -> bool:
    """Return whether a challenge type can validate a domain. HTTP cannot validate wildcards."""
    return challenge_type is not ChallengeType.HTTP or not domain.startswith(WILDCARD)


def _covers(other: Certificate, domain: str, now: float) -> bool:
    """Return whether a certificate covers the domain and has at least 1/6 of its lifetime left."""
    min_remaining = (other.not_after - other.not_before) / 6
    if not other.not_before <= now <= other.not_after - min_remaining:
        return False
    return domain in other.names if domain.startswith(WILDCARD) else other.covers(domain)


def shared_domain_usage(certificates: Mapping[str, int], tenant: str) -> int:
    """Return a tenant's `per_domain` usage, given the certificates of all who share the domain.

    The tenant's own certificates count twice, so it gets at most half of what the others have left.
    Another tenant counts with at most half of the allowance: it can exceed that only with
    renewals, which the CA exempts. The empty tenant is the platform, which has no share.
    """
    share = 2 * LIMITS.per_domain // 5
    usage = certificates.get("", 0)
    for other, count in certificates.items():
        if other:
            usage += 2 * count if other == tenant else min(count, share)
    return usage


def with_reserve(usage: RateLimitUsage) -> RateLimitUsage:
    """Return the usage for an order that may take half of the registered domain's reserve."""
    return replace(usage, per_domain=max(0, usage.per_domain - LIMITS.per_domain // 10))


def limits_exhausted(usage: RateLimitUsage) -> bool:
    """Return whether the CA's rate limits leave no room for another new certificate."""
    # The tenant's own orders count twice, which reserves part of the limit for other tenants.
    counts = (
        (usage.orders + usage.per_tenant, LIMITS.orders),
        (usage.per_domain, LIMITS.per_domain),
        (usage.per_name, LIMITS.per_name),
    )
    return any(5 * count >= 4 * limit for count, limit in counts)
