"""The `usage` API operation, which reports the daily usage of every app."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterable
from datetime import date, timedelta
from functools import partial
from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import AfterValidator, Field, create_model

from smartgw.control.api.models import Model, checked_by
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import bad_parameter, unavailable
from smartgw.control.context import Context
from smartgw.features.models.service import (
    USAGE_RETENTION_DAYS,
    UsageLedger,
    today,
)
from smartgw.features.models.spending import SpendingTracker
from smartgw.features.models.usage import NUMBERS, UsageTable, UsageUnavailable
from smartgw.features.models.usage_callers import CALLER_COLUMNS, CallerDetails
from smartgw.features.models.usage_report import (
    DIMENSIONS,
    Cell,
    UsageReport,
    csv_line,
    json_row,
    read_group_by,
)

DEFAULT_DAYS: Final = 7
MAX_ROWS: Final = 10_000
MAX_CSV_ROWS: Final = 100_000
CSV: Final = "text/csv; charset=utf-8"
_DAYS_PER_BATCH: Final = 4


def _validate_day(value: str) -> str:
    if value:
        try:
            if date.fromisoformat(value).isoformat() == value:
                return value
        except ValueError:
            pass
        raise ValueError("must be a UTC date, such as 2027-01-31")
    return value


Day = Annotated[str, AfterValidator(_validate_day)]
# `from` is a Python keyword, so the model is built with `create_model`.
_FILTERS: Final[dict[str, Any]] = {
    "app": (str, Field("", max_length=256, description="Only this app.", examples=["chat"])),
    "caller": (
        str,
        Field("", max_length=600, description="Only this caller.", examples=["4f9k2m7q1x8z"]),
    ),
    "hostname": (
        str,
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
        Field("json", description="`csv` returns the rows as `text/csv`.", examples=["json"]),
    ),
}
UsageOf = create_model("UsageOf", __base__=Model, __doc__="Selects usage.", **_FILTERS)


class UsageAmounts(Model):
    """Totals of requests, tokens, cost and bytes."""

    calls: int = Field(examples=[120], description="Requests, except refusals.")
    refusals: int = Field(
        examples=[3], description="Requests that the gateway rejected with a 4xx."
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


class UsageRow(UsageAmounts):
    """The usage of one group. Fields that are not in `group_by` are omitted."""

    day: str = Field(default="", examples=["2027-01-31"])
    tenant: str = Field(
        default="",
        examples=["default"],
        description="The app's tenant at the time of the calls, or empty if it was not recorded.",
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
            f"False if the report was truncated at {MAX_ROWS:,} rows. Narrow the query to see all "
            "rows."
        )
    )


class UsageApi(Endpoints, tag="apps"):
    """API operations for usage reports."""

    def __init__(self, context: Context, ledger: UsageLedger, spending: SpendingTracker) -> None:
        self._context = context
        self._ledger = ledger
        self._spending = spending
        # A report can take seconds of CPU time, so tenants' reports run one at a time.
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
    async def usage(self, call: ApiRequest) -> web.Response:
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
        as_csv = query.format == "csv"
        report = UsageReport(read_group_by(query.group_by), MAX_CSV_ROWS if as_csv else MAX_ROWS)
        async with contextlib.nullcontext() if call.tenants is None else self._tenant_report_lock:
            await self._fill(report, call, first, last)
        if as_csv and not report.complete:
            # CSV cannot indicate truncation, so reject the request instead.
            raise bad_parameter(
                "format",
                f"the report has more than {MAX_CSV_ROWS:,} rows; "
                "choose fewer days, add a filter or group by fewer fields",
            )
        rows = report.rows()
        columns = (*report.labels, *NUMBERS)
        if "caller" in report.labels:
            callers = CallerDetails(self._context.state, self._spending, call.can_access, query.app)
            rows = (row | await callers.cells(row) async for row in rows)
            columns += CALLER_COLUMNS
        if as_csv:
            return await _csv_response(columns, rows, f"usage-{first}-{last}.csv")
        return await _json_response(report, rows)

    async def _fill(self, report: UsageReport, call: ApiRequest, first: date, last: date) -> None:
        """Add the matching rows that the caller may see, a few days at a time to limit memory."""
        query = call.query
        filters = {
            column: value
            for name, column in DIMENSIONS.items()
            if name != "day" and (value := getattr(query, name))
        }
        tenants = [query.tenant] if query.tenant else call.tenants

        def add(day: date, table: UsageTable) -> None:
            for column, value in filters.items():
                table = table.where(column, value.__eq__)
            if call.tenants is not None:
                table = table.where("tenant", call.tenants.__contains__)
            report.add(day.isoformat(), table)

        days = [first + timedelta(offset) for offset in range((last - first).days + 1)]
        try:
            for start in range(0, len(days), _DAYS_PER_BATCH):
                batch = days[start : start + _DAYS_PER_BATCH]
                await asyncio.gather(
                    *(self._ledger.read(day, tenants, partial(add, day)) for day in batch)
                )
        except UsageUnavailable as error:
            raise unavailable(f"usage is temporarily unavailable ({error}); try again") from None


async def _json_response(report: UsageReport, rows: AsyncIterator[dict[str, Cell]]) -> web.Response:
    """Encode a `UsagePage` row by row, because doing it at once would hold up requests."""
    encode = json.JSONEncoder(separators=(",", ":")).encode
    usage = ",".join([encode(json_row(row)) async for row in rows])
    total = encode(json_row(report.total))
    text = f'{{"usage":[{usage}],"total":{total},"complete":{encode(report.complete)}}}\n'
    return web.Response(body=text.encode(), content_type="application/json")


async def _csv_response(
    columns: Iterable[str], rows: AsyncIterator[dict[str, Cell]], filename: str
) -> web.Response:
    lines = [csv_line(row.values()) async for row in rows]
    return web.Response(
        body="".join((csv_line(columns), *lines)).encode(),
        headers={"Content-Type": CSV, "Content-Disposition": f'attachment; filename="{filename}"'},
    )
