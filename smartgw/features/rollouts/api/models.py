"""The requests and responses of the API for rollouts."""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from smartgw.control.api.models import Id, Model, Time
from smartgw.features.rollouts.outcomes import RecordDiff, RollbackOffer
from smartgw.features.rollouts.records import RolloutState, WaveStatus
from smartgw.features.rollouts.strategy import Strategy

RolloutWrite = Annotated[
    Strategy | None,
    BeforeValidator(lambda value: {"strategy": value} if isinstance(value, str) else value),
    Field(
        examples=[None],
        description=(
            "Roll out the change to the gateways in waves. A string is shorthand for `strategy`."
        ),
    ),
]


class RolloutSummary(Model):
    """A summary of a staged rollout."""

    id: str = Field(examples=["r-12"])
    tenants: list[str] = Field(
        examples=[["acme"]], description="Whose records it changes. Empty if any is the platform's."
    )
    state: RolloutState = Field(
        examples=["paused"], description="A completed rollout that is undone is `rolled_back`."
    )
    undone_by: int | None = Field(
        examples=[None], description="The generation of the rollback that has undone it."
    )
    has_failed: bool = Field(
        examples=[False], description="Whether a failure has led to its rollback."
    )
    has_edit: bool = Field(
        examples=[False], description="Whether it was rolled back and has kept its edit."
    )
    wave: int = Field(examples=[1], description="The current wave, or 0 before the start.")
    waves: int = Field(examples=[2])
    generation: int = Field(
        examples=[14],
        description=(
            "The generation of the rollout's start or rollback. Once it has finished, the "
            "generation of its change, or of the revocations that it has kept."
        ),
    )
    reason: str = Field(
        examples=[""],
        description="Why it is stopped, rolled back or overdue, and what it dropped or kept.",
    )
    records: list[str] = Field(
        examples=[["rules/shop"]], description="The first few records that the rollout changes."
    )
    record_count: int = Field(examples=[1])
    author: str = Field(examples=["deploy"])
    note: str = Field(examples=["the new checkout"])
    created_at: Time
    changed_at: Time
    actions: list[str] = Field(
        examples=[["promote", "abort"]], description="The actions that are currently available."
    )


class RolloutGateway(Model):
    """A gateway in a rollout."""

    gateway: str = Field(examples=["eu-1/gw-1"])
    wave: int = Field(examples=[1], description="The first wave that includes the gateway.")
    callers: int = Field(
        examples=[10],
        description="The percentage of callers that should currently get the new rules.",
    )
    status: WaveStatus = Field(examples=["acked"])
    error: str = Field(
        examples=[""], description="The reason that the gateway rejected the change."
    )


class VariantTraffic(Model):
    """The requests for the changed apps under one set of rules."""

    requests: int = Field(examples=[1200])
    errors: int = Field(
        examples=[2],
        description="The number of requests that got a 5xx response or matched no route.",
    )


class RolloutTraffic(Model):
    """Request counts across all gateways since the current wave started."""

    new: VariantTraffic
    old: VariantTraffic
    baseline: VariantTraffic | None = Field(
        description="The ten minutes before the rollout, which the new rules are compared with "
        "while no request uses the old rules. Otherwise null."
    )


class RolloutWave(Model):
    """A wave of a rollout."""

    reach: str = Field(
        examples=["10% of the callers at 1 of 2 gateways"],
        description="Who has the change in this wave.",
    )
    status: Literal["pending", "current", "failed", "done", "undone"] = Field(examples=["current"])


class RolloutView(RolloutSummary):
    """A rollout with its gateways and its traffic."""

    strategy: Strategy
    plan: list[RolloutWave] = Field(description="The waves, in order.")
    rollback: RollbackOffer | None = Field(
        default=None,
        description="Whether the caller can roll back what a finished rollout has stored. "
        "Present only when reading a rollout that has stored a change.",
    )
    edit: dict[str, Any] | None = Field(
        default=None,
        examples=[{"apps": {"shop": {"limit": 60}}}],
        description="The edit as a change that can be applied again. Present only with "
        "`?diff=true`, for a rollout with `has_edit`.",
    )
    approved_by: list[str] = Field(
        examples=[["ops-1"]],
        description="A tenant's token sees only its own name, and `another user` for the others.",
    )
    leader: str | None = Field(
        examples=["eu-1/gw-1"], description="The gateway that evaluates and advances the rollout."
    )
    gateways: list[RolloutGateway] = Field(
        description="A tenant's token sees only the tenant's own remote gateways."
    )
    hidden_gateways: int = Field(
        examples=[0], description="The number of gateways in the rollout that are not listed."
    )
    traffic: RolloutTraffic | None = Field(
        description="Traffic by rules version, or null unless both versions are in use."
    )
    diff: list[RecordDiff] | None = Field(
        default=None,
        description="Present only with `?diff=true`. Covers the first 20 records.",
    )


class RolloutList(Model):
    """Recent rollouts, newest first."""

    rollouts: list[RolloutSummary]


class RolloutListQuery(Model):
    """Selects rollouts."""

    tenant: Id | None = Field(default=None, description="Return only this tenant's rollouts.")


class RolloutQuery(Model):
    """Query parameters for reading a rollout."""

    diff: bool = Field(
        default=False, examples=[True], description="Include the values that the rollout changes."
    )


class PromoteQuery(Model):
    """Query parameters that make a promotion idempotent."""

    wave: int = Field(
        default=0,
        ge=0,
        le=100,
        examples=[1],
        description="Promote only if this is the current wave.",
    )


class RemoveGatewayQuery(Model):
    """Query parameters for removing a permanently unavailable gateway."""

    gateway: str = Field(
        default="",
        max_length=600,
        examples=["eu-1/gw-2"],
        description="The gateway's name, as listed in the rollout.",
    )
