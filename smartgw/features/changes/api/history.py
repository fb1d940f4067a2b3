"""API endpoints for the history of changes across all gateways."""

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
from smartgw.features.changes.history import ChangeLog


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
    limit: models.PageSize = models.DEFAULT_PAGE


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
            query.match, query.limit, permissions=call.service.permissions, app_id=query.app
        )
        summaries = [_change_summary(call, change) for change in changes]
        return Reply({"changes": summaries, "found": total})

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
