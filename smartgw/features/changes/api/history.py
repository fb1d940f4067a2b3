"""API endpoints for the history of changes across all gateways."""

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final

from pydantic import Field

from smartgw.control.api import models
from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError, unavailable
from smartgw.control.context import Context
from smartgw.control.health.changes import MAX_OWNERS, ReportedChange
from smartgw.features.apps.queries import policy_keys_of
from smartgw.features.apps.rules_toml import with_text
from smartgw.features.changes.api.apply import ApplyApi
from smartgw.features.changes.api.rollback_offers import GenerationTest, RollbackOffers, refused
from smartgw.features.changes.history import MAX_CHANGES, ChangeStatus, past_size
from smartgw.features.changes.stored_history import StoredHistory
from smartgw.features.rollouts.outcomes import RecordDiff, RollbackOffer
from smartgw.state.tenant_queue import TenantExecutor

_LIST_CHECK_SECONDS: Final = 2.0
_SINGLE_CHECK_SECONDS: Final = 8.0
"""How long a request spends on finding out what can be rolled back."""
_LIST_CHECK_RECORDS: Final = 100
"""A list does not check a larger change, because a few of those would use up all of its time."""
_ROLLOUT_ENDS: Final = ("rollout.complete", "rollout.rolled_back")
_MAX_DIFF_RECORDS: Final = 20


class ChangesQuery(models.Model):
    """Query parameters for listing changes."""

    match: str = Field(
        default="", max_length=300, description="Return only changes that contain this text."
    )
    app: str | None = Field(
        default=None,
        max_length=256,
        description="Return only changes to this app or its rules, policies, domains, keys and "
        "certificates.",
    )
    tenant: models.Id | None = Field(default=None, description="Return only this tenant's changes.")
    rollback: bool = Field(
        default=False, description="Also check whether each change can be rolled back."
    )
    limit: models.PageSize = models.DEFAULT_PAGE
    cursor: str = Field(
        default="",
        pattern="^([0-9]{1,19}-[0-9a-f]{16}-[0-9]{1,4})?$",
        description="The `next_cursor` from the previous page.",
    )


class ChangeQuery(models.Model):
    """Query parameters for reading the changes of a request."""

    diff: bool = Field(default=False, description="Include each change's `diff`.")


class ChangeSummary(models.Model):
    """A change made through the API."""

    request_id: str = Field(examples=["4be1c0a8d2f3e596-2a"])
    time: models.Time
    summary: str = Field(examples=["Suspended app shop"], description="What changed, in words.")
    status: ChangeStatus = Field(
        examples=["applied"],
        description="Each step of a rollout has the status of that rollout. `superseded` means "
        "that an earlier backup has been restored since, which keeps only closed access.",
    )
    undone_by: int | None = Field(
        examples=[None], description="The generation of the rollback that has undone the change."
    )
    rollout: str | None = Field(examples=[None], description="The rollout that it is a step of.")
    rollback: RollbackOffer | None = Field(
        description="Null if it was not requested, or could not be checked within two seconds. "
        f"A list does not check a change of more than {_LIST_CHECK_RECORDS} records, or of a "
        f"policy that had {MAX_OWNERS} apps or more."
    )
    action: str = Field(examples=["app.replace"])
    subject: str = Field(examples=["shop"], description="The IDs of the changed resources.")
    author: str = Field(examples=["deploy"])
    gateway: str | None = Field(
        examples=["eu-1/gw-1"],
        description="The gateway that handled the request. Null for tenants.",
    )
    generation: int | None = Field(
        examples=[42], description="The resulting generation, or null if no record was written."
    )
    note: str = Field(examples=["ticket 4711"])


class ChangeList(models.Model):
    """A list of changes, newest first."""

    changes: list[ChangeSummary]
    next_cursor: models.NextCursor
    found: int = Field(examples=[1], description="The total number of matching changes.")
    complete: bool = Field(
        examples=[True],
        description="False until this gateway has read the stored history, which requires NATS.",
    )


class ChangeDetail(ChangeSummary):
    """A change with the details from the audit log."""

    before: Any = Field(examples=[{"limit": 600}])
    after: Any = Field(examples=[{"limit": 60}])
    truncated: bool = Field(
        examples=[False],
        description="Whether `before` and `after` are available only in the audit log.",
    )
    diff: list[RecordDiff] | None = Field(
        default=None,
        description=f"Only with `?diff=true`. Covers the first {_MAX_DIFF_RECORDS} records. "
        "Rules and policies are included while NATS has both versions.",
    )


class ChangeDetailList(models.Model):
    """The changes made by one API request."""

    changes: list[ChangeDetail]


class ChangesApi(Endpoints, tag="gateway"):
    """The history of changes. It also provides `ChangeOutcomes` for rollouts."""

    def __init__(self, gateway: Context, history: StoredHistory, apply: ApplyApi) -> None:
        self._gateway = gateway
        self._history = history
        self._apply = apply
        self._offers = RollbackOffers(gateway, apply)
        self._executor = TenantExecutor()

    async def load(self) -> None:
        await self._history.load()

    def undone(self) -> dict[int, int]:
        return self._history.log.outcomes().undone

    async def offer(self, call: ApiRequest, generation: int) -> RollbackOffer | None:
        if undone_by := self.undone().get(generation):
            return _already_undone(undone_by)
        return (await self._offers.check(call, [generation], _SINGLE_CHECK_SECONDS)).get(generation)

    async def diff(self, call: ApiRequest, generation: int) -> list[dict[str, Any]]:
        return await self._apply.diff(call, generation)

    @endpoint(
        "GET",
        "/api/v3/changes",
        ResponseSpec(200, "The changes, newest first.", ChangeList),
        scope=OperationScope.TENANTS,
    )
    async def list_changes(self, call: ApiRequest, query: ChangesQuery) -> Reply:
        """List recent changes.

        Covers the last 1,000 changes across all gateways. Tenants see only changes to their own
        resources. Changes by the platform show `operator` as the author.
        """
        call.require_permission()
        await self._history.load()
        changes, total = self._history.log.find(
            query.match,
            MAX_CHANGES,
            permissions=call.service.permissions,
            app_id=query.app,
            policies=policy_keys_of(self._gateway.state, query.app) if query.app else (),
            tenant=query.tenant,
        )
        page, next_cursor = page_after(changes, query.cursor, query.limit)
        seconds = _LIST_CHECK_SECONDS if query.rollback else 0
        rows = await self._rows(call, page, seconds, self._costly_among(page))
        return Reply(
            {
                "changes": rows,
                "next_cursor": next_cursor,
                "found": total,
                "complete": self._history.is_complete,
            }
        )

    @endpoint("GET", "/api/v3/changes/{request_id}", ChangeDetailList, scope=OperationScope.TENANTS)
    async def read_change(self, call: ApiRequest, query: ChangeQuery) -> Reply:
        """Get the changes made by a request.

        Returns the values before and after each change, and whether it can be rolled back. The
        history has only recent changes; the audit log has older ones.
        """
        call.require_permission()
        await self._history.load()
        request_id = call.path["request_id"]
        changes = self._history.log.for_request(request_id, permissions=call.service.permissions)
        if not changes and not self._history.is_complete and self._gateway.store is not None:
            raise unavailable("this gateway has not read the stored history yet; try again")
        if not changes:
            message = f"no recent change has the request ID {request_id}; see the audit log"
            raise ApiError(404, "unknown_change", message, parameter="request_id")
        rows = await self._rows(call, changes, _SINGLE_CHECK_SECONDS)
        full = [
            {**row, "before": change.before, "after": change.after, "truncated": change.cut}
            for row, change in zip(rows, changes, strict=True)
        ]
        for row, change in zip(full, changes, strict=True) if query.diff else ():
            shown = (await self._records_of(call, change))[:_MAX_DIFF_RECORDS]
            row["diff"] = await self._executor.run(call.tenants, with_text, shown)
        return Reply({"changes": full})

    async def _records_of(self, call: ApiRequest, change: ReportedChange) -> list[dict[str, Any]]:
        generation = change.generation
        if change.action == "rollout.create":
            generation = self._history.log.outcomes().completed.get(change.rollout)
        stored = await self.diff(call, generation) if generation else []
        return stored or _reported_records(change)

    def _costly_among(self, changes: Sequence[ReportedChange]) -> GenerationTest:
        # A check covers every app of a policy, and a change lists only the first of them.
        wide = {
            item.generation for item in changes if item.policies and len(item.apps) >= MAX_OWNERS
        }

        async def is_costly(generation: int) -> bool:
            store = store_of(self._gateway)
            return generation in wide or await past_size(store, generation) > _LIST_CHECK_RECORDS

        return is_costly

    async def _rows(
        self,
        call: ApiRequest,
        changes: Sequence[ReportedChange],
        check_seconds: float,
        is_costly: GenerationTest | None = None,
    ) -> list[dict[str, Any]]:
        """Return each change as a `ChangeSummary`. Rollbacks are checked for `check_seconds`."""
        outcomes = self._history.log.outcomes()
        offers: list[RollbackOffer | None] = [None] * len(changes)
        if check_seconds:
            offers = [_known_refusal(change, outcomes.undone) for change in changes]
            unchecked = [index for index, offer in enumerate(offers) if offer is None]
            generations = [changes[index].generation or 0 for index in unchecked]
            checked = await self._offers.check(call, generations, check_seconds, is_costly)
            for index, generation in zip(unchecked, generations, strict=True):
                offers[index] = checked.get(generation)
        return [
            _change_summary(call, change, *outcomes.of(change, self._gateway.state), offer)
            for change, offer in zip(changes, offers, strict=True)
        ]


def _reported_records(change: ReportedChange) -> list[dict[str, Any]]:
    """Return the values in a change's own entry, except for those that it has only digests of."""
    versions = [(change.subject, change.before, change.after)]
    if change.action.startswith("change.") or change.action == "rollout.create":
        versions = [(name, old, change.after[name]) for name, old in (change.before or {}).items()]
    elif change.rollout:
        return []  # the steps of a rollout change only its progress
    return [
        {"record": name, "before": before, "after": after}
        for name, before, after in versions
        if before != after
        and not any(isinstance(value, dict) and "digest" in value for value in (before, after))
    ]


def _already_undone(undone_by: int) -> RollbackOffer:
    return refused(f"change {undone_by} has already undone it")


def _known_refusal(change: ReportedChange, undone: dict[int, int]) -> RollbackOffer | None:
    """Return why a change cannot be rolled back, if that follows from the history alone."""
    if change.rollout and change.action not in _ROLLOUT_ENDS:
        return refused("a rollout can be aborted, and rolled back once it is complete")
    if change.generation is None:
        return refused("it changed nothing that a rollback can restore")
    return _already_undone(undone[change.generation]) if change.generation in undone else None


def page_after(
    changes: Sequence[ReportedChange], cursor: str, limit: int
) -> tuple[list[ReportedChange], str | None]:
    """Return a page of changes, which are given newest first, and the cursor of the next page.

    A cursor is a position in time, so it survives new and evicted changes, on any gateway.
    """
    by_position: dict[str, ReportedChange] = {}
    ties: Counter[str] = Counter()
    for change in reversed(changes):
        request = sha256(change.request_id.encode()).hexdigest()[:16]
        moment = f"{int(change.time * 1_000_000):019}-{request}"
        by_position[f"{moment}-{ties[moment]:04}"] = change
        ties[moment] += 1
    positions = sorted((at for at in by_position if not cursor or at < cursor), reverse=True)
    next_cursor = positions[limit - 1] if len(positions) > limit else None
    return [by_position[at] for at in positions[:limit]], next_cursor


def _change_summary(
    call: ApiRequest,
    change: ReportedChange,
    status: ChangeStatus,
    undone_by: int | None,
    offer: RollbackOffer | None,
) -> dict[str, Any]:
    return {
        "request_id": change.request_id,
        "time": rfc3339(change.time),
        "summary": change.summary,
        "status": status,
        "undone_by": undone_by,
        "rollout": change.rollout or None,
        "rollback": None if offer is None else offer.model_dump(),
        "action": change.action,
        "subject": change.subject,
        "author": change.author,
        "gateway": f"{change.cluster}/{change.gateway}" if call.can_access(None) else None,
        "generation": change.generation,
        "note": change.note,
    }
