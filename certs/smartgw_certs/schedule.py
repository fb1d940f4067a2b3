"""Decides when to order, renew or retry a certificate, and from which CA (contract 9.3, 9.6).

The renewal time depends only on the certificate, so all gateways compute the same time.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from typing import Final

MINUTE: Final = 60
DAY: Final = 86_400
WAITS: Final = (MINUTE, 10 * MINUTE, 100 * MINUTE, DAY)
"""Backoff in seconds after the first, second, third and any later consecutive failure."""
SHORTEST_WAIT: Final = 15 * MINUTE
"""The lower bound on the backoff, which shrinks as a certificate nears expiry."""
LONGEST_WAIT: Final = 7 * DAY
"""The longest Retry-After from a CA that is honored."""
FIRST_LOOK: Final = 5
"""Seconds until the first preflight retry. Short, because DNS may still be propagating."""
TRIES: Final = 3
"""The number of consecutive failures after which the next CA is tried."""
MOST_FAILURES: Final = 4
"""The failures allowed per name and hour. CAs block a name after five."""
HOUR: Final = 3_600
SHORT_LIVED: Final = 10 * DAY


@dataclass(frozen=True, slots=True)
class Period:
    """A time interval in Unix seconds."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Issued:
    """The ID (RFC 9773 4.1) and validity period that determine when a certificate is renewed."""

    id: str
    life: Period


@dataclass(frozen=True, slots=True)
class Failures:
    """Consecutive order failures. `retry_after` is the delay the CA requested, in seconds."""

    count: int = 0
    last: int = 0
    retry_after: int = 0


def next_attempt(issued: Issued | None, window: Period | None, failures: Failures, now: int) -> int:
    """Return the time of the next order, which is never earlier than `now`.

    Args:
        issued: The current certificate, or None.
        window: The CA's suggested renewal window (RFC 9773), or None.
    """
    due = now if issued is None else renewal(issued, window)
    if failures.count:
        wait = WAITS[min(failures.count, len(WAITS)) - 1]
        if issued is not None:
            left = issued.life.end - failures.last
            wait = min(wait, max(SHORTEST_WAIT, left // 10))
        due = max(due, failures.last + max(wait, min(failures.retry_after, LONGEST_WAIT)))
    return max(due, now)


def within_limits(failed: Sequence[int]) -> int:
    """Return the earliest retry time that stays within the CA's limit on failed orders."""
    return failed[-MOST_FAILURES] + HOUR if len(failed) >= MOST_FAILURES else 0


def after_issues(issues: Sequence[int], life: Period) -> int:
    """Return the earliest time to replace a certificate, given the recent issuance times.

    This prevents an endless loop when a CA asks for every new certificate to be renewed at once.
    """
    if not issues:
        return 0
    return issues[-1] + min(HOUR << 2 * (len(issues) - 1), (life.end - life.start) // 3)


def next_look(looks: int, last: int) -> int:
    """Return the time of the next preflight check, backing off exponentially after failures."""
    return last + min(4 * HOUR, FIRST_LOOK << min(looks - 1, 20)) if looks else 0


def renewal(issued: Issued, window: Period | None) -> int:
    """Return the renewal time, which may be in the past."""
    life = issued.life
    length = life.end - life.start
    if window is None or window.end <= window.start:
        # Renew short-lived certificates earlier, to leave time for fixing problems.
        if length < SHORT_LIVED:
            window = Period(life.start + length * 2 // 5, life.start + length // 2)
        else:
            window = Period(life.start + length * 3 // 5, life.start + length * 2 // 3)
    share = int.from_bytes(sha256(issued.id.encode()).digest()[:4], "big")
    moment = window.start + ((window.end - window.start) * share >> 32)
    return min(moment, life.start + length * 5 // 6)


def turn(failures: int, authorities: int) -> int:
    """Return the index of the CA to use for the next attempt."""
    return failures // TRIES % authorities


MOST_AGAIN: Final = 10
"""The maximum number of immediate retries after a badNonce error."""


class Step(StrEnum):
    """The step of an ACME order that failed."""

    ACCOUNT = "account"
    ORDER = "order"
    CHALLENGE = "challenge"
    FINALIZE = "finalize"


class Then(StrEnum):
    """What to do after an ACME error."""

    AGAIN = "again"
    WITHOUT_REPLACES = "again without replaces"
    LATER = "later"
    ALL_WAIT = "all names wait"
    OPERATOR = "the operator"


@dataclass(frozen=True, slots=True)
class Consequence:
    """How to handle an ACME error. `wait` is the minimum delay for this name in seconds."""

    then: Then
    wait: int = 0

    @property
    def failed(self) -> bool:
        """Whether the error counts toward the name's consecutive failures."""
        return self.then is Then.LATER


_FOR_THE_OPERATOR: Final = frozenset(
    ("userActionRequired", "accountDoesNotExist", "externalAccountRequired")
)
_OF_REPLACES: Final = frozenset(("alreadyReplaced", "conflict", "malformed", "unauthorized"))
"""ACME has no error type for a `replaces` certificate that is unknown or belongs to another
account, so CAs use any of these.
"""


def consequence(
    step: str, status: int, kind: str, retry_after: int = 0, *, replaces: bool = False
) -> Consequence:
    """Decide how to handle an error response from a CA.

    Args:
        status: The HTTP status, or 0 if there was no response.
        error_type: The error type without the `urn:ietf:params:acme:error:` prefix, if any.
        retry_after: The Retry-After header in seconds, or 0 if it is absent.
        replaces: Whether the order had a `replaces` field.
    """
    if status == 0 or status >= 500:
        return Consequence(Then.ALL_WAIT)
    if kind == "badNonce":
        return Consequence(Then.AGAIN)
    if step == Step.ORDER and replaces and kind in _OF_REPLACES:
        return Consequence(Then.WITHOUT_REPLACES)
    if kind in _FOR_THE_OPERATOR:
        return Consequence(Then.OPERATOR)
    if kind == "rejectedIdentifier":
        return Consequence(Then.LATER, 7 * DAY)
    if kind == "rateLimited" or status == 429:
        return Consequence(Then.LATER, min(retry_after, LONGEST_WAIT))
    return Consequence(Then.LATER)
