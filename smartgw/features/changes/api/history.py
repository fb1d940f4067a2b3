"""API endpoints for the history of changes across all gateways."""

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256
from typing import Any

from pydantic import Field

from smartgw.control.api import models
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, rfc3339
from smartgw.control.context import Context
from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes.history import MAX_CHANGES, ChangeLog


class ChangesQuery(models.Model):
    """Query parameters for listing changes."""

    match: str = Field(
        default="", max_length=300, description="Return only changes that contain this text."
    )
    app: str | None = Field(
        default=None,
        max_length=256,
        description="Return only changes to this app or its rules, domains, keys and certificates.",
    )
    tenant: models.Id | None = Field(default=None, description="Return only this tenant's changes.")
    limit: models.PageSize = models.DEFAULT_PAGE
    cursor: str = Field(
        default="",
        pattern="^([0-9]{1,19}-[0-9a-f]{16}-[0-9]{1,4})?$",
        description="The `next_cursor` from the previous page.",
    )


class ChangeSummary(models.Model):
    """A change made through the API."""

    request_id: str = Field(examples=["4be1c0a8d2f3e596-2a"])
    time: models.Time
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


class ChangeDetail(ChangeSummary):
    """A change with the details from the audit log."""

    before: Any = Field(examples=[{"limit": 600}])
    after: Any = Field(examples=[{"limit": 60}])
    truncated: bool = Field(
        examples=[False],
        description="Whether `before` and `after` are available only in the audit log.",
    )


class ChangeDetailList(models.Model):
    """The changes made by one API request."""

    changes: list[ChangeDetail]


class ChangesApi(Endpoints, tag="gateway"):
    """The history of changes."""

    def __init__(self, gateway: Context, history: ChangeLog) -> None:
        self._gateway = gateway
        self._history = history

    @endpoint(
        "GET",
        "/api/v3/changes",
        ResponseSpec(200, "The changes, newest first.", ChangeList),
        scope=OperationScope.TENANTS,
    )
    async def list_changes(self, call: ApiRequest, query: ChangesQuery) -> Reply:
        """List recent changes.

        Covers the last 1,000 changes across all gateways. Changes made before this gateway started
        are read from the NATS bucket's history. Tenants see only changes to their own resources.
        Changes by the platform show `operator` as the author.
        """
        call.require_permission()
        await self._history.load(self._gateway.store)
        changes, total = self._history.find(
            query.match,
            MAX_CHANGES,
            permissions=call.service.permissions,
            app_id=query.app,
            tenant=query.tenant,
        )
        page, next_cursor = page_after(changes, query.cursor, query.limit)
        summaries = [_change_summary(call, change) for change in page]
        return Reply({"changes": summaries, "next_cursor": next_cursor, "found": total})

    @endpoint("GET", "/api/v3/changes/{request_id}", ChangeDetailList, scope=OperationScope.TENANTS)
    async def read_change(self, call: ApiRequest) -> Reply:
        """Get the changes made by a request.

        Returns the values before and after each change. Only recent changes are held in memory; the
        audit log is the permanent record.
        """
        call.require_permission()
        await self._history.load(self._gateway.store)
        request_id = call.path["request_id"]
        changes = self._history.for_request(request_id, permissions=call.service.permissions)
        if not changes:
            message = f"no recent change has the request ID {request_id}; see the audit log"
            raise ApiError(404, "unknown_change", message, parameter="request_id")
        full = [
            {
                **_change_summary(call, change),
                "before": change.before,
                "after": change.after,
                "truncated": change.cut,
            }
            for change in changes
        ]
        return Reply({"changes": full})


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


def _change_summary(call: ApiRequest, change: ReportedChange) -> dict[str, Any]:
    return {
        "request_id": change.request_id,
        "time": rfc3339(change.time),
        "action": change.action,
        "subject": change.subject,
        "author": change.author,
        "gateway": f"{change.cluster}/{change.gateway}" if call.can_access(None) else None,
        "generation": change.generation,
        "note": change.note,
    }
