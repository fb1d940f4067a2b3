"""What a change did, and whether it can be rolled back. The changes feature decides that."""

from typing import Any

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.features.apps.rules_toml import RecordText


class RecordDiff(Model):
    """A record before and after a change."""

    record: str = Field(examples=["apps/shop"])
    before: Any = Field(examples=[{"limit": 600}], description="Null if the record is new.")
    after: Any = Field(examples=[{"limit": 60}], description="Null if the record is deleted.")
    text: RecordText


class RollbackOffer(Model):
    """Whether the caller can roll back a change now, and what that would do."""

    possible: bool = Field(examples=[True])
    effect: str = Field(
        default="", examples=["Resume app shop"], description="What the rollback would do."
    )
    warnings: list[str] = Field(
        default=[], examples=[[]], description="What else it would do, and what it would keep."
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
