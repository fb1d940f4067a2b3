"""Whether a stored change can be rolled back. The changes feature decides that."""

from pydantic import Field

from smartgw.control.api.models import Model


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
