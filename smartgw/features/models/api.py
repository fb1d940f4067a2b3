"""The `usage` API operation, which reports daily usage per caller."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import date, timedelta
from typing import Annotated, Any, Final, Literal, TypeVar

from aiohttp import web
from pydantic import AfterValidator, Field, create_model

from smartgw.control.api.models import Model, checked_by
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import bad_parameter, unavailable
from smartgw.features.models.service import (
    USAGE_RETENTION_DAYS,
    UsageLedger,
    today,
)
from smartgw.features.models.usage import (
    UsageKey,
    UsageReport,
    UsageUnavailable,
    amounts,
    csv_line,
    json_row,
    read_group_by,
)

DEFAULT_DAYS: Final = 7
MAX_ROWS: Final = 10_000
MAX_CSV_ROWS: Final = 100_000
CSV: Final = "text/csv; charset=utf-8"
_ROWS_PER_BATCH: Final = 500
_DAYS_PER_BATCH: Final = 8

T = TypeVar("T")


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
            description="A comma-separated list of `day`, `tenant`, `app`, `caller` and `model`. "
            "Rows are sorted by these fields and summed over the others. The default is all five "
            "fields.",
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
    """Totals of calls, tokens and cost."""

    calls: int = Field(examples=[120])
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


class UsageRow(UsageAmounts):
    """The usage of one group. Fields that are not in `group_by` are omitted."""

    day: str = Field(default="", examples=["2027-01-31"])
    tenant: str = Field(
        default="",
        examples=["default"],
        description="The app's tenant at the time of the calls, or empty if it was not recorded.",
    )
    app_id: str = Field(default="", examples=["chat"])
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
    """API operations for usage reports. `ledger` returns this gateway's usage ledger."""

    def __init__(self, ledger: Callable[[], UsageLedger]) -> None:
        self._ledger = ledger
        # Each report reads the documents of all tenants, so tenants' reports run one at a time.
        self._tenant_report_lock = asyncio.Lock()

    @endpoint(
        "GET",
        "/api/v3/usage",
        ResponseSpec(200, "The usage.", UsagePage, other_media_type="text/csv"),
        description="Covers all clusters, for apps that identify callers or have budgets. It is a "
        f"few seconds behind, and kept for {USAGE_RETENTION_DAYS} days. A tenant's token sees "
        "only that tenant's usage.",
        query=UsageOf,
        scope=OperationScope.TENANTS,
    )
    async def usage(self, call: ApiRequest) -> Reply | web.Response:
        """Get usage by day, app, caller and model."""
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
        if as_csv:
            return await _csv_response(report, f"usage-{first}-{last}.csv")
        rows = [json_row(row) async for row in _iterate_cooperatively(report.rows())]
        total = json_row(amounts(report.total))
        return Reply({"usage": rows, "total": total, "complete": report.complete})

    async def _fill(self, report: UsageReport, call: ApiRequest, first: date, last: date) -> None:
        """Add the matching rows that the caller may see, a few days at a time to limit memory."""
        query = call.query
        permissions = call.service.permissions

        def include(key: UsageKey) -> bool:
            return (
                permissions.can_access(key.tenant or None)
                and query.tenant in ("", key.tenant)
                and query.app in ("", key.app_id)
                and query.caller in ("", key.caller)
                and query.model in ("", key.model)
            )

        span = (last - first).days
        for offset in range(0, span + 1, _DAYS_PER_BATCH):
            start = first + timedelta(offset)
            end = first + timedelta(min(span, offset + _DAYS_PER_BATCH - 1))
            try:
                days = await self._ledger().read(start, end, include)
            except UsageUnavailable as error:
                raise unavailable(
                    f"usage is temporarily unavailable ({error}); try again"
                ) from None
            for day, rows in days.items():
                async for key, sums in _iterate_cooperatively(rows.items()):
                    report.add(day, key, sums)


async def _csv_response(report: UsageReport, filename: str) -> web.Response:
    if not report.complete:
        # CSV cannot indicate truncation, so reject the request instead.
        raise bad_parameter(
            "format",
            f"the report has more than {MAX_CSV_ROWS:,} rows; "
            "choose fewer days, add a filter or group by fewer fields",
        )
    lines = [csv_line(row.values()) async for row in _iterate_cooperatively(report.rows())]
    return web.Response(
        body="".join((csv_line(report.columns), *lines)).encode(),
        headers={"Content-Type": CSV, "Content-Disposition": f'attachment; filename="{filename}"'},
    )


async def _iterate_cooperatively(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the items, yielding to the event loop after each batch."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _ROWS_PER_BATCH == 0:
            await asyncio.sleep(0)
