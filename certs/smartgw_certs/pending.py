"""The data plane's view of a certificate order in progress."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class PendingOrder:
    """A certificate order in progress.

    Attributes:
        names: The hostnames being ordered.
        answers: The responses to serve under `/.well-known/acme-challenge/`, by token.
    """

    names: tuple[str, ...]
    answers: dict[str, str] = field(default_factory=dict)
