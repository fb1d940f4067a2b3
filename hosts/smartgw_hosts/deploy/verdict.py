"""Decides whether a new version of an app may replace the old one, from their answers to reads.

The new version fails if it mostly fails reads that the old version then answers well. A read that
fails in both versions counts for neither, and a version of which nothing good was seen is rejected.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from smartgw_hosts.sidecar.checks import HOST_REJECTIONS

HOME: Final = "/"
NO_RESPONSE: Final = 0
REDIRECT_LOOP: Final = 498
"""Counts like a refusal, so an app that loops in both versions can still be deployed."""
STREAM_RESET: Final = 499
"""Stands for a reset HTTP/2 stream, which is how some gRPC servers decline a GET."""
_BAD_REQUESTS: Final = (400, 421, REDIRECT_LOOP)
_REFUSALS: Final = (*HOST_REJECTIONS, STREAM_RESET, REDIRECT_LOOP)


@dataclass(frozen=True, slots=True)
class Answer:
    """How a version responded to a read.

    Attributes:
        problem: What happened instead of a complete response, such as "a closed connection".
        location: The Location header of a redirect.
        cookies: The cookies that the response sets, each as `NAME=VALUE`.
        target: What was requested last, after any redirects.
        text: The start of the body.
    """

    status: int
    problem: str = ""
    location: str = ""
    cookies: tuple[bytes, ...] = ()
    target: str = HOME
    text: str = field(default="", repr=False)

    @property
    def is_good(self) -> bool:
        return NO_RESPONSE < self.status < 400

    @property
    def is_client_error(self) -> bool:
        return 400 <= self.status < 500

    def __str__(self) -> str:
        return self.problem or f"status {self.status}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedRead:
    """A read that the new version has been tried with.

    Attributes:
        old: The old version's answer afterward. None if the new version's answer was good, or
            there is no old version.
    """

    path: str
    new: Answer
    old: Answer | None = None

    def __str__(self) -> str:
        text = f"{self.path} got {self.new} from the new version"
        return text if self.old is None else f"{text}, and {self.old} from the old one"


@dataclass(frozen=True, slots=True)
class Verdict:
    """`text` says what was seen, and continues a sentence about the new version."""

    is_accepted: bool
    text: str


class _Outcome(Enum):
    PASSED = auto()
    FAILED = auto()
    INCONCLUSIVE = auto()


def _outcome(read: ComparedRead) -> _Outcome:
    new, old = read.new, read.old or Answer(NO_RESPONSE)
    if new.is_good:
        return _Outcome.PASSED
    if old.is_good:
        return _Outcome.FAILED
    if read.path != HOME and new.is_client_error:
        return _Outcome.INCONCLUSIVE  # a new page may need a login
    if old.is_client_error:
        # An API may have no page at `/`, but it must not begin to crash or to refuse its hostname.
        is_refused = new.status in _REFUSALS and new.status != old.status
        if is_refused or not new.is_client_error:
            return _Outcome.FAILED
    elif not new.is_client_error or new.status in _BAD_REQUESTS:
        return _Outcome.INCONCLUSIVE
    return _Outcome.PASSED


def is_decided(reads: Sequence[ComparedRead], pending: int) -> bool:
    """Return whether the verdict stands, however the `pending` reads end."""
    outcomes = [_outcome(read) for read in reads]
    lead = outcomes.count(_Outcome.PASSED) - outcomes.count(_Outcome.FAILED)
    return not pending or abs(lead) > pending


def decide(reads: Sequence[ComparedRead], *, has_health_check: bool) -> Verdict:
    """Return the verdict on a new version.

    Args:
        reads: That of `/` comes first.
        has_health_check: Whether the version has answered a request for a health check path well.
    """
    passed = [read for read in reads if _outcome(read) is _Outcome.PASSED]
    failed = [read for read in reads if _outcome(read) is _Outcome.FAILED]
    if failed:
        # A tie fails, so that a working `/` does not outvote the only other page.
        count = f"{len(failed)} of {_reads(len(passed) + len(failed))}"
        return Verdict(len(passed) > len(failed), f"failed {count}: {failed[0]}")
    if good := [read for read in reads if read.new.is_good]:
        if len(reads) == 1:
            return Verdict(True, f"answered {reads[0].path} with {reads[0].new}")
        return Verdict(True, f"answered {len(good)} of {_reads(len(reads))} well")
    if passed:
        return Verdict(True, f"responds: {passed[0]}")
    read = reads[0]
    is_shared_error = read.old is not None and min(read.new.status, read.old.status) >= 500
    if is_shared_error and has_health_check:
        return Verdict(True, f"has shown only that its health check works: {read}")
    return Verdict(False, f"answered no read well: {read}")


def _reads(count: int) -> str:
    return "1 read" if count == 1 else f"{count} reads"
