"""What became of a stored change. The changes feature, which is built on this one, provides it."""

from typing import Protocol

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest


class RollbackOffer(Model):
    """Whether the caller can roll back a change now, and what that would do."""

    possible: bool = Field(examples=[True])
    effect: str = Field(
        default="", examples=["Resume app shop"], description="What the rollback would do."
    )
    needs_force: bool = Field(
        default=False,
        examples=[False],
        description="Whether it would undo later changes or remove a guard.",
    )
    needs_rollout: bool = Field(
        default=False, examples=[False], description="Whether it must be a staged rollout."
    )
    reason: str = Field(default="", examples=[""], description="Why it is not possible.")


class ChangeOutcomes(Protocol):
    """Answers questions about changes, given their generations."""

    async def load(self) -> None:
        """Bring the history up to date."""

    def undone(self) -> dict[int, int]:
        """Return the generation of the rollback that has undone each change."""

    async def offer(self, call: ApiRequest, generation: int) -> RollbackOffer | None:
        """Return whether the caller can roll back a change, or None if that is not known."""
