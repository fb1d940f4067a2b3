"""The states of a claim, their changes, and the times of its checks (contract 7.4, 7.8)."""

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
"""How long a claim may wait for its first proof, and an active one be without."""
FORGOTTEN: Final = 30 * DAY
ASKED_EVERY: Final = 10
"""Seconds between two looks at a domain that somebody asks for."""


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
    """A claim at one moment. Times are Unix seconds.

    Attributes:
        mapped: a service has assigned the domain to the app.
        since: start of the state. For `pending`, the time of the request.
        next_look: time of the next check, or None.
        looks: number of failed checks in the present series.
        proof: the last successful proof.
        token: empty if the next request gets a new one.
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
        """Return whether the claim can be deleted."""
        over = self.state in OVER or self.state is ClaimState.MOVED
        return over and now >= self.since + FORGOTTEN


def ask(life: Life | None, now: float, token: str, *, mapped: bool, held: bool = False) -> Life:
    """Return a claim after an app has requested its domain.

    `token` is for a new claim. `held` is as in `look`.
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
    """Return a claim after a check, or None if it can be deleted.

    `asked`: the check was requested. `held`: another app keeps the domain.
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
    """Return a claim after its app has released it.

    If the app was deleted, its token becomes invalid. So old DNS records prove nothing for a later
    app with the same id.
    """
    token = "" if app_deleted else life.token
    if life.state in OVER:
        return replace(life, token=token)
    return replace(life, state=ClaimState.RELEASED, since=now, next_look=None, token=token)


def resume(life: Life, now: float) -> Life:
    """Return a stored claim with the time of its next check.

    Checks without a new result are not stored. So after a restart the series begins again at
    `since`, with the same times at all gateways.
    """
    if life.state in OVER:
        return replace(life, next_look=None)
    if life.state is ClaimState.PENDING:
        due, looks = life.since, 0
        while due < now - LONGEST_WAIT:
            looks += 1
            pause = _pause(looks)
            # Pauses that are alike are passed at once, for a record may say any time.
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
    """Return the interval after this number of failed checks."""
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
    """Return whether a domain goes to the app that has just proven it by DNS.

    Args:
        holder: the claim of the present app, or None.
        seen: the present result for the holder's own proof.
        vouched: the domain is in the `hostnames` of the present app.
        named: the request names the app that gives up the domain.
    """
    if same_tenant and named:
        return True
    if vouched:
        return False
    if holder is None or not holder.served:
        return True
    # A file proves nothing here: while the name leads to us we would answer for ourselves.
    return holder.proof is DomainProof.FILE or seen is not ProofVerdict.PROVEN
