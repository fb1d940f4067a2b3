"""The state machine and check schedule of a domain claim (contract 7.4, 7.8)."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw.features.domains.proofs import DomainProof, ProofVerdict

MINUTE: Final = 60
HOUR: Final = 3_600
DAY: Final = 86_400
FIRST_WAIT: Final = 60
WAIT_FACTOR: Final = 1.5
LONGEST_WAIT: Final = 4 * HOUR
EXPIRES: Final = 7 * DAY
"""How long a claim may wait for its first proof, or stay served after losing its proof."""
FORGOTTEN: Final = 30 * DAY
ASKED_EVERY: Final = 10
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
OVER: Final = frozenset((ClaimState.EXPIRED, ClaimState.RELEASED))


@dataclass(frozen=True, slots=True)
class Life:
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
    next_look: float | None
    token: str
    looks: int = 0
    proof: DomainProof | None = None

    @property
    def served(self) -> bool:
        """Whether requests for the domain go to the app."""
        return self.state in SERVED

    def forgotten(self, now: float) -> bool:
        """Return whether the claim ended long enough ago to be deleted."""
        over = self.state in OVER or self.state is ClaimState.MOVED
        return over and now >= self.since + FORGOTTEN


def ask(life: Life | None, now: float, token: str, *, mapped: bool, held: bool = False) -> Life:
    """Return a claim's state after an app requests its domain.

    `token` is used if the claim needs a new one. `held` means that another app keeps the domain.
    """
    if life is None or life.forgotten(now):
        return Life(state=ClaimState.PENDING, mapped=mapped, since=now, next_look=now, token=token)
    if life.state in OVER:
        return Life(
            state=ClaimState.PENDING,
            mapped=mapped,
            since=now,
            next_look=now,
            token=life.token or token,
        )
    if not mapped:
        return life
    if life.state is ClaimState.PROVEN and not held:
        return replace(life, mapped=True, state=ClaimState.ACTIVE, since=now)
    return replace(life, mapped=True)


def look(
    life: Life,
    now: float,
    verdict: ProofVerdict,
    *,
    proof: DomainProof | None = None,
    asked: bool = False,
    held: bool = False,
) -> Life | None:
    """Return a claim's state after a check, or None if the claim can be deleted.

    Args:
        requested: Whether the check was requested manually.
        held: Whether another app keeps the domain.
    """
    if life.state in OVER:
        return None if life.forgotten(now) else life
    if verdict is ProofVerdict.PROVEN:
        state = ClaimState.ACTIVE if life.mapped and not held else ClaimState.PROVEN
        since = life.since if state is life.state else now
        return replace(
            life, state=state, since=since, next_look=now + DAY, looks=0, proof=proof or life.proof
        )
    if life.forgotten(now):
        return None
    gone = verdict is ProofVerdict.GONE
    match life.state:
        case ClaimState.PENDING:
            return _wait(life, now, gone=gone, asked=asked)
        case ClaimState.PROVEN if gone:
            return _wait(replace(life, state=ClaimState.PENDING, since=now), now, gone=True)
        case ClaimState.ACTIVE if gone:
            return replace(life, state=ClaimState.FAILING, since=now, next_look=now + HOUR)
        case ClaimState.FAILING if gone and now >= life.since + EXPIRES:
            return replace(life, state=ClaimState.MOVED, since=now, next_look=now + DAY)
        case ClaimState.MOVED:
            return replace(life, next_look=min(now + DAY, life.since + FORGOTTEN))
    return replace(life, next_look=now + HOUR)


def release(life: Life, now: float, *, app_deleted: bool = False) -> Life:
    """Return a claim's state after its app releases it.

    Deleting the app also invalidates the token, so that old DNS records cannot prove ownership for
    a new app with the same ID.
    """
    token = "" if app_deleted else life.token
    if life.state in OVER:
        return replace(life, token=token)
    return replace(life, state=ClaimState.RELEASED, since=now, next_look=None, token=token)


def resume(life: Life, now: float) -> Life:
    """Compute the next check time for a claim that was loaded from the store.

    Checks with an unchanged result are not stored, so the schedule is replayed from `since`. That
    gives the same times on all gateways.
    """
    if life.state in OVER:
        return replace(life, next_look=None)
    if life.state is ClaimState.PENDING:
        due, looks = life.since, 0
        while due < now - LONGEST_WAIT:
            looks += 1
            pause = _pause(looks)
            # Skip equal intervals in one step, because `since` can be arbitrarily old.
            alike = int((now - due) // pause) if pause == LONGEST_WAIT else 1
            looks += alike - 1
            due += alike * pause
        return replace(life, next_look=due, looks=looks)
    every = HOUR if life.state is ClaimState.FAILING else DAY
    return replace(life, next_look=life.since + every * max(1, -(-(now - life.since) // every)))


def _wait(life: Life, now: float, *, gone: bool, asked: bool = False) -> Life:
    end = life.since + EXPIRES
    if gone and now >= end:
        return replace(life, state=ClaimState.EXPIRED, since=now, next_look=None)
    looks = 1 if asked else life.looks + 1
    due = now + _pause(looks)
    return replace(life, looks=looks, next_look=due if now >= end else min(due, end))


def _pause(looks: int) -> float:
    """Return the backoff interval after this many failed checks."""
    return min(LONGEST_WAIT, FIRST_WAIT * WAIT_FACTOR ** min(looks - 1, 50))


# ---- a domain that another app has (7.8) ----


def moves(
    holder: Life | None,
    seen: ProofVerdict,
    *,
    vouched: bool = False,
    same_tenant: bool = False,
    named: bool = False,
) -> bool:
    """Return whether a domain moves to the app that has just proven it through DNS.

    Args:
        holder: The claim of the app that currently has the domain, or None.
        holder_verdict: The current result for the holder's own proof.
        vouched: Whether the domain is in the current app's `hostnames`.
        named: Whether the request names the app that gives up the domain.
    """
    if same_tenant and named:
        return True
    if vouched:
        return False
    if holder is None or not holder.served:
        return True
    # A file proof does not count here, because the holder itself serves the domain.
    return holder.proof is DomainProof.FILE or seen is not ProofVerdict.PROVEN
