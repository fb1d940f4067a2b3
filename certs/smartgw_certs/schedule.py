"""Decides when to order, renew or retry a certificate, and at which CA (contract 9.3, 9.6).

The time depends only on the certificate, so all gateways compute the same one.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from typing import Final

MINUTE: Final = 60
DAY: Final = 86_400
WAITS: Final = (MINUTE, 10 * MINUTE, 100 * MINUTE, DAY)
"""Seconds after the first, second, third and every further failure in a row."""
SHORTEST_WAIT: Final = 15 * MINUTE
"""To which the waits shrink while a certificate ends."""
LONGEST_WAIT: Final = 7 * DAY
"""For which an authority may put a name off."""
FIRST_LOOK: Final = 5
"""Seconds after the first failed check of our own; what it missed may only have been late."""
TRIES: Final = 3
"""Failures in a row after which the next authority has its turn."""
MOST_FAILURES: Final = 4
"""Of one name in an hour; authorities refuse the sixth."""
HOUR: Final = 3_600
SHORT_LIVED: Final = 10 * DAY


@dataclass(frozen=True, slots=True)
class Period:
    """A period in Unix seconds."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Issued:
    """The facts about a certificate that its renewal depends on. `id` is that of RFC 9773 4.1."""

    id: str
    life: Period


@dataclass(frozen=True, slots=True)
class Failures:
    """Consecutive failures. `retry_after` is the authority's delay in seconds."""

    count: int = 0
    last: int = 0
    retry_after: int = 0


def next_attempt(issued: Issued | None, window: Period | None, failures: Failures, now: int) -> int:
    """Return the time of the next order, at least `now`.

    Args:
        issued: the present certificate, or None.
        window: the suggested time of renewal (RFC 9773), or None.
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
    """Return the time from which a name may fail again, given the times of its last failures."""
    return failed[-MOST_FAILURES] + HOUR if len(failed) >= MOST_FAILURES else 0


def after_issues(issues: Sequence[int], life: Period) -> int:
    """Return from when on a certificate may be replaced, by when the last ones were signed.

    An authority that wants each new one renewed at once would sign without end.
    """
    if not issues:
        return 0
    return issues[-1] + min(HOUR << 2 * (len(issues) - 1), (life.end - life.start) // 3)


def next_look(looks: int, last: int) -> int:
    """Return the time of the next check of a name, after this number of failed checks."""
    return last + min(4 * HOUR, FIRST_LOOK << min(looks - 1, 20)) if looks else 0


def renewal(issued: Issued, window: Period | None) -> int:
    """Return the time of renewal, which may be in the past."""
    life = issued.life
    length = life.end - life.start
    if window is None or window.end <= window.start:
        # Less time to mend things is left of a short life.
        if length < SHORT_LIVED:
            window = Period(life.start + length * 2 // 5, life.start + length // 2)
        else:
            window = Period(life.start + length * 3 // 5, life.start + length * 2 // 3)
    share = int.from_bytes(sha256(issued.id.encode()).digest()[:4], "big")
    moment = window.start + ((window.end - window.start) * share >> 32)
    return min(moment, life.start + length * 5 // 6)


def turn(failures: int, authorities: int) -> int:
    """Return the index of the authority for the next attempt."""
    return failures // TRIES % authorities


MOST_AGAIN: Final = 10
"""Requests that are sent once more at once, for nonces that were not taken."""


class Step(StrEnum):
    """The request that failed."""

    ACCOUNT = "account"
    ORDER = "order"
    CHALLENGE = "challenge"
    FINALIZE = "finalize"


class Then(StrEnum):
    """What happens next."""

    AGAIN = "again"
    WITHOUT_REPLACES = "again without replaces"
    LATER = "later"
    ALL_WAIT = "all names wait"
    OPERATOR = "the operator"


@dataclass(frozen=True, slots=True)
class Consequence:
    """The consequence. `wait` is the minimum delay for this name in seconds."""

    then: Then
    wait: int = 0

    @property
    def failed(self) -> bool:
        """Whether it counts as a failure of the name."""
        return self.then is Then.LATER


_FOR_THE_OPERATOR: Final = frozenset(
    ("userActionRequired", "accountDoesNotExist", "externalAccountRequired")
)
_OF_REPLACES: Final = frozenset(("alreadyReplaced", "conflict", "malformed", "unauthorized"))
"""No error type is for an old certificate that is unknown, or that another account ordered."""


def consequence(
    step: str, status: int, kind: str, retry_after: int = 0, *, replaces: bool = False
) -> Consequence:
    """Return the consequence of a response.

    Args:
        status: HTTP status, 0 without a response.
        kind: type of the error without `urn:ietf:params:acme:error:`, or empty.
        retry_after: seconds from Retry-After, 0 without it.
        replaces: the order named the certificate that it replaces.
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
