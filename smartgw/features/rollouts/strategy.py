"""Decides which gateways and callers get a change in which wave."""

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
"""The (gateways, callers) of each wave except the last, which always covers all traffic."""


class RolloutValue(BaseModel):
    """Base model for immutable rollout data. Unknown fields are rejected."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True, allow_inf_nan=False)


class Wave(RolloutValue):
    """The gateways and callers that get the change in one wave."""

    gateways: int | str | list[str] = Field(
        examples=["50%"],
        description=(
            "A count, a percentage of all gateways, or a list of `cluster/gateway` names. A "
            "count or percentage includes the gateways of earlier waves."
        ),
    )
    callers: int = Field(
        default=ALL,
        ge=1,
        le=ALL,
        examples=[10],
        description="The percentage of callers on these gateways that get the change.",
    )

    @field_validator("gateways", mode="before")
    @classmethod
    def _check_gateways(cls, value: Any) -> Any:
        number = type(value) is int and value > 0
        share = isinstance(value, str) and _SHARE.fullmatch(value)
        names = isinstance(value, list) and {*map(type, value)} == {str}
        if not (number or share or names):
            raise ValueError(
                'must be a positive number, a percentage such as "50%", or a list such as '
                '["eu/gw-1"]'
            )
        return value


class Strategy(RolloutValue, title="RolloutStrategy"):
    """A rollout's waves and failure criteria."""

    strategy: Literal["immediate", "staged", "canary"] | None = Field(
        default=None,
        examples=["canary"],
        description=(
            "`immediate`: all gateways at once. `staged`: 10%, 50% and then 100% of the "
            "gateways. `canary`: 10% of the callers on one gateway, then all traffic."
        ),
    )
    waves: Annotated[list[Wave], Field(min_length=1, max_length=MAX_WAVES)] | None = Field(
        default=None,
        examples=[None],
        description=(
            "Custom waves to use instead of `strategy`. A final wave for all traffic is added if "
            "needed."
        ),
    )
    promote_after: float | None = Field(
        default=None,
        ge=0,
        le=30 * 86_400,
        examples=[300],
        description=(
            "Seconds after which a paused rollout is promoted automatically, provided that the "
            "wave has handled `min_requests` requests."
        ),
    )
    max_failures: int = Field(
        default=0,
        ge=0,
        le=1000,
        examples=[0],
        description="The number of gateways in a wave that may fail.",
    )
    max_failure_percent: float | None = Field(
        default=None,
        ge=0,
        le=100,
        examples=[None],
        description="The percentage of gateways in a wave that may fail.",
    )
    on_failure: Literal["rollback", "stop"] = Field(
        default="rollback",
        examples=["rollback"],
        description="The action to take when a wave fails.",
    )
    ack_timeout: float = Field(
        default=60,
        ge=5,
        le=3600,
        examples=[60],
        description="Seconds without a report after which a gateway is considered failed.",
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
        description=(
            "The number of approvals, other than the author's, required before the rollout can "
            "start."
        ),
    )

    @model_validator(mode="after")
    def _check_strategy_or_waves(self) -> Self:
        if (self.strategy is None) == (self.waves is None):
            raise ValueError("must have either strategy or waves")
        return self


def adapt_strategy(strategy: Strategy, gateways: Collection[str]) -> Strategy:
    """Adapt a strategy to the fleet size.

    With only one gateway, `staged` ramps up the percentage of callers instead. Otherwise, the
    rollout would have a single wave and would complete before handling any requests.
    """
    if strategy.strategy != "staged" or len(gateways) != 1:
        return strategy
    waves = [Wave(gateways=1, callers=10), Wave(gateways=1, callers=50)]
    return strategy.model_copy(update={"strategy": None, "waves": waves})


def shares_by_wave(
    rollout_id: str, strategy: Strategy, gateways: Collection[str]
) -> list[dict[str, int]]:
    """Return the percentage of callers that get the change, per wave and gateway.

    Gateways are keyed by `cluster/gateway`. Percentages never decrease, and waves that add no
    traffic are omitted.
    """
    order = sorted(gateways, key=lambda name: sha256(f"{rollout_id}/{name}".encode()).digest())
    custom_waves = [(wave.gateways, wave.callers) for wave in strategy.waves or ()]
    waves = [dict.fromkeys(order, 0)]
    for selector, callers in (
        *_STRATEGIES.get(strategy.strategy or "", custom_waves),
        (order, ALL),
    ):
        before = waves[-1]
        if increases := {
            name: callers for name in _select_gateways(selector, order) if before[name] < callers
        }:
            waves.append(before | increases)
    return waves[1:] or waves


def describe_wave(shares: Collection[int]) -> str:
    """Say who has the change in a wave, given the percentage of callers at each gateway."""
    reached = [share for share in shares if share]
    if not reached:
        return "no callers"
    lowest, highest = min(reached), max(reached)
    if lowest == ALL and len(reached) == len(shares):
        return "all callers"
    percent = f"{lowest}%" if lowest == highest else f"{lowest}% to {highest}%"
    callers = "all callers" if lowest == ALL else f"{percent} of the callers"
    if len(reached) == len(shares):
        return callers
    return f"{callers} at {len(reached):,} of {len(shares):,} gateways"


def _select_gateways(selector: int | str | list[str], order: list[str]) -> Collection[str]:
    if isinstance(selector, list):
        return {*selector} & {*order}
    if isinstance(selector, str):
        selector = -(-int(selector.rstrip(" %")) * len(order) // 100)
    return order[:selector]
