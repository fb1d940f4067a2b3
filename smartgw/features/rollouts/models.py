"""The models of rollouts (contract 16.10 to 16.15)."""

from typing import Annotated

from pydantic import BeforeValidator, Field

from smartgw.control.api.models import Model, Time
from smartgw.features.rollouts.progress import RolloutState, WaveAnswer
from smartgw.features.rollouts.strategy import Strategy

RolloutWrite = Annotated[
    Strategy | None,
    BeforeValidator(lambda value: {"strategy": value} if isinstance(value, str) else value),
    Field(
        examples=[None],
        description="Take the change through the gateways in waves. A text is the `strategy`.",
    ),
]


class RolloutSummary(Model):
    """A change on its way through the gateways."""

    id: str = Field(examples=["r-12"])
    state: RolloutState = Field(examples=["paused"])
    wave: int = Field(examples=[1], description="The wave told last; 0 before the start.")
    waves: int = Field(examples=[2])
    generation: int = Field(
        examples=[14],
        description="That of its start or its rollback. Once it is complete, that of its change.",
    )
    why: str = Field(
        examples=[""],
        description="Why it was stopped or rolled back, or why its promotion is overdue.",
    )
    records: list[str] = Field(examples=[["rules/shop"]], description="The first that it changes.")
    record_count: int = Field(examples=[1])
    author: str = Field(examples=["deploy"])
    note: str = Field(examples=["the new checkout"])
    created_at: Time
    changed_at: Time
    acts: list[str] = Field(examples=[["promote", "abort"]], description="What can be done now.")


class RolloutGateway(Model):
    """A gateway in a rollout."""

    gateway: str = Field(examples=["eu-1/gw-1"])
    wave: int = Field(examples=[1], description="The first wave that it is in.")
    callers: int = Field(examples=[10], description="Percent that should have the new rules now.")
    answer: WaveAnswer = Field(examples=["acked"])
    refusal: str = Field(examples=[""], description="Why it refuses the change.")


class SideTraffic(Model):
    """The requests for the changed apps under one set of rules."""

    requests: int = Field(examples=[1200])
    wrong: int = Field(examples=[2], description="Those with 5xx, or without a route.")


class RolloutTraffic(Model):
    """The requests at all gateways since the last wave was told."""

    new: SideTraffic
    old: SideTraffic


class RolloutView(RolloutSummary):
    """A rollout with its gateways and its traffic."""

    strategy: Strategy
    approved_by: list[str] = Field(examples=[["ops-1"]])
    leader: str | None = Field(examples=["eu-1/gw-1"], description="The gateway that judges it.")
    gateways: list[RolloutGateway] = Field(
        description="A tenant's token sees only the tenant's own remote gateways."
    )
    hidden_gateways: int = Field(
        examples=[0], description="The number of gateways in the rollout that are not listed."
    )
    traffic: RolloutTraffic | None = Field(description="null unless two sets of rules are in use.")


class RolloutList(Model):
    """The last rollouts, the newest first."""

    rollouts: list[RolloutSummary]
