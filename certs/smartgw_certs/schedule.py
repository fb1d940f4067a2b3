"""Decides when to order, renew or retry a certificate, and from which CA.

The renewal time depends only on the certificate, so all gateways compute the same time.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from enum import StrEnum
from hashlib import sha256
from typing import Final

MINUTE: Final = 60
DAY: Final = 86_400
RETRY_DELAYS: Final = (MINUTE, 10 * MINUTE, 100 * MINUTE, DAY)
"""Backoff in seconds after the first, second, third and any later consecutive failure."""
MIN_RETRY_DELAY: Final = 15 * MINUTE
"""The backoff shrinks as a certificate nears expiry, but never below this value."""
MAX_RETRY_DELAY: Final = 7 * DAY
"""The longest Retry-After from a CA that is honored."""
FIRST_PREFLIGHT_DELAY: Final = 5
"""Seconds until the first preflight retry. Short, because DNS may still be propagating."""
MAX_PREFLIGHT_DELAY: Final = 240 * MINUTE
REPAIR_CHECK_DELAY: Final = 2 * MINUTE
"""The longest time between preflight checks while a few names have no valid certificate."""
SECONDS_PER_REPAIR_CHECK: Final = 2
"""With many such names, their checks are spread out to this average distance."""
REPAIR_ORDER_DELAY: Final = 20 * MINUTE
"""The longest time between such a name's orders. It leaves one failure per hour to the operator."""
MAX_REPAIR_ORDERS: Final = 500
"""A week of such orders. Let's Encrypt suspends a name after 1,152 consecutive failures."""
_ORDERS_PER_SLOWDOWN: Final = 60
_REPAIRABLE_ERRORS: Final = frozenset(("connection", "dns", "unauthorized"))
"""The ACME errors that a change to DNS or to a firewall can end."""
FIRST_OVERRIDE_DELAY: Final = 15 * MINUTE
"""How long a failing check holds an order back before the CA is first asked anyway."""
FIRST_SPREAD_DELAY: Final = 30
"""The extra seconds that a DNS challenge record gets to spread after one failed order."""
MAX_SPREAD_DELAY: Final = 15 * MINUTE
ATTEMPTS_PER_CA: Final = 3
"""The number of consecutive failures after which the next CA is tried."""
MAX_FAILURES_PER_HOUR: Final = 4
"""The failures allowed per name and hour. CAs block a name after five."""
HOUR: Final = 3_600
SHORT_LIVED: Final = 10 * DAY
CLOCK_TOLERANCE: Final = 5 * MINUTE
"""A time that is further in the future than this comes from a wrong clock."""


@dataclass(frozen=True, slots=True)
class Period:
    """A time interval in Unix seconds."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """The ID (RFC 9773 4.1) and validity period that determine when a certificate is renewed."""

    id: str
    validity: Period


@dataclass(frozen=True, slots=True)
class Failures:
    """Consecutive order failures.

    Attributes:
        retry_after: The delay that the CA requested, in seconds.
        max_delay: A limit on the backoff in seconds, or 0 for none.
    """

    count: int = 0
    last: int = 0
    retry_after: int = 0
    max_delay: int = 0


def next_attempt(
    issued: IssuedCertificate | None, window: Period | None, failures: Failures, now: int
) -> int:
    """Return the time of the next order, which is never earlier than `now`.

    Args:
        issued: The current certificate, or None.
        window: The CA's suggested renewal window (RFC 9773), or None.
    """
    due = now if issued is None else renewal_time(issued, window)
    if failures.count:
        wait = RETRY_DELAYS[min(failures.count, len(RETRY_DELAYS)) - 1]
        wait = min(wait, failures.max_delay or wait)
        if issued is not None:
            remaining = issued.validity.end - failures.last
            wait = min(wait, max(MIN_RETRY_DELAY, remaining // 10))
        due = max(due, failures.last + max(wait, min(failures.retry_after, MAX_RETRY_DELAY)))
    return max(due, now)


def repair_order_delay(error_type: str, failures: int, account_orders: int) -> int:
    """Return the limit on the order backoff of a name without a valid certificate, or 0 for none.

    Only the CA can tell that a firewall has been opened, so the order is repeated often. The limit
    grows as the account's allowance is used up, so that failing names leave room for the others.

    Args:
        failures: The name's consecutive failures so far.
        account_orders: The orders that currently count toward the account's rate limit.
    """
    if error_type not in _REPAIRABLE_ERRORS or failures >= MAX_REPAIR_ORDERS:
        return 0
    return min(DAY, REPAIR_ORDER_DELAY << 2 * (account_orders // _ORDERS_PER_SLOWDOWN))


def next_override(failing_since: int, last_order: int, account_orders: int) -> int:
    """Return when an order is placed although its check still fails.

    The interval doubles up to a day, a rate at which Let's Encrypt never suspends a name. It grows
    further as the account's allowance is used up, so that abandoned names leave room for others.

    Args:
        last_order: The time of the name's last failed order, or 0.
        account_orders: The orders that currently count toward the account's rate limit.
    """
    last = max(failing_since, last_order)
    interval = min(max(FIRST_OVERRIDE_DELAY, last - failing_since), DAY)
    return last + min(interval << account_orders // _ORDERS_PER_SLOWDOWN, MAX_RETRY_DELAY)


def spread_delay(failed_orders: int) -> int:
    """Return the seconds to wait after our name servers have a DNS challenge record.

    The CA may reach other servers at the same anycast addresses, and only its failures show that.
    """
    if not failed_orders:
        return 0
    return int(min(FIRST_SPREAD_DELAY * 3 ** min(failed_orders - 1, 10), MAX_SPREAD_DELAY))


def repair_check_delay(waiting_names: int) -> int:
    """Return the limit on the preflight backoff, given how many names lack a valid certificate."""
    spread = waiting_names * SECONDS_PER_REPAIR_CHECK
    return min(max(REPAIR_CHECK_DELAY, spread), MAX_PREFLIGHT_DELAY)


def earliest_retry(failure_times: Sequence[int]) -> int:
    """Return the earliest retry time that stays within the CA's limit on failed orders."""
    return (
        failure_times[-MAX_FAILURES_PER_HOUR] + HOUR
        if len(failure_times) >= MAX_FAILURES_PER_HOUR
        else 0
    )


def earliest_reissue(issue_times: Sequence[int], validity: Period) -> int:
    """Return the earliest time to replace a certificate, given the recent issuance times.

    This prevents an endless loop when a CA asks for every new certificate to be renewed at once.
    """
    if not issue_times:
        return 0
    return issue_times[-1] + min(
        HOUR << 2 * (len(issue_times) - 1), (validity.end - validity.start) // 3
    )


def next_preflight(failed_checks: int, last: int, max_delay: int = 0) -> int:
    """Return the time of the next preflight check, backing off exponentially after failures."""
    if not failed_checks:
        return 0
    backoff = FIRST_PREFLIGHT_DELAY << min(failed_checks - 1, 20)
    return last + min(backoff, max_delay or MAX_PREFLIGHT_DELAY)


def renewal_time(issued: IssuedCertificate, window: Period | None) -> int:
    """Return the renewal time, which may be in the past."""
    validity = issued.validity
    length = validity.end - validity.start
    if window is None or window.end <= window.start:
        # Renew short-lived certificates earlier, to leave time for fixing problems.
        if length < SHORT_LIVED:
            window = Period(validity.start + length * 2 // 5, validity.start + length // 2)
        else:
            window = Period(validity.start + length * 3 // 5, validity.start + length * 2 // 3)
    jitter = int.from_bytes(sha256(issued.id.encode()).digest()[:4], "big")
    moment = window.start + ((window.end - window.start) * jitter >> 32)
    return min(moment, validity.start + length * 5 // 6)


def ca_index(failures: int, ca_count: int) -> int:
    """Return the index of the CA to use for the next attempt."""
    return failures // ATTEMPTS_PER_CA % ca_count


MAX_NONCE_RETRIES: Final = 10
"""The maximum number of immediate retries after a badNonce error."""


class Step(StrEnum):
    """The step of an ACME order that failed."""

    ACCOUNT = "account"
    ORDER = "order"
    CHALLENGE = "challenge"
    FINALIZE = "finalize"


class NextAction(StrEnum):
    """What to do after an ACME error."""

    RETRY_NOW = "again"
    WITHOUT_REPLACES = "again without replaces"
    RETRY_LATER = "later"
    PAUSE_ALL = "all names wait"
    OPERATOR = "the operator"


@dataclass(frozen=True, slots=True)
class RetryDecision:
    """How to handle an ACME error. `wait` is the minimum delay in seconds."""

    action: NextAction
    wait: int = 0

    @property
    def failed(self) -> bool:
        """Whether the error counts toward the name's consecutive failures."""
        return self.action is NextAction.RETRY_LATER


_OPERATOR_ERRORS: Final = frozenset(
    ("userActionRequired", "accountDoesNotExist", "externalAccountRequired")
)
_REPLACES_ERRORS: Final = frozenset(("alreadyReplaced", "conflict", "malformed", "unauthorized"))
"""The errors that CAs return when the `replaces` certificate is unknown or belongs to another
account. ACME has no dedicated error type for this.
"""


def decide_retry(
    step: str, status: int, error_type: str, retry_after: int = 0, *, replaces: bool = False
) -> RetryDecision:
    """Decide how to handle an error response from a CA.

    Args:
        status: The HTTP status, or 0 if there was no response.
        error_type: The error type without the `urn:ietf:params:acme:error:` prefix, if any.
        retry_after: The Retry-After header in seconds, or 0 if it is absent.
        replaces: Whether the order had a `replaces` field.
    """
    if status == 0 or status >= 500:
        return RetryDecision(NextAction.PAUSE_ALL, retry_after)
    if error_type == "badNonce":
        return RetryDecision(NextAction.RETRY_NOW)
    if step == Step.ORDER and replaces and error_type in _REPLACES_ERRORS:
        return RetryDecision(NextAction.WITHOUT_REPLACES)
    if error_type in _OPERATOR_ERRORS:
        return RetryDecision(NextAction.OPERATOR)
    if error_type == "rejectedIdentifier":
        return RetryDecision(NextAction.RETRY_LATER, 7 * DAY)
    if error_type == "rateLimited" or status == 429:
        return RetryDecision(NextAction.RETRY_LATER, min(retry_after, MAX_RETRY_DELAY))
    return RetryDecision(NextAction.RETRY_LATER)


def retry_seconds(header: str, now: float) -> int:
    """Parse Retry-After, which is a delay or a date (RFC 9110 10.2.3). Return 0 if invalid."""
    try:
        if header.isdecimal():
            return int(header)
        return max(0, math.ceil(parsedate_to_datetime(header).timestamp() - now))
    except ValueError, OverflowError:
        return 0
