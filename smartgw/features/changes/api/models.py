"""The request and response bodies of changes and rollbacks (contract 16.2)."""

from typing import Annotated, Any, Literal

from pydantic import Field

from smartgw.control.api.models import Model, judged
from smartgw.features.rollouts.models import RolloutView, RolloutWrite

Note = Annotated[
    str, Field(max_length=256, examples=["ticket 4711"], description="Why, for the audit log.")
]
DryRun = Annotated[bool, Field(examples=[False], description="Check it all, and store nothing.")]


def _check_manager(name: str) -> None:
    if not name.isprintable():
        raise ValueError("must contain only printable characters")


class ChangeWrite(Model):
    """Records to write and to delete. Each value is the body of the record's own PUT."""

    apps: dict[str, Any] = Field(default={}, examples=[{"shop": {"limit": 600}}])
    rules: dict[str, Any] = Field(default={}, examples=[{}], description="By app.")
    plugins: list[Any] | None = Field(default=None, examples=[None], description="For all apps.")
    enrolments: dict[str, Any] = Field(default={}, examples=[{}], description="By `cluster/host`.")
    domains: dict[str, Any] = Field(
        default={},
        examples=[{"www.example.com": {"app": "shop"}}],
        description="By domain: `app`, and optionally `mapped` and `from`.",
    )
    zones: dict[str, Any] = Field(
        default={}, examples=[{}], description="By zone: `text`, the zone's master file."
    )
    tenants: dict[str, Any] = Field(default={}, examples=[{}], description="By tenant.")
    manager: Annotated[str, Field(min_length=1, max_length=255), judged(_check_manager)] | None = (
        Field(
            default=None,
            examples=["platform"],
            description="The name under which the records are remembered for `prune`.",
        )
    )
    prune: bool = Field(
        default=False,
        examples=[False],
        description="Delete the manager's records that this change does not mention.",
    )
    force: bool = Field(
        default=False,
        examples=[False],
        description="Prune even if that deletes all or most of the manager's records.",
    )
    delete: list[str] = Field(default=[], examples=[["rules/blog", "apps/blog"]])
    note: Note = ""
    dry_run: DryRun = False
    rollout: RolloutWrite = None


class RollbackWrite(Model):
    """Which change to undo."""

    generation: int = Field(ge=1, lt=1 << 53, examples=[42])
    force: bool = Field(
        default=False, examples=[False], description="Also if its records were changed since."
    )
    note: Note = ""
    dry_run: DryRun = False
    rollout: RolloutWrite = None


class ChangedRecord(Model):
    """A record that a change makes otherwise. Only a dry run tells `before` and `after`."""

    record: str = Field(examples=["apps/shop"])
    action: Literal["create", "replace", "delete"] = Field(examples=["replace"])
    before: Any = Field(default=None, examples=[{"limit": 600}])
    after: Any = Field(default=None, examples=[{"limit": 60}])


class AppliedChange(Model):
    """A change that is stored, or would be."""

    generation: int = Field(examples=[42], description="The present one if nothing was stored.")
    changed: list[ChangedRecord]
    unchanged: int = Field(examples=[0], description="Records that were as wanted already.")
    orphaned: list[str] = Field(
        examples=[[]], description="The manager's records that the change omits, without `prune`."
    )
    advice: list[str] = Field(examples=[[]], description="What is allowed, but may not be meant.")
    dry_run: DryRun
    rollout: RolloutView | None = Field(
        default=None, examples=[None], description="It has all of `changed` but the facts."
    )
