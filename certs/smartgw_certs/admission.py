"""Decides whether a gateway may start or continue a certificate order (contract 9.2, 9.3).

Each step of an order is a compare-and-swap write against the previous step's revision, so a gateway
that was suspended cannot write after another gateway has taken over.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from smartgw_certs.choice import Certificate

EVERY: Final = 20.0
"""How often the lease holder renews its lease, in seconds."""
LOST_AFTER: Final = 60.0
"""Seconds without a write after which another gateway may take over the order."""


def is_held(written: float | None, now: float) -> bool:
    """Return whether a gateway holds the lease on an order.

    `written` is the time of the holder's last write, or None if no order is in progress.
    """
    return written is not None and now - written < LOST_AFTER


WILDCARD: Final = "*."


class Way(StrEnum):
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
    NO_WAY = "no_way"
    CAA = "caa"
    LIMITS = "limits"


@dataclass(frozen=True, slots=True)
class Used:
    """Usage counted against the CA's rate limits.

    Attributes:
        orders: New orders in the last 3 hours.
        per_domain: Certificates issued for the registered domain in the last 7 days.
        per_name: Certificates issued for this exact name in the last 7 days.
        per_tenant: How many of `orders` were placed by the domain's tenant.
    """

    orders: int = 0
    of_domain: int = 0
    of_name: int = 0
    of_tenant: int = 0


LIMITS: Final = Used(300, 50, 5)
"""The Let's Encrypt rate limits. The last 20% is reserved for manual orders."""


@dataclass(frozen=True, slots=True)
class Wanted:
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
    wanted: Wanted,
    now: float,
    *,
    on: bool,
    others: Iterable[Certificate],
    open_ways: Collection[str],
    caa: Collection[str],
    used: Used,
) -> Way | Obstacle:
    """Return the challenge type to use for the domain, or the reason not to order.

    Args:
        others: Certificates that are renewed separately and may already cover the domain.
        usable_types: The challenge types that passed the preflight checks.
        caa: The challenge types that the CAA records allow.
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
    """Return a reason not to order that applies to all challenge types, or None."""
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
    """Return whether a challenge type can validate a domain. HTTP cannot validate wildcards."""
    return way is not Way.HTTP or not domain.startswith(WILDCARD)


def _covers(other: Certificate, domain: str, now: float) -> bool:
    """Return whether a certificate covers the domain and has at least 1/6 of its lifetime left."""
    enough = (other.not_after - other.not_before) / 6
    if not other.not_before <= now <= other.not_after - enough:
        return False
    return domain in other.names if domain.startswith(WILDCARD) else other.covers(domain)


def _exhausted(used: Used) -> bool:
    # Counting the tenant's orders twice reserves part of the limit for other tenants.
    if 5 * (used.orders + used.of_tenant) >= 4 * LIMITS.orders:
        return True
    return any(
        5 * count >= 4 * most
        for count, most in (
            (used.of_domain, LIMITS.of_domain),
            (used.of_name, LIMITS.of_name),
        )
    )
