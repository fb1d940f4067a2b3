"""The API for the history of outages."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Mapping
from typing import Any, Final, Literal
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from pydantic import Field, ValidationError

from smartgw.base import slices
from smartgw.base.hostnames import canonical_pattern, wildcard_of
from smartgw.control.api.models import DEFAULT_PAGE, Model, PageSize, Time
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.period import Period
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.api.responses import (
    ApiError,
    bad_parameter,
    parameter,
    require_app,
    rfc3339,
    unknown,
)
from smartgw.control.context import Context
from smartgw.features.apps.queries import name_holder, serving_app
from smartgw.features.status.outages.merge import Merged, merge
from smartgw.features.status.outages.records import (
    MAX_PER_ANSWER,
    RETENTION_SECONDS,
    GatewayHistory,
    GatewayReason,
    OutageState,
    Selection,
)
from smartgw.features.status.outages.service import OutageRecording
from smartgw.telemetry.status_reasons import StatusReason

_MAX_CONCURRENT: Final = 8
"""Keeps one gateway from using up the others' `queries.MAX_RUNNING`."""
_PEER_QUERY: Final = gateway_query("gateway_outages", query=Selection)


class OutageQuery(Period):
    """Selects outages. By default, those of all apps in the last 90 days are listed."""

    app: str = Field(
        default="",
        max_length=256,
        examples=[""],
        description="Only the outages of this app and its hostnames.",
    )
    hostname: str = Field(
        default="",
        max_length=2048,
        examples=[""],
        description="Only the outages that affected this hostname, or the hostname of this URL.",
    )
    tenant: str = Field(
        default="",
        max_length=64,
        examples=[""],
        description="Only this tenant's outages. For an app, the default is its current tenant.",
    )
    limit: PageSize = DEFAULT_PAGE


class ListedOutage(Model):
    """A period in which requests failed, or would have."""

    scope: Literal["app", "hostname", "gateway"] = Field(
        description="What was down. The downtime of a gateway concerns all apps."
    )
    app_id: str | None = Field(examples=["shop"], description="Null for a gateway.")
    tenant: str | None = Field(examples=["acme"], description="The app's tenant at the time.")
    hostname: str | None = Field(examples=[None], description="Null unless `scope` is `hostname`.")
    start: Time
    end: Time | None = Field(description="Null while the outage lasts.")
    duration_seconds: float = Field(examples=[252.0])
    state: OutageState = Field(examples=["down"], description="The worst state that it reached.")
    reason: StatusReason | GatewayReason = Field(
        examples=["app_unreachable"], description="The first cause."
    )
    message: str = Field(examples=['A host is connected, but cannot reach "shop".'])
    failed_requests: int | None = Field(
        examples=[93],
        description="Summed over all gateways. Null for a hostname or a gateway, because its "
        "requests do not arrive.",
    )
    gateways: list[str] = Field(
        examples=[["eu-1/gw-1"]],
        description="The gateways that saw the outage, or that were down. Empty for tenants.",
    )


class OutageCoverage(Model):
    """Whether all gateways contributed their history."""

    complete: bool
    missing: list[str] = Field(
        examples=[[]], description="The gateways that did not respond. Always empty for tenants."
    )


class OutageList(Model):
    """The outages that overlap a period, newest first."""

    outages: list[ListedOutage]
    truncated: bool = Field(
        description="Whether there may be older ones. To get them, set `until` before the last "
        "`start`."
    )
    recorded_since: Time | None = Field(
        description="Nothing is known about earlier times. Null if no gateway responded."
    )
    coverage: OutageCoverage


class OutagesApi(Endpoints, tag="gateway"):
    """Past and ongoing outages."""

    def __init__(self, context: Context, recording: OutageRecording) -> None:
        self._context = context
        self._recording = recording
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)
        self._turns = WeakValueDictionary[frozenset[str] | None, asyncio.Lock]()
        context.api.relay.register(_PEER_QUERY, self._answer_peer)

    @endpoint(
        "GET",
        "/api/v3/outages",
        ResponseSpec(200, "The outages, newest first.", OutageList),
        ResponseSpec(404, "The app or hostname is unknown, and had no outages."),
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def list_outages(self, call: ApiRequest, query: OutageQuery) -> Reply:
        """List outages.

        Returns the outages of the last 90 days that overlap a period, each once, however many
        gateways saw it. The list includes the downtime of the gateways themselves. Tenants get only
        the outages from the time in which an app was theirs.
        """
        call.require_permission()
        now = time.time()
        selection, unknown_target = self._selection(call, query, now)
        histories = await self._histories(selection, call)
        missing = self._gateways() - histories.keys()
        permissions = call.service.permissions
        found = [
            item
            for item in merge(histories, missing)
            if not item.outage.app_id or permissions.covers_app(item.outage.app_id)
        ]
        if unknown_target is not None and not found and not await self._has_any(selection, call):
            raise unknown_target
        # Before the end of the shortest full answer, the outages would be incomplete.
        full = (item.outages for item in histories.values() if len(item.outages) >= MAX_PER_ANSWER)
        horizon = max((outages[-1].start for outages in full), default=0.0)
        shown = [item for item in found if item.outage.start >= horizon][: query.limit]
        is_platform = call.tenants is None
        began = min((item.recorded_since for item in histories.values()), default=None)
        return Reply(
            {
                "outages": [
                    _describe(item, now, with_gateways=is_platform)
                    async for item in slices.sliced(shown)
                ],
                "truncated": bool(horizon) or len(shown) < len(found),
                "recorded_since": began and rfc3339(max(began, now - RETENTION_SECONDS)),
                "coverage": {
                    "complete": not missing,
                    "missing": sorted(missing) if is_platform else [],
                },
            }
        )

    def _selection(
        self, call: ApiRequest, query: OutageQuery, now: float
    ) -> tuple[Selection, ApiError | None]:
        """Return what the caller may get, and the error for a target that does not exist now."""
        if query.app and query.hostname:
            raise bad_parameter("hostname", "hostname: cannot be combined with app")
        permissions = call.service.permissions
        app_id = query.app
        hostnames: tuple[str, ...] = ()
        if query.hostname:
            hostname = parameter(hostname_in, query.hostname, "hostname")
            app_id = self._app_at(hostname) or ""
            has_own_record = name_holder(self._context.state, hostname) is not None
            hostnames = (hostname,) if has_own_record else (hostname, wildcard_of(hostname))
        else:
            require_app(permissions, app_id or None)
        tenants: Collection[str] | None = call.tenants
        owner = self._context.apps.tenant(app_id) if app_id else None
        is_visible = owner is not None and call.can_access(owner) and permissions.covers_app(app_id)
        if query.tenant:
            tenants = [query.tenant] if call.can_access(query.tenant) else []
        elif owner is not None and is_visible:
            tenants = [owner]
        error = None
        if hostnames and not is_visible:
            app_id = ""  # the answer must not depend on another tenant's app
            error = unknown("hostname", hostnames[0])
        elif app_id and not is_visible:
            error = unknown("app", app_id)
        since, until = query.bounds()
        selection = Selection(
            app_id=app_id,
            hostnames=hostnames,
            tenants=None if tenants is None else tuple(sorted(filter(None, tenants))),
            since=max(since, now - RETENTION_SECONDS),
            until=min(until, now + RETENTION_SECONDS),
        )
        return selection, error

    def _app_at(self, hostname: str) -> str | None:
        state = self._context.state
        label, _, parent = hostname.partition(".")
        holder = (
            name_holder(state, label) if parent in self._context.settings.base_domains else None
        )
        return holder or serving_app(state, hostname)

    async def _has_any(self, selection: Selection, call: ApiRequest) -> bool:
        """Return whether a name that no longer exists had an outage at any time."""
        now = time.time()
        always = selection.model_copy(update={"since": now - RETENTION_SECONDS, "until": now})
        histories = (await self._histories(always, call)).values()
        covers_app = call.service.permissions.covers_app
        return any(covers_app(item.app_id) for history in histories for item in history.outages)

    async def _histories(
        self, selection: Selection, call: ApiRequest
    ) -> Mapping[str, GatewayHistory]:
        """Query all gateways. A tenant's queries take turns, so that they delay nobody else's."""
        turn = self._turns.setdefault(call.tenants, asyncio.Lock())
        async with contextlib.nullcontext() if call.tenants is None else turn, self._slots:
            return await self._query_all(selection)

    async def _query_all(self, selection: Selection) -> Mapping[str, GatewayHistory]:
        relay = self._context.api.relay
        histories = {}
        bodies = await relay.query_all(_PEER_QUERY, {}, selection.model_dump())
        async for name, body in slices.sliced(bodies.items()):
            with contextlib.suppress(ValidationError):
                histories[name] = GatewayHistory.model_validate(body)
        if (own := await self._recording.find(selection)) is not None:
            histories[relay.own_name] = own
        return histories

    def _gateways(self) -> set[str]:
        """Return the gateways that have a history. Remote ones answer only their own API."""
        context = self._context
        reports = (item.report for item in context.heartbeat.presence())
        members = (
            report.name
            for report in reports
            if report.answers_queries and context.is_member(report.cluster, report.gateway)
        )
        return {context.heartbeat.name, *members, *context.machines()}

    async def _answer_peer(self, call: ReadCall) -> Reply:
        if (history := await self._recording.find(call.query)) is None:
            raise ApiError(503, "gateway_unavailable", "the history of outages is unavailable")
        return Reply(history.model_dump())


def hostname_in(text: str) -> str:
    """Return the canonical hostname in a URL, which may lack its scheme. Raises ValueError."""
    text = text.strip()
    has_scheme = text.partition("/")[0].endswith(":")
    return canonical_pattern(urlsplit(text if has_scheme else f"//{text}").hostname or text)


def _describe(merged: Merged, now: float, *, with_gateways: bool) -> dict[str, Any]:
    outage = merged.outage
    scope = "gateway"
    if outage.app_id:
        scope = "hostname" if outage.name else "app"
    end = now if outage.end is None else outage.end
    return {
        "scope": scope,
        "app_id": outage.app_id or None,
        "tenant": outage.tenant or None,
        "hostname": outage.name if scope == "hostname" else None,
        "start": rfc3339(outage.start),
        "end": None if outage.end is None else rfc3339(outage.end),
        "duration_seconds": round(max(0.0, end - outage.start), 1),
        "state": outage.state,
        "reason": outage.reason,
        "message": outage.message,
        "failed_requests": outage.failed if scope == "app" else None,
        "gateways": list(merged.gateways) if with_gateways else [],
    }
