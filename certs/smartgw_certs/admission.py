"""Decides whether a gateway may start or continue a certificate order (contract 9.2, 9.3).

Each step of an order is a write at the revision of the previous step. So a gateway that was
suspended can no longer write after another has taken over.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from smartgw_certs.choice import Certificate

EVERY: Final = 20.0
"""Seconds within which a holder writes again."""
LOST_AFTER: Final = 60.0
"""Seconds without a write after which another may take over."""


def is_held(written: float | None, now: float) -> bool:
    """Return whether a gateway holds an order.

    `written` is its last write, None without an order.
    """
    return written is not None and now - written < LOST_AFTER


WILDCARD: Final = "*."


class Way(StrEnum):
    """A kind of proof, best first."""

    DNS_PERSIST = "dns-persist-01"
    DNS = "dns-01"
    HTTP = "http-01"


class Obstacle(StrEnum):
    """Why there is no order. The first matching reason applies."""

    OFF = "off"
    NOT_SERVED = "not_served"
    RETIRED = "retired"
    COVERED = "covered"
    NOT_YET = "not_yet"
    BUSY = "busy"
    NO_WAY = "no_way"
    CAA = "caa"
    LIMITS = "limits"


@dataclass(frozen=True, slots=True)
class Used:
    """The used part of the authority's rate limits.

    These are new orders in 3 hours, and certificates in 7 days for the registered domain and for
    this exact name. `of_tenant` is the part of `orders` that the domain's tenant has placed.
    """

    orders: int = 0
    of_domain: int = 0
    of_name: int = 0
    of_tenant: int = 0


LIMITS: Final = Used(300, 50, 5)
"""Those of Let's Encrypt. The last fifth is left for people."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """A domain that may need a certificate.

    Attributes:
        served: the gateway serves it.
        next_at: the result of `schedule.next_attempt`, Unix seconds.
        written: last write of the gateway with an order in progress, or None.
        renews: the order is a renewal in the suggested window, which has no rate limit.
    """

    domain: str
    served: bool
    retired: bool
    next_at: float
    written: float | None = None
    renews: bool = False


def admit(
    wanted: Wanted,
    now: float,
    *,
    on: bool,
    others: Iterable[Certificate],
    open_ways: Collection[str],
    caa: Collection[str],
    used: Used,
) -> Way | Obstacle:
    """Return the proof for the domain, or why there is no order.

    Args:
        others: certificates that others renew.
        open_ways: proofs that would succeed, according to our own checks.
        caa: proofs that the CAA records allow.
    """
    if reason := unwanted(wanted, now, on=on, others=others):
        return reason
    ways = [way for way in Way if way in open_ways and may_prove(way, wanted.domain)]
    if not ways:
        return Obstacle.NO_WAY
    allowed = next((way for way in ways if way in caa), None)
    if allowed is None:
        return Obstacle.CAA
    return Obstacle.LIMITS if _exhausted(used) and not wanted.renews else allowed


def unwanted(
    wanted: Wanted, now: float, *, on: bool, others: Iterable[Certificate]
) -> Obstacle | None:
    """Return why there is no order, whatever the proof, or None."""
    if not on:
        return Obstacle.OFF
    if not wanted.served:
        return Obstacle.NOT_SERVED
    if wanted.retired:
        return Obstacle.RETIRED
    if any(_covers(other, wanted.domain, now) for other in others):
        return Obstacle.COVERED
    if now < wanted.next_at:
        return Obstacle.NOT_YET
    return Obstacle.BUSY if is_held(wanted.written, now) else None


def may_prove(way: Way, domain: str) -> bool:
    """Return whether a proof is valid for a domain. A web server cannot prove a wildcard."""
    return way is not Way.HTTP or not domain.startswith(WILDCARD)


def _covers(other: Certificate, domain: str, now: float) -> bool:
    """Return whether a certificate covers the domain and has at least 1/6 of its lifetime left."""
    enough = (other.not_after - other.not_before) / 6
    if not other.not_before <= now <= other.not_after - enough:
        return False
    return domain in other.names if domain.startswith(WILDCARD) else other.covers(domain)


def _exhausted(used: Used) -> bool:
    # A tenant may use as many orders as are still left, so some always remain for the others.
    if 5 * (used.orders + used.of_tenant) >= 4 * LIMITS.orders:
        return True
    return any(
        5 * count >= 4 * most
        for count, most in (
            (used.of_domain, LIMITS.of_domain),
            (used.of_name, LIMITS.of_name),
        )
    )
