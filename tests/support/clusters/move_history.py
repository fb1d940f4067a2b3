"""Checks the history of an app that moved between clusters while it served requests.

All times are seconds on one monotonic clock. The test that records a history is
tests/e2e/features/apps/test_moves_under_faults.py.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Span:
    """A period of time."""

    began: float
    ended: float

    def overlaps(self, other: Span) -> bool:
        return self.began < other.ended and other.began < self.ended

    def contains(self, other: Span) -> bool:
        return self.began <= other.began and other.ended <= self.ended


@dataclass(frozen=True, slots=True)
class Request:
    """A request as its client saw it.

    Attributes:
        status: The response status, or 0 if there was no complete response.
        unsent: Whether the response promised that the app did not receive the request.
        detail: The error, for reports.
    """

    number: int
    gateway: str
    span: Span
    status: int
    unsent: bool = False
    detail: str = ""


@dataclass(frozen=True, slots=True)
class AppliedWrite:
    """An entry in an app's log. `span` lasts from the write's arrival until its commit."""

    number: int
    cluster: str
    host: str
    span: Span


@dataclass(frozen=True, slots=True)
class Move:
    """A completed move, from its first command until its last command reported success."""

    target: str
    span: Span


@dataclass(frozen=True, slots=True)
class Outage:
    """A period in which a gateway was down or cut off from NATS."""

    gateway: str
    span: Span


@dataclass(slots=True)
class History:
    """Everything that was recorded.

    Attributes:
        moves: In chronological order. An aborted move is not listed.
        holds: The periods in which `--hold` promised that no cluster processes writes.
    """

    first_owner: str
    writes: list[Request] = field(default_factory=list)
    reads: list[Request] = field(default_factory=list)
    applied: list[AppliedWrite] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    holds: list[Span] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken guarantee. `kind` is one of `KINDS`."""

    kind: str
    detail: str


KINDS = (
    "applied twice",
    "acknowledged but missing",
    "refused but applied",
    "applied outside the owner",
    "applied during a hold",
    "read failed",
)


def violations(history: History) -> list[Violation]:
    """Return every guarantee that a history breaks."""
    return [*_check_counts(history), *_check_ownership(history), *_check_reads(history)]


def _check_counts(history: History) -> Iterator[Violation]:
    counts = Counter(write.number for write in history.applied)
    for number, count in counts.items():
        if count > 1:
            yield Violation("applied twice", f"write {number} is in the logs {count} times")
    for write in history.writes:
        if write.status == 200 and not counts[write.number]:
            yield Violation("acknowledged but missing", str(write))
        if write.unsent and counts[write.number]:
            yield Violation("refused but applied", str(write))


def _tenures(history: History) -> Sequence[tuple[str, Span]]:
    """Return each owner with the period in which only that cluster may process writes.

    A move switches the owner at an unknown moment. The latest possible moment is the arrival of
    the target's first write or the end of the move, whichever is earlier. That choice is the most
    lenient for the old owner, so a history that fails with it fails with any other.
    """
    tenures = []
    owner = history.first_owner
    since = -math.inf
    for move in history.moves:
        arrivals = [
            write.span.began
            for write in history.applied
            if write.cluster == move.target and write.span.began >= move.span.began
        ]
        switched = min([move.span.ended, *arrivals])
        tenures.append((owner, Span(since, switched)))
        owner = move.target
        since = switched
    return [*tenures, (owner, Span(since, math.inf))]


def _check_ownership(history: History) -> Iterator[Violation]:
    # Comparing the writes with each other would miss two owners whose short writes alternate.
    tenures = _tenures(history)
    for write in history.applied:
        if not any(write.cluster == owner and span.contains(write.span) for owner, span in tenures):
            yield Violation("applied outside the owner", str(write))
        if any(hold.overlaps(write.span) for hold in history.holds):
            yield Violation("applied during a hold", str(write))


def _check_reads(history: History) -> Iterator[Violation]:
    for read in history.reads:
        if read.status != 200 and not any(
            outage.gateway == read.gateway and outage.span.overlaps(read.span)
            for outage in history.outages
        ):
            yield Violation("read failed", str(read))
