"""Decides when a name's first certificate may be ordered, given Let's Encrypt's rate limits.

Our copy of the limits only saves refused orders, and keeps room for other tenants. It delays an
order for a bounded time, and what the CA has accepted or refused overrides it. Renewals are exempt
from both limits (https://letsencrypt.org/docs/rate-limits/).
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from smartgw_certs.schedule import DAY, HOUR


@dataclass(frozen=True, slots=True)
class Limit:
    """A token bucket of the CA, which holds `count` tokens and refills in `period` seconds.

    Attributes:
        max_delay: The seconds after which the CA is asked, whatever our own count says.
    """

    count: int
    period: int
    max_delay: int

    @property
    def refill(self) -> float:
        """The seconds in which the CA adds one token."""
        return self.period / self.count

    @property
    def allowance(self) -> int:
        """The tokens that apps may use at once. The rest is for the operator's own orders."""
        return self.count * 4 // 5


ACCOUNT_ORDERS: Final = Limit(300, 3 * HOUR, max_delay=HOUR)
"""New orders per account, including those that fail."""
DOMAIN_CERTIFICATES: Final = Limit(50, 7 * DAY, max_delay=DAY)
"""New certificates per registered domain."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """When the CA last refused an order because of a limit, and its Retry-After in seconds."""

    at: float
    retry_after: float


@dataclass(frozen=True, slots=True)
class Usage:
    """What has counted toward a limit during its last period. The platform's tenant is empty.

    Attributes:
        spent: The time and tenant of each token that was used.
        running: The tenant of each attempt in progress.
        is_busy: Whether one of those attempts is likely to use a token.
    """

    spent: Sequence[tuple[float, str]] = ()
    running: Sequence[str] = ()
    is_busy: bool = False
    refusal: Refusal | None = None


def allowed_at(limit: Limit, usage: Usage, tenant: str, waiting_since: float, now: float) -> float:
    """Return when a limit lets a tenant order a first certificate. The time may be in the past."""
    times = sorted(at for at, _ in usage.spent)
    owners = Counter((*usage.running, *(owner for _, owner in usage.spent)))
    has_room = _charged(limit, owners, tenant) < limit.allowance
    if (refusal := usage.refusal) is not None:
        # The CA has told us when its next token arrives, so its bucket is known from then on.
        used = len(usage.running) + sum(at > refusal.at for at in times)
        reserve = 0 if has_room else limit.count - limit.allowance
        first_token = refusal.at + min(refusal.retry_after, limit.max_delay)
        return first_token + (used + reserve) * limit.refill
    if has_room or _was_exceeded(limit, times):
        return now
    if usage.is_busy:
        # Beyond the allowance, orders go one at a time, so that the CA refuses at most one.
        return now + limit.refill
    return min(max(times, default=now) + limit.refill, waiting_since + limit.max_delay)


def _charged(limit: Limit, owners: Counter[str], tenant: str) -> int:
    """Return how much of the allowance is used up, as one tenant sees it.

    The tenant's own tokens count twice, so it gets at most half of what the others have left.
    Another tenant counts with at most half of the allowance, because it gets more only as fast as
    the CA refills the bucket.
    """
    charged = owners[""]
    for owner, count in owners.items():
        if owner:
            charged += 2 * count if owner == tenant else min(count, limit.allowance // 2)
    return charged


def _was_exceeded(limit: Limit, times: Iterable[float]) -> bool:
    """Return whether the CA has accepted more than a limit permits, and so must have raised it."""
    full_at = 0.0
    for at in times:
        if full_at - at > limit.period:
            return True
        full_at = max(full_at, at) + limit.refill
    return False


def refused_limit(reason: str) -> Limit | None:
    """Return the limit that an order's failure names, or None if it concerns only that name."""
    if not reason.startswith("rateLimited"):
        return None
    if "too many new orders" in reason:
        return ACCOUNT_ORDERS
    is_about_domain = "too many certificates" in reason and "exact set" not in reason
    return DOMAIN_CERTIFICATES if is_about_domain else None
