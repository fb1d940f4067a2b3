"""How far a rollout has come, as a value that the shared state keeps (contract 16.12)."""

from enum import StrEnum
from typing import Annotated, Self

from pydantic import Field, model_validator

from smartgw.features.rollouts.strategy import ALL, MAX_WAVES, RolloutValue

UnixTime = Annotated[float, Field(ge=0, lt=2**36)]


class RolloutState(StrEnum):
    """The states of a rollout."""

    WAITING = "waiting"
    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"
    COMPLETE = "complete"
    ROLLING_BACK = "rolling_back"
    ROLLED_BACK = "rolled_back"

    @property
    def over(self) -> bool:
        """Whether no other state can follow."""
        return self in (RolloutState.COMPLETE, RolloutState.ROLLED_BACK)

    @property
    def undone(self) -> bool:
        """Whether all gateways should have the old rules again."""
        return self in (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)


class WaveAnswer(StrEnum):
    """What a gateway has said to the last thing that it was told."""

    UNTOLD = "untold"
    PENDING = "pending"
    ACKED = "acked"
    REFUSED = "refused"
    SILENT = "silent"

    @property
    def failed(self) -> bool:
        """Whether the gateway counts against its wave."""
        return self in (WaveAnswer.REFUSED, WaveAnswer.SILENT)


class WaveMember(RolloutValue):
    """A gateway in a rollout.

    Attributes:
        shares: percent of its callers with the change, before the start and then in each wave.
        joined: when it came, 0 if it was there from the beginning.
    """

    shares: tuple[Annotated[int, Field(ge=0, le=ALL)], ...]
    answer: WaveAnswer = WaveAnswer.UNTOLD
    joined: UnixTime = 0

    def is_in(self, wave: int) -> bool:
        """Return whether a wave, from 1, gives the change to more of its callers."""
        return self.shares[wave] > self.shares[wave - 1]


class RolloutProgress(RolloutValue):
    """The part of a rollout that changes.

    Attributes:
        wave, waves: the wave told last, from 1, and the number of all.
        step: rises whenever gateways are told something. Their answers name it.
        generation: that of the start, or of the rollback.
        since: when the state or the step began.
        members: by `cluster/gateway`.
        why: what has stopped it, or rolled it back.
    """

    state: RolloutState = RolloutState.WAITING
    wave: int = Field(default=0, ge=0)
    waves: int = Field(ge=1, le=MAX_WAVES + 1)
    step: int = 0
    generation: int
    since: UnixTime
    members: dict[str, WaveMember]
    approved_by: tuple[str, ...] = ()
    why: str = ""

    @model_validator(mode="after")
    def _fits(self) -> Self:
        lengths = {len(member.shares) - 1 for member in self.members.values()}
        if self.wave > self.waves or lengths - {self.waves}:
            raise ValueError("must have a share for each wave")
        return self

    @property
    def untried(self) -> bool:
        """Whether it is paused although no gateway has the change: they have left or failed."""
        answers = (member.answer for member in self.members.values())
        return self.state is RolloutState.PAUSED and WaveAnswer.ACKED not in answers

    def share(self, gateway: str) -> int:
        """Return the percent of a gateway's callers that should have the change now."""
        if self.state.undone:
            return 0
        member = self.members.get(gateway)
        if member is None:
            return ALL if self.wave == self.waves else 0
        return member.shares[self.wave]
