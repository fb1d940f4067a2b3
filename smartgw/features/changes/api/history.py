"""The API's operations on the last changes of all gateways (contract 17.15)."""

import asyncio
import contextlib
from typing import Any

from pydantic import Field

from smartgw.control.api import models
from smartgw.control.api.operations import (
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, rfc3339
from smartgw.control.context import Context
from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes.history import last_changes
from smartgw.state.interface import DurableState, StateUnavailable

_RECALL_SECONDS = 3.0
"""How long a list waits for the changes from before the start."""


class ChangesAsked(models.Model):
    """Which changes to list."""

    match: str = Field(default="", max_length=300, description="Only changes with this text.")
    limit: models.PageSize = models.DEFAULT_PAGE


class ListedChange(models.Model):
    """A change by a caller of the API."""

    request_id: str = Field(examples=["4be1c0a8d2f3e596-2a"])
    time: models.Time
    action: str = Field(examples=["app.replace"])
    subject: str = Field(examples=["shop"], description="The ids of what was changed.")
    author: str = Field(examples=["deploy"])
    gateway: str = Field(examples=["eu-1/gw-1"], description="Where it was made.")
    generation: int | None = Field(examples=[42], description="null: it wrote no record.")
    note: str = Field(examples=["ticket 4711"])


class ListedChanges(models.Model):
    """The newest changes first."""

    changes: list[ListedChange]
    found: int = Field(examples=[1], description="How many match.")


class FullChange(ListedChange):
    """A change as in the audit log."""

    before: Any = Field(examples=[{"limit": 600}])
    after: Any = Field(examples=[{"limit": 60}])
    cut: bool = Field(examples=[False], description="Only the audit log has them.")


class FullChanges(models.Model):
    """The changes of one request."""

    changes: list[FullChange]


class ChangesApi(Endpoints, tag="gateway"):
    """The history of changes."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway
        self._recalling: asyncio.Task[None] | None = None

    @endpoint(
        "GET",
        "/api/v3/changes",
        ResponseSpec(200, "The newest first.", ListedChanges),
    )
    async def list_changes(self, call: Call, query: ChangesAsked) -> Reply:
        """Who changed what.

        The last 1,000 changes at all gateways. Those from before the start of this one are read
        from the history of the bucket.
        """
        durable = self._gateway.durable
        if self._recalling is None and durable is not None and durable.age == 0:
            self._recalling = asyncio.create_task(self._recall(durable), name="past changes")
        if self._recalling is not None and not self._recalling.done():
            await asyncio.wait((self._recalling,), timeout=_RECALL_SECONDS)
        changes, found = self._gateway.changes.find(query.match, query.limit)
        return Reply({"changes": [*map(_listed, changes)], "found": found})

    async def _recall(self, durable: DurableState) -> None:
        with contextlib.suppress(StateUnavailable):
            self._gateway.changes.add_past(await last_changes(durable))

    @endpoint("GET", "/api/v3/changes/{request_id}", ResponseSpec(200, "The changes.", FullChanges))
    async def read_change(self, call: Call) -> Reply:
        """What a request changed, before and after.

        It is kept in memory. The audit log has it for good.
        """
        request_id = call.path["request_id"]
        changes = self._gateway.changes.of_request(request_id)
        if not changes:
            message = f"no change by the request {request_id} is kept; see the audit log"
            raise ApiError(404, "unknown_change", message, parameter="request_id")
        full = [
            {**_listed(one), "before": one.before, "after": one.after, "cut": one.cut}
            for one in changes
        ]
        return Reply({"changes": full})


def _listed(change: ReportedChange) -> dict[str, Any]:
    return {
        "request_id": change.request_id,
        "time": rfc3339(change.time),
        "action": change.action,
        "subject": change.subject,
        "author": change.author,
        "gateway": f"{change.cluster}/{change.gateway}",
        "generation": change.generation,
        "note": change.note,
    }
