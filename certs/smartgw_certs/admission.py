"""Decides whether a gateway may start or continue a certificate order.

Each step of an order is a compare-and-swap write against the previous step's revision, so a gateway
that was suspended cannot write after another gateway has taken over.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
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
    INTERNAL_ERROR = "internal error"


@dataclass(frozen=True, slots=True)
class OrderCandidate:
    """A domain that may need a certificate.

    Attributes:
        served: Whether the gateway serves the domain.
        next_at: The result of `schedule.next_attempt`, in Unix seconds.
        written: The time of the lease holder's last write, or None if no order is in progress.
    """

    domain: str
    served: bool
    retired: bool
    next_at: float
    written: float | None = None


def choose_challenges(
    domain: str, *, usable_types: Collection[str], caa: Collection[str]
) -> list[ChallengeType] | Obstacle:
    """Return the challenge types that can validate a domain, best first, or why there is none.

    Args:
        usable_types: The challenge types that passed the preflight checks.
        caa: The challenge types that the CAA records allow.
    """
    usable = [
        challenge_type
        for challenge_type in ChallengeType
        if challenge_type in usable_types and can_validate(challenge_type, domain)
    ]
    if not usable:
        return Obstacle.NO_CHALLENGE
    return [challenge_type for challenge_type in usable if challenge_type in caa] or Obstacle.CAA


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
