"""The `usage` API operation, which reports the daily usage of every app."""

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncIterator, Collection, Sequence
from datetime import date, timedelta
from functools import partial
from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import AfterValidator, Field, create_model

from smartgw.base import slices
from smartgw.base.hostnames import canonical_pattern
from smartgw.control.api.models import Model, checked_by
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, bad_parameter, unavailable
from smartgw.control.context import Context
from smartgw.features.tenants.former import FormerTenants, read_former_tenants, stored_name
from smartgw.features.usage.callers import CALLER_COLUMNS, CallerDetails
from smartgw.features.usage.formats import UsageTable, UsageUnavailable
from smartgw.features.usage.index import INDEXED_COLUMNS
from smartgw.features.usage.owners import with_owners
from smartgw.features.usage.report import (
    DIMENSIONS,
    Cell,
    Group,
    UsageReport,
    csv_line,
    json_row,
    read_group_by,
)
from smartgw.features.usage.service import (
    USAGE_RETENTION_DAYS,
    UsageLedger,
    today,
)
from smartgw.features.usage.spending import SpendingTracker
from smartgw.state.interface import StateUnavailable
from smartgw.telemetry.usage_row import NUMBERS

DEFAULT_DAYS: Final = 7
MAX_ROWS: Final = 10_000
CSV_PAGE_ROWS: Final = 100_000
"""A CSV report has no limit, so it is summed and sent in pages of this many rows."""
CSV: Final = "text/csv; charset=utf-8"
_DAYS_PER_BATCH: Final = 4
_CHUNK_LINES: Final = 500
_MAX_FILE_NAME: Final = 200

_log = logging.getLogger(__name__)


def _validate_day(value: str) -> str:
    if value:
        try:
            if date.fromisoformat(value).isoformat() == value:
                return value
        except ValueError:
            pass
        raise ValueError("must be a UTC date, such as 2027-01-31")
    return value


def _as_reported(hostname: str) -> str:
    """Return a hostname in the spelling of reports. Labels such as `(other)` stay as they are."""
    try:
        return canonical_pattern(hostname)
    except ValueError:
        return hostname


Day = Annotated[str, AfterValidator(_validate_day)]
# `from` is a Python keyword, so the model is built with `create_model`.
_FILTERS: Final[dict[str, Any]] = {
    "app": (str, Field("", max_length=256, description="Only this app.", examples=["chat"])),
    "caller": (
        str,
        Field("", max_length=600, description="Only this caller.", examples=["4f9k2m7q1x8z"]),
    ),
    "hostname": (
        Annotated[str, AfterValidator(_as_reported)],
        Field("", max_length=256, description="Only this hostname or wildcard.", examples=[""]),
    ),
    "model": (str, Field("", max_length=256, description="Only this model.", examples=[""])),
    "tenant": (str, Field("", max_length=256, description="Only this tenant.", examples=[""])),
    "from": (
        Day,
        Field("", description="The first day (UTC). Defaults to a week ago.", examples=[""]),
    ),
    "to": (Day, Field("", description="The last day (UTC). Defaults to today.", examples=[""])),
    "group_by": (
        Annotated[str, checked_by(read_group_by)],
        Field(
            "",
            max_length=100,
            description="A comma-separated list of `day`, `tenant`, `app`, `hostname`, `caller` "
            "and `model`. Rows are sorted by these fields and summed over the others. The default "
            "is all fields except `hostname`.",
            examples=["model,caller"],
        ),
    ),
    "format": (
        Literal["json", "csv"],
        Field("json", description="`csv` streams all rows as `text/csv`.", examples=["json"]),
    ),
}
UsageOf = create_model("UsageOf", __base__=Model, __doc__="Selects usage.", **_FILTERS)


class UsageAmounts(Model):
    """Totals of requests, tokens, cost and bytes."""

    calls: int = Field(examples=[120], description="Requests, except refusals.")
    refusals: int = Field(
        examples=[3],
        description="Requests that the gateway rejected with a 4xx, or because the app was "
        "suspended or the domain paused.",
    )
    units: int = Field(examples=[48200])
    input: int = Field(examples=[31000], description="Input tokens, as reported by hosts.")
    cached: int = Field(examples=[0], description="The input tokens that hosts had cached.")
    output: int = Field(examples=[17200], description="Output tokens, as reported by hosts.")
    estimated: int = Field(
        examples=[0],
        description="Calls without usage from the host, such as abandoned streams. They add no "
        "tokens, and their cost is an estimate.",
    )
    cost: float = Field(
        examples=[0.01497],
        description="Based on `llm.prices` at the time of each call, or 0 if no prices are set.",
    )
    bytes_received: int = Field(
        examples=[96_000], description="Request bodies and WebSocket data from clients."
    )
    bytes_sent: int = Field(
        examples=[2_400_000], description="Response bodies and WebSocket data to clients."
    )
    failures: int = Field(
        examples=[2],
        description="The calls that got a 5xx from the gateway instead of the app's response, for "
        "example because no host was up. Subtract them to leave them off an invoice.",
    )
    cache_write: int = Field(
        examples=[0], description="The input tokens that hosts wrote to their cache."
    )


class UsageRow(UsageAmounts):
    """The usage of one group. Fields that are not in `group_by` are omitted."""

    day: str = Field(default="", examples=["2027-01-31"])
    tenant: str = Field(
        default="",
        examples=["default"],
        description="The app's tenant at the time of the calls, or empty if it was not recorded. A "
        "deleted tenant whose name is in use again has the day of its deletion, as in "
        "`acme~2027-01-31`.",
    )
    app_id: str = Field(default="", examples=["chat"])
    hostname: str = Field(
        default="",
        examples=["chat.example.com"],
        description="The app's hostname or wildcard that the requests matched, `(other)` if they "
        "matched none, or empty if it was not recorded.",
    )
    caller: str = Field(
        default="",
        examples=["4f9k2m7q1x8z"],
        description=(
            "An API key ID, or a token's issuer and subject. `(anonymous)` means no credential, "
            "`(unknown)` an invalid credential, and `(other)` the callers beyond the row limit."
        ),
    )
    model: str = Field(
        default="",
        examples=["llama-3"],
        description="The model name, if any. Unknown models and those beyond the row limit appear "
        "as `(other)`.",
    )
    caller_name: str | None = Field(
        default=None, examples=["alice"], description="With `caller`: the name of its API key."
    )
    budget_remaining: int | None = Field(
        default=None,
        examples=[51_800],
        description="With `caller`: the units that it has left now, in the tightest of its daily, "
        "monthly and group budgets. Null if it has none.",
    )


class UsagePage(Model):
    """A usage report."""

    usage: list[UsageRow]
    total: UsageAmounts = Field(
        description="The sum of all matching usage, even if the report is truncated."
    )
    complete: bool = Field(
        description=(
            f"False if the report was truncated at {MAX_ROWS:,} rows. Use `format=csv` to get all "
            "rows."
        )
    )


class UsageApi(Endpoints, tag="apps"):
    """API operations for usage reports."""

    def __init__(self, context: Context, ledger: UsageLedger, spending: SpendingTracker) -> None:
        self._context = context
        self._ledger = ledger
        self._spending = spending
        # A report can take seconds of CPU time, so tenants' reports take turns.
        self._tenant_report_lock = asyncio.Lock()

    @endpoint(
        "GET",
        "/api/v3/usage",
        ResponseSpec(200, "The usage.", UsagePage, other_media_type="text/csv"),
        description="Covers every app in all clusters. It is a "
        f"few seconds behind, and kept for {USAGE_RETENTION_DAYS} days. A tenant's token sees "
        "only that tenant's usage.",
        query=UsageOf,
        scope=OperationScope.TENANTS,
    )
    async def usage(self, call: ApiRequest) -> Reply | web.Response:
        """Get usage by day, tenant, app, hostname, caller and model."""
        call.require_permission()
        query: Any = call.query
        last = date.fromisoformat(query.to) if query.to else today()
        from_day = getattr(query, "from")
        earliest = max(1, last.toordinal() - DEFAULT_DAYS + 1)
        first = date.fromisoformat(from_day) if from_day else date.fromordinal(earliest)
        if not 0 <= (last - first).days < USAGE_RETENTION_DAYS:
            raise bad_parameter(
                "from",
                "from: must not be after `to`, and the range must not exceed "
                f"{USAGE_RETENTION_DAYS} days",
            )
        days = [first + timedelta(offset) for offset in range((last - first).days + 1)]
        if query.format == "json":
            report = await self._report(call, days)
            rows = [json_row(row) async for row in self._rows(call, report)]
            is_complete = report.cut_after is None
            return Reply({"usage": rows, "total": json_row(report.total), "complete": is_complete})
        # An error in the first page can still get a response of its own.
        lines = self._csv_lines(call, days, await self._csv_page(call, days, after=()))
        parts = ["usage", *(getattr(query, name) for name in DIMENSIONS if name != "day")]
        name = re.sub(r"[^A-Za-z0-9.~_-]", "_", "-".join(filter(None, parts)))[:_MAX_FILE_NAME]
        disposition = f'attachment; filename="{name}-{first}-{last}.csv"'
        return web.Response(
            body=_chunks(call.request, lines),
            headers={"Content-Type": CSV, "Content-Disposition": disposition},
        )

    async def _report(self, call: ApiRequest, days: Sequence[date]) -> UsageReport:
        """Return the first rows, and the total of all."""
        report = UsageReport(read_group_by(call.query.group_by), MAX_ROWS)
        former = await self._former_tenants(call)
        for batch in _batches(days):
            await self._add(report, call, batch, former)
        return report

    async def _csv_page(self, call: ApiRequest, days: Sequence[date], after: Group) -> UsageReport:
        """Return the rows that follow a group. Their total may lack the days of other pages."""
        report = UsageReport(read_group_by(call.query.group_by), CSV_PAGE_ROWS, after)
        is_by_day = report.labels[0] == "day"
        if is_by_day and after:
            days = [day for day in days if day.isoformat() >= after[0]]
        former = await self._former_tenants(call)
        for batch in _batches(days):
            await self._add(report, call, batch, former)
            if is_by_day and report.cut_after is not None:
                break
        return report

    async def _csv_lines(
        self, call: ApiRequest, days: Sequence[date], page: UsageReport
    ) -> AsyncIterator[str]:
        """Yield the header, the first page and all further pages. Raises ApiError."""
        caller_columns = CALLER_COLUMNS if "caller" in page.labels else ()
        yield csv_line((*page.labels, *NUMBERS, *caller_columns))
        while True:
            async for row in self._rows(call, page):
                yield csv_line(row.values())
            if page.cut_after is None:
                return
            page = await self._csv_page(call, days, page.cut_after)

    async def _rows(self, call: ApiRequest, report: UsageReport) -> AsyncIterator[dict[str, Cell]]:
        state = self._context.state
        callers = CallerDetails(state, self._spending, call.can_access, call.query.app)
        has_callers = "caller" in report.labels
        async for row in slices.sliced(report.rows()):
            yield row | callers.cells(row) if has_callers else row

    async def _former_tenants(self, call: ApiRequest) -> FormerTenants:
        try:
            owners = [call.query.tenant] if call.query.tenant else call.tenants
            return await read_former_tenants(self._context, owners)
        except StateUnavailable as error:
            raise _try_again(error) from None

    async def _add(
        self, report: UsageReport, call: ApiRequest, days: Sequence[date], former: FormerTenants
    ) -> None:
        """Add the matching rows of some days that the caller may see. Raises ApiError."""
        query = call.query
        filters = {
            column: value
            for name, column in DIMENSIONS.items()
            if name != "day" and (value := getattr(query, name))
        }
        read = partial(
            self._ledger.read,
            tenants=_stored_names(call),
            name=next((filters[column] for column in INDEXED_COLUMNS if column in filters), ""),
        )

        def is_visible(owner: str) -> bool:
            # Rows without a tenant, or of a former one, are the platform's, whatever a JWT names.
            return bool(owner) and owner == stored_name(owner) and call.can_access(owner)

        def add(day: date, table: UsageTable) -> None:
            table = with_owners(table, day, former)
            for column, value in filters.items():
                table = table.where(column, value.__eq__)
            if call.tenants is not None:
                table = table.where("tenant", is_visible)
            report.add(day.isoformat(), table)

        async with contextlib.nullcontext() if call.tenants is None else self._tenant_report_lock:
            try:
                await asyncio.gather(*(read(day, partial(add, day)) for day in days))
            except UsageUnavailable as error:
                raise _try_again(error) from None
            report.trim()


def _stored_names(call: ApiRequest) -> Collection[str] | None:
    """Return the tenants whose rows a report needs, or None for all."""
    return [stored_name(call.query.tenant)] if call.query.tenant else call.tenants


def _try_again(error: Exception) -> ApiError:
    return unavailable(f"usage is temporarily unavailable ({error}); try again")


def _batches(days: Sequence[date]) -> list[Sequence[date]]:
    """Split a period into a few days at a time, which limits the memory that reading them takes."""
    return [days[start : start + _DAYS_PER_BATCH] for start in range(0, len(days), _DAYS_PER_BATCH)]


async def _chunks(request: web.Request, lines: AsyncIterator[str]) -> AsyncIterator[bytes]:
    """Join lines into the chunks of a response."""
    chunk: list[str] = []
    try:
        async for line in lines:
            chunk.append(line)
            if len(chunk) >= _CHUNK_LINES:
                yield "".join(chunk).encode()
                chunk = []
    except ApiError as error:
        # CSV has no end marker, so only a broken response keeps a part from passing for the whole.
        _log.warning("a usage report was interrupted: %s", error)
        if request.transport is not None:
            request.transport.abort()
        return
    yield "".join(chunk).encode()
