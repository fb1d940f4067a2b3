"""The API for the history of outages."""

import asyncio
import time
from collections.abc import Collection
from typing import Any, Literal
from urllib.parse import urlsplit

from pydantic import Field

from smartgw.base.hostnames import canonical_pattern, wildcard_of
from smartgw.control.api.models import DEFAULT_PAGE, Model, PageSize, Time, rfc3339
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.period import Period
from smartgw.control.api.responses import ApiError, bad_parameter, parameter, require_app, unknown
from smartgw.control.context import Context
from smartgw.control.live_status import status_words
from smartgw.features.apps.queries import name_holder, serving_app
from smartgw.features.status.outages.availability import (
    availability,
    total_seconds,
    unavailable_seconds,
)
from smartgw.features.status.outages.derive import Derived
from smartgw.features.status.outages.reader import Found, OutageReader
from smartgw.features.status.outages.records import (
    RETENTION_SECONDS,
    GatewayReason,
    OutageState,
    Requests,
    Selection,
)
from smartgw.features.status.outages.service import OutageRecording
from smartgw.features.tenants.former import stored_name
from smartgw.telemetry.status_reasons import StatusReason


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
        max_length=80,
        examples=[""],
        description="Only this tenant's outages. For an app, the default is its current tenant. "
        "Add the day of its deletion for a deleted tenant, as in `acme~2027-01-31`.",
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
    label: str = Field(examples=["Down"], description="What to call the state on a page.")
    chosen: bool = Field(
        examples=[False], description="Whether it is a suspension or maintenance, not a fault."
    )
    reason: StatusReason | GatewayReason = Field(
        examples=["app_unreachable"], description="The first cause."
    )
    message: str = Field(examples=['A host is connected, but cannot reach "shop".'])
    failed_requests: int | None = Field(
        examples=[93],
        description="The requests that got a server error or were abandoned, at all gateways. The "
        "counts are null for a hostname or a gateway, because its requests do not reach an app.",
    )
    abandoned_requests: int | None = Field(
        examples=[4], description="Those of `failed_requests` whose clients gave up waiting."
    )
    served_requests: int | None = Field(
        examples=[0],
        description="The requests that were served during the outage, and in the seconds in which "
        "it began and ended. Null if version 0.2.0 recorded it.",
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


class OutageSummary(Model):
    """The whole period, whatever `limit` is."""

    since: Time = Field(
        description="Later than requested if the history or the app is younger, or if the period "
        "has too many outages for one response."
    )
    until: Time = Field(
        description="Earlier than requested if that is in the future, or after the app's deletion."
    )
    availability: float | None = Field(
        examples=[0.999583],
        description="The share of the period that is not `unavailable_seconds`, from 0 to 1. Time "
        "in which no selected app existed does not count. Null if nothing ran in the period.",
    )
    unavailable_seconds: float = Field(
        examples=[252.0],
        description="An outage that is not `down` counts with the share of its requests that "
        "failed, and a hostname's outage only in a query for that hostname. For several apps, "
        "this is their average.",
    )
    failed_requests: int = Field(
        examples=[95],
        description="The requests that got a server error or were abandoned, also outside outages.",
    )
    abandoned_requests: int = Field(
        examples=[4], description="Those of `failed_requests` whose clients gave up waiting."
    )
    served_requests: int = Field(
        examples=[310],
        description="The requests that were served while others failed, and in the minute after. "
        "Those during an outage are in its own `served_requests`.",
    )


class OutageList(Model):
    """The outages that overlap a period, newest first."""

    outages: list[ListedOutage]
    summary: OutageSummary
    truncated: bool = Field(
        description="Whether there may be older ones. To get them, set `until` before the last "
        "`start`, or to `summary.since` if none is listed."
    )
    recorded_since: Time | None = Field(
        description="Nothing is known about earlier times. Null if no gateway responded."
    )
    coverage: OutageCoverage


class OutagesApi(Endpoints, tag="gateway"):
    """Past and ongoing outages."""

    def __init__(self, context: Context, recording: OutageRecording) -> None:
        self._context = context
        self._reader = OutageReader(context, recording)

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
        gateways saw it. The list includes the downtime of the gateways themselves, and `summary`
        has the period's availability and failed requests. Tenants get only the outages from the
        time in which an app was theirs.
        """
        call.require_permission()
        now = time.time()
        selection, unknown_target = self._selection(call, query, now)
        found = await self._reader.find(selection, call.tenants, now)
        if (
            unknown_target
            and not found.has_records
            and not await self._has_any(selection, call, now)
        ):
            raise unknown_target
        shown = found.outages[: query.limit]
        is_platform = call.tenants is None
        began = found.recorded_since
        return Reply(
            {
                "outages": [_describe(item, now, with_gateways=is_platform) for item in shown],
                "summary": await asyncio.to_thread(_summarize, found, selection),
                "truncated": found.is_truncated or len(shown) < len(found.outages),
                "recorded_since": began and rfc3339(max(began, now - RETENTION_SECONDS)),
                "coverage": {
                    "complete": found.is_complete,
                    "missing": sorted(found.missing) if is_platform else [],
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
            is_former = query.tenant != stored_name(query.tenant)
            may_see = call.tenants is None if is_former else call.can_access(query.tenant)
            tenants = [query.tenant] if may_see else []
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
            apps=None if permissions.apps is None else tuple(sorted(permissions.apps)),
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

    async def _has_any(self, selection: Selection, call: ApiRequest, now: float) -> bool:
        """Return whether a name that no longer exists had a failure at any time."""
        always = selection.model_copy(update={"since": now - RETENTION_SECONDS, "until": now})
        return (await self._reader.find(always, call.tenants, now)).has_records


def hostname_in(text: str) -> str:
    """Return the canonical hostname in a URL, which may lack its scheme. Raises ValueError."""
    text = text.strip()
    has_scheme = text.partition("/")[0].endswith(":")
    return canonical_pattern(urlsplit(text if has_scheme else f"//{text}").hostname or text)


def _summarize(found: Found, selection: Selection) -> dict[str, Any]:
    # An app is available while one of its hostnames is not.
    outages = [
        item
        for item in found.outages
        if selection.hostnames or not (item.outage.app_id and item.outage.name)
    ]
    seconds = total_seconds(found.running)
    lost = sum(unavailable_seconds(outages, *span, found.apps) for span in found.running)
    lost = min(lost, seconds)
    has_run = found.apps > 0 or found.has_records
    return {
        "since": rfc3339(found.since),
        "until": rfc3339(found.until),
        "availability": availability(lost, seconds) if has_run else None,
        "unavailable_seconds": round(lost, 1),
        **_counts(found.requests),
    }


def _counts(requests: Requests) -> dict[str, int | None]:
    return {
        "failed_requests": requests.failed + requests.abandoned,
        "abandoned_requests": requests.abandoned,
        "served_requests": requests.served,
    }


def _describe(derived: Derived, now: float, *, with_gateways: bool) -> dict[str, Any]:
    outage = derived.outage
    scope = "gateway"
    if outage.app_id:
        scope = "hostname" if outage.name else "app"
    counts = _counts(derived.requests)
    if scope != "app":
        counts = dict.fromkeys(counts)
    elif outage.failed:
        counts["served_requests"] = None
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
        **status_words(outage.state, outage.reason, is_maintenance=outage.is_maintenance),
        "reason": outage.reason,
        "message": outage.message,
        **counts,
        "gateways": list(derived.gateways) if with_gateways else [],
    }
