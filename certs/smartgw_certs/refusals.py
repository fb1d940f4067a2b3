"""Decides the consequence of an authority's error response (contract 9.6, RFC 8555 6.7)."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from smartgw_certs.schedule import DAY, LONGEST_WAIT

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
