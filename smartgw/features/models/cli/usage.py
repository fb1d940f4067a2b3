"""`smartgw usage`: reports usage by day, app, caller and model."""

import argparse
import sys
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlencode

from smartgw.client.api_keys import KEYS, key_id
from smartgw.client.client import GATEWAY_OPTIONS, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import query_parameters

EXAMPLES = """\
Budgets are measured in units, which are requests or model tokens. Totals cover all clusters. Costs
are based on the prices set with `smartgw models set --price`. A tenant's token shows only that
tenant's usage.

examples:
  smartgw usage
  smartgw usage --by model,caller
  smartgw usage --app chat --from 2027-01-01 --to 2027-01-31 --csv
"""


_CSV = "text/csv; charset=utf-8"
_HEADINGS = {"app_id": "APP", "refusals": "REFUSED"}


def run(args: argparse.Namespace) -> int:
    if args.csv and args.json:
        raise CommandError("--csv and --json cannot be combined; choose one")
    api = connect(args)
    parameters = query_parameters(args, _FILTERS)
    if args.caller:
        parameters["caller"] = KEYS.resolve(api, args.caller) or args.caller
    path = f"/api/v3/usage?{urlencode(parameters)}"
    if args.csv:
        sys.stdout.write(api.get(f"{path}&format=csv", headers={"Accept": _CSV}).decode())
        return 0
    report = api.get(path)
    if not args.json and _is_used(report["usage"], "caller"):
        keys = api.visible_items(KEYS.path, KEYS.key)
        names = {key["id"]: key["labels"].get("name") for key in keys}
        for row in report["usage"]:
            if name := names.get(row["caller"]):
                row["caller"] = f"{name} ({row['caller']})"
    return print_result(args, report, _table(report, grouped=bool(args.group_by)))


def _table(report: Mapping[str, Any], *, grouped: bool) -> Iterator[str]:
    """Format the report as a table, omitting columns that carry no information."""
    rows = report["usage"]
    hidden = {name for name in ("refusals", "estimated", "cost") if not _is_used(rows, name)}
    hidden.add("cached")  # to fit 80 columns; CSV and JSON have it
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


def _is_used(rows: list[dict[str, Any]], column: str) -> bool:
    return any(row.get(column) for row in rows)


def _cell(column: str, value: str | float | None) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return value or "-"
    return f"{value:,.6f}" if column == "cost" else f"{value:,}"


_FILTERS = (
    argument("--app", help="filter by app"),
    argument("--caller", type=key_id, help="filter by caller, such as an API key's name or ID"),
    argument("--model", help="filter by model"),
    argument("--tenant", help="filter by tenant"),
    argument("--from", metavar="DAY", help="first day, as YYYY-MM-DD (default: a week ago)"),
    argument("--to", metavar="DAY", help="last day, as YYYY-MM-DD (default: today)"),
    argument(
        "--by",
        dest="group_by",
        metavar="FIELDS",
        help="fields to group by (default: day,tenant,app,caller,model)",
    ),
)
_AS_CSV = argument("--csv", action="store_true", help="print CSV instead of text")

COMMAND = Command(epilog=EXAMPLES, arguments=(*_FILTERS, _AS_CSV, *GATEWAY_OPTIONS), run=run)
