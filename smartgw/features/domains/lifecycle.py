"""The state machine and check schedule of a domain claim."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw.features.domains.proofs import DomainProof, ProofVerdict

HOUR: Final = 3_600
DAY: Final = 86_400
FIRST_BACKOFF_SECONDS: Final = 60
BACKOFF_FACTOR: Final = 1.5
MAX_BACKOFF_SECONDS: Final = 4 * HOUR
GRACE_SECONDS: Final = 7 * DAY
"""How long a claim may wait for its first proof, or stay served after losing its proof."""
RETENTION_SECONDS: Final = 30 * DAY
MIN_CHECK_INTERVAL: Final = 10
"""The minimum number of seconds between two manually requested checks of a domain."""


class ClaimState(StrEnum):
    """The state of a claim."""

    PENDING = "pending"
    PROVEN = "proven"
    ACTIVE = "active"
    FAILING = "failing"
    MOVED = "moved"
    EXPIRED = "expired"
    RELEASED = "released"


SERVED: Final = frozenset((ClaimState.ACTIVE, ClaimState.FAILING))
ENDED_STATES: Final = frozenset((ClaimState.EXPIRED, ClaimState.RELEASED))


@dataclass(frozen=True, slots=True)
class ClaimLifecycle:
    """The lifecycle state of a claim. Times are in Unix seconds.

    Attributes:
        mapped: Whether a service has assigned the domain to the app.
        since: When the state began. For `pending`, this is the time of the request.
        next_check: The time of the next check, or None.
        failed_checks: The number of consecutive failed checks.
        proof: The last successful proof.
        token: The verification token, or empty if the next request gets a new one.
    """

    state: ClaimState
    mapped: bool
    since: float
    next_check: float | None
    token: str
    failed_checks: int = 0
    proof: DomainProof | None = None

    @property
    def served(self) -> bool:
        """Whether requests for the domain go to the app."""
        return self.state in SERVED

    def is_deletable(self, now: float) -> bool:
        """Return whether the claim ended long enough ago to be deleted."""
        ended = self.state in ENDED_STATES or self.state is ClaimState.MOVED
        return ended and now >= self.since + RETENTION_SECONDS


def request(
    claim: ClaimLifecycle | None, now: float, token: str, *, mapped: bool, held: bool = False
) -> ClaimLifecycle:
    """Return a claim's state after an app requests its domain.

    `token` is used if the claim needs a new token. `held` means that another app holds the domain.
    """
    if claim is None or claim.is_deletable(now):
        return ClaimLifecycle(
            state=ClaimState.PENDING, mapped=mapped, since=now, next_check=now, token=token
        )
    if claim.state in ENDED_STATES:
        return ClaimLifecycle(
            state=ClaimState.PENDING,
            mapped=mapped,
            since=now,
            next_check=now,
            token=claim.token or token,
        )
    if not mapped:
        return claim
    if claim.state is ClaimState.PROVEN and not held:
        return replace(claim, mapped=True, state=ClaimState.ACTIVE, since=now)
    return replace(claim, mapped=True)


def apply_check(
    claim: ClaimLifecycle,
    now: float,
    verdict: ProofVerdict,
    *,
    proof: DomainProof | None = None,
    requested: bool = False,
    held: bool = False,
) -> ClaimLifecycle | None:
    """Return a claim's state after a check, or None if the claim can be deleted.

    Args:
        requested: Whether the check was requested manually.
        held: Whether another app keeps the domain.
    """
    if claim.state in ENDED_STATES:
        return None if claim.is_deletable(now) else claim
    if verdict is ProofVerdict.PROVEN:
        state = ClaimState.ACTIVE if claim.mapped and not held else ClaimState.PROVEN
        since = claim.since if state is claim.state else now
        return replace(
            claim,
            state=state,
            since=since,
            next_check=now + DAY,
            failed_checks=0,
            proof=proof or claim.proof,
        )
    if verdict is ProofVerdict.REACHABLE and claim.served:
        since = claim.since if claim.state is ClaimState.ACTIVE else now
        return replace(claim, state=ClaimState.ACTIVE, since=since, next_check=now + DAY)
    if claim.is_deletable(now):
        return None
    missing = verdict is ProofVerdict.GONE
    match claim.state:
        case ClaimState.PENDING:
            return _back_off(claim, now, missing=missing, requested=requested)
        case ClaimState.PROVEN if missing:
            return _back_off(replace(claim, state=ClaimState.PENDING, since=now), now, missing=True)
        case ClaimState.ACTIVE if missing:
            return replace(claim, state=ClaimState.FAILING, since=now, next_check=now + HOUR)
        case ClaimState.FAILING if missing and now >= claim.since + GRACE_SECONDS:
            return replace(claim, state=ClaimState.MOVED, since=now, next_check=now + HOUR)
        case ClaimState.MOVED:
            return replace(claim, next_check=min(now + HOUR, claim.since + RETENTION_SECONDS))
    return replace(claim, next_check=now + HOUR)


def release(claim: ClaimLifecycle, now: float, *, app_deleted: bool = False) -> ClaimLifecycle:
    """Return a claim's state after its app releases it.

    Deleting the app also invalidates the token, so that old DNS records cannot prove ownership for
    a new app with the same ID.
    """
    token = "" if app_deleted else claim.token
    if claim.state in ENDED_STATES:
        return replace(claim, token=token)
    return replace(claim, state=ClaimState.RELEASED, since=now, next_check=None, token=token)


def resume(claim: ClaimLifecycle, now: float) -> ClaimLifecycle:
    """Compute the next check time for a claim that was loaded from the store.

    Checks with an unchanged result are not stored, so the schedule is replayed from `since`. That
    gives the same times on all gateways.
    """
    if claim.state in ENDED_STATES:
        return replace(claim, next_check=None)
    if claim.state is ClaimState.PENDING:
        due, failed_checks = claim.since, 0
        while due < now - MAX_BACKOFF_SECONDS:
            failed_checks += 1
            pause = _backoff(failed_checks)
            # Skip over repeated maximum-length intervals in one step, because `since` can be
            # arbitrarily old.
            steps = int((now - due) // pause) if pause == MAX_BACKOFF_SECONDS else 1
            failed_checks += steps - 1
            due += steps * pause
        return replace(claim, next_check=due, failed_checks=failed_checks)
    interval = HOUR if claim.state in (ClaimState.FAILING, ClaimState.MOVED) else DAY
    return replace(
        claim, next_check=claim.since + interval * max(1, -(-(now - claim.since) // interval))
    )


def _back_off(
    claim: ClaimLifecycle, now: float, *, missing: bool, requested: bool = False
) -> ClaimLifecycle:
    end = claim.since + GRACE_SECONDS
    if missing and now >= end:
        return replace(claim, state=ClaimState.EXPIRED, since=now, next_check=None)
    failed_checks = 1 if requested else claim.failed_checks + 1
    due = now + _backoff(failed_checks)
    return replace(
        claim, failed_checks=failed_checks, next_check=due if now >= end else min(due, end)
    )


def _backoff(failed_checks: int) -> float:
    """Return the backoff interval after this many failed checks."""
    return min(
        MAX_BACKOFF_SECONDS, FIRST_BACKOFF_SECONDS * BACKOFF_FACTOR ** min(failed_checks - 1, 50)
    )


# ---- a domain that another app has ----


def should_move(holder: ClaimLifecycle, holder_verdict: ProofVerdict) -> bool:
    """Return whether a domain moves to the app that has just proven it through DNS.

    Args:
        holder: The claim of the app that currently has the domain.
        holder_verdict: The current result for the holder's own proof.
    """
    if not holder.served:
        return True
    # A file proof does not count here, because the current holder serves the domain and therefore
    # controls the file.
    return holder.proof is DomainProof.FILE or holder_verdict is not ProofVerdict.PROVEN
