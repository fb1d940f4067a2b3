"""`smartgw usage`: reports usage by day, tenant, app, hostname, caller and model."""

import argparse
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from smartgw.client.api_keys import KEYS, key_id
from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.errors import CommandError
from smartgw.client.names import look_up
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import query_parameters

if TYPE_CHECKING:
    from smartgw.client.api_types import UsagePage, UsageRow

EXAMPLES = """\
Totals cover every app in all clusters. RECEIVED and SENT are the bytes from and to clients, which
--csv and --json give exactly. Budgets are measured in units, which are requests or model tokens,
and LEFT is what a caller has left now. Costs are based on the prices set with
`smartgw models set --price`. A tenant's token shows only that tenant's usage.

examples:
  smartgw usage
  smartgw usage --by tenant,app,hostname
  smartgw usage --by model,caller
  smartgw usage --app chat --from 2027-01-01 --to 2027-01-31 --csv
"""


_CSV = "text/csv; charset=utf-8"
_HEADINGS = {
    "app_id": "APP",
    "refusals": "REFUSED",
    "failures": "FAILED",
    "bytes_received": "RECEIVED",
    "bytes_sent": "SENT",
    "budget_remaining": "LEFT",
}
_HIDDEN_IF_UNUSED = ("refusals", "failures", "units", "input", "output", "estimated", "cost")


def run(args: argparse.Namespace) -> int:
    if args.csv and args.json:
        raise CommandError("--csv and --json cannot be combined; choose one")
    api = connect(args)
    parameters = query_parameters(args, _FILTERS)
    if args.caller:
        parameters["caller"] = KEYS.resolve(api, args.caller) or args.caller
    if args.csv:
        query = urlencode({**parameters, "format": "csv"})
        text = api.download(f"/api/v3/usage?{query}", _CSV).decode()
        sys.stdout.write(text)
        if text.count("\n") <= 1:
            _note_unknown_names(api, args)
        return 0
    report = api.get("/api/v3/usage", query=parameters)
    if not report["usage"]:
        _note_unknown_names(api, args)
    return print_result(args, report, _table(report, grouped=bool(args.group_by)))


def _note_unknown_names(api: ApiClient, args: argparse.Namespace) -> None:
    """Explain an empty report. This is no error, because deleted apps keep their usage."""
    for kind, name in (("app", args.app), ("tenant", args.tenant)):
        if name and (found := look_up(api, kind, name)):
            meant = found["match"]["name"] if found["match"] else found["similar"]
            if meant != name:
                hint = f"; did you mean {meant}?" if meant else ""
                print(f"note: there is no {kind} {name}{hint}", file=sys.stderr)


def _table(report: UsagePage, *, grouped: bool) -> Iterator[str]:
    """Format the report as a table, omitting columns that carry no information."""
    rows = [_with_caller_name(row) for row in report["usage"]]
    hidden = {name for name in _HIDDEN_IF_UNUSED if not _is_used(rows, name)}
    hidden |= {"cached", "cache_write", "caller_name"}  # CSV and JSON have them
    if all(row.get("budget_remaining") is None for row in rows):
        hidden.add("budget_remaining")
    if not grouped and all(row["caller"] == "(anonymous)" for row in rows):
        hidden.add("caller")
    if not grouped and not _is_used(rows, "model"):
        hidden.add("model")
    if not grouped and len({row.get("tenant") for row in rows} - {""}) <= 1:
        hidden.add("tenant")
    columns = [name for row in rows[:1] for name in row if name not in hidden]
    if len(rows) > 1 and "total" in report:
        rows = [*rows, {columns[0]: "total", **report["total"]}]
    cells = [[_cell(name, row.get(name)) for name in columns] for row in rows]
    headings = [_HEADINGS.get(name, name.upper()) for name in columns]
    yield from listing(headings, cells, "no usage recorded")
    if not report["complete"]:
        yield "some rows are missing; add a filter, choose fewer days or use --csv"


def _with_caller_name(row: UsageRow) -> dict[str, Any]:
    name = row.get("caller_name")
    return {**row, "caller": f"{name} ({row['caller']})"} if name else {**row}


def _size(size: float) -> str:
    """Format bytes in decimal units, as bandwidth is usually billed."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 999.5:
            return f"{size:.3g} {unit}"
        size /= 1000
    return f"{size:,.2f} TB"


def _is_used(rows: list[dict[str, Any]], column: str) -> bool:
    return any(row.get(column) for row in rows)


def _cell(column: str, value: str | float | None) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return value or "-"
    if column.startswith("bytes_"):
        return _size(value)
    return f"{value:,.6f}" if column == "cost" else f"{value:,}"


_FILTERS = (
    argument("--app", help="filter by app"),
    argument("--caller", type=key_id, help="filter by caller, such as an API key's name or ID"),
    argument("--hostname", help="filter by hostname or wildcard"),
    argument("--model", help="filter by model"),
    argument("--tenant", help="filter by tenant"),
    argument("--from", metavar="DAY", help="first day, as YYYY-MM-DD (default: a week ago)"),
    argument("--to", metavar="DAY", help="last day, as YYYY-MM-DD (default: today)"),
    argument(
        "--by",
        dest="group_by",
        metavar="FIELDS",
        help="fields to group by: day, tenant, app, hostname, caller or model (default: all except "
        "hostname)",
    ),
)
_AS_CSV = argument("--csv", action="store_true", help="print CSV instead of text")

COMMAND = Command(epilog=EXAMPLES, arguments=(*_FILTERS, _AS_CSV, *GATEWAY_OPTIONS), run=run)
