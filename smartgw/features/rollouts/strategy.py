"""Decides which gateways and callers get a change in which wave (contract 16.10)."""

import re
from collections.abc import Collection, Mapping, Sequence
from hashlib import sha256
from typing import Annotated, Any, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

ALL: Final = 100
"""The share of all callers, in percent."""
MAX_WAVES: Final = 20
_SHARE: Final = re.compile(r"(100|[1-9][0-9]?) ?%")
_STRATEGIES: Final[Mapping[str, Sequence[tuple[int | str, int]]]] = {
    "immediate": (),
    "staged": (("10%", ALL), ("50%", ALL)),
    "canary": ((1, 10),),
}
"""Gateways and callers of the waves before the last, which is always for everybody."""


class RolloutValue(BaseModel):
    """An immutable part of a rollout. It refuses unknown members."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True, allow_inf_nan=False)


class Wave(RolloutValue):
    """Who has the change once this wave was told."""

    gateways: int | str | list[str] = Field(
        examples=["50%"],
        description="A number, a share of all, or a list of `cluster/gateway`. A number or a share "
        "includes those of earlier waves.",
    )
    callers: int = Field(
        default=ALL, ge=1, le=ALL, examples=[10], description="Percent of their callers."
    )

    @field_validator("gateways", mode="before")
    @classmethod
    def _names_some(cls, value: Any) -> Any:
        number = type(value) is int and value > 0
        share = isinstance(value, str) and _SHARE.fullmatch(value)
        names = isinstance(value, list) and {*map(type, value)} == {str}
        if not (number or share or names):
            raise ValueError('must be a number from 1, a share as "50%", or a list as ["eu/gw-1"]')
        return value


class Strategy(RolloutValue):
    """The waves of a rollout, and when one of them has failed."""

    strategy: Literal["immediate", "staged", "canary"] | None = Field(
        default=None,
        examples=["canary"],
        description="`immediate`: all at once. `staged`: 10 %, 50 % and 100 % of the gateways. "
        "`canary`: one gateway with 10 % of its callers, then all.",
    )
    waves: Annotated[list[Wave], Field(min_length=1, max_length=MAX_WAVES)] | None = Field(
        default=None,
        examples=[None],
        description="In place of `strategy`. A last wave for everybody is added if it is missing.",
    )
    promote_after: float | None = Field(
        default=None,
        ge=0,
        le=30 * 86_400,
        examples=[300],
        description="Seconds after which a paused rollout is promoted automatically, provided "
        "that `min_requests` requests have tried the wave.",
    )
    max_failures: int = Field(
        default=0, ge=0, le=1000, examples=[0], description="Gateways of a wave that may fail."
    )
    max_failure_percent: float | None = Field(
        default=None, ge=0, le=100, examples=[None], description="The same in percent of the wave."
    )
    on_failure: Literal["rollback", "stop"] = Field(
        default="rollback", examples=["rollback"], description="What follows a failed wave."
    )
    ack_timeout: float = Field(
        default=60,
        ge=5,
        le=3600,
        examples=[60],
        description="Seconds of silence after which a gateway has failed.",
    )
    min_requests: int = Field(
        default=200,
        ge=1,
        le=10**9,
        examples=[200],
        description="Requests under the new rules that a wave needs before its traffic is "
        "evaluated, and before it is promoted automatically.",
    )
    approvals: int = Field(
        default=0,
        ge=0,
        le=10,
        examples=[0],
        description="How many others than the author must approve before the start.",
    )

    @model_validator(mode="after")
    def _one_way(self) -> Self:
        if (self.strategy is None) == (self.waves is None):
            raise ValueError("must have either strategy or waves")
        return self


def fitted(strategy: Strategy, gateways: Collection[str]) -> Strategy:
    """Return the strategy for a new rollout. With one gateway, `staged` stages its callers.

    Shares of a single gateway would make one wave, which completes before any request has tried it.
    """
    if strategy.strategy != "staged" or len(gateways) != 1:
        return strategy
    waves = [Wave(gateways=1, callers=10), Wave(gateways=1, callers=50)]
    return strategy.model_copy(update={"strategy": None, "waves": waves})


def shares_by_wave(
    rollout_id: str, strategy: Strategy, gateways: Collection[str]
) -> list[dict[str, int]]:
    """Return for each wave the percent of callers with the change, by `cluster/gateway`.

    No share ever falls. Waves that add nothing are left out.
    """
    order = sorted(gateways, key=lambda name: sha256(f"{rollout_id}/{name}".encode()).digest())
    written = [(wave.gateways, wave.callers) for wave in strategy.waves or ()]
    waves = [dict.fromkeys(order, 0)]
    for some, callers in (*_STRATEGIES.get(strategy.strategy or "", written), (order, ALL)):
        before = waves[-1]
        if more := {name: callers for name in _chosen(some, order) if before[name] < callers}:
            waves.append(before | more)
    return waves[1:] or waves


def _chosen(some: int | str | list[str], order: list[str]) -> Collection[str]:
    if isinstance(some, list):
        return {*some} & {*order}
    if isinstance(some, str):
        some = -(-int(some.rstrip(" %")) * len(order) // 100)
    return order[:some]
