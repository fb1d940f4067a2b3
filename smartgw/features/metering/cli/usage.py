"""`smartgw usage`: reports usage by day, app, caller and model (contract 14.22)."""

import argparse
import sys
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlencode

from smartgw.cli.client import GATEWAY_OPTIONS, GATEWAY_SELECTION_HELP, connect
from smartgw.cli.errors import CommandError
from smartgw.cli.output import listing, print_result
from smartgw.cli.parser import Command, argument, key_id

EXAMPLES = f"""\
Budgets are measured in units, which are requests or model tokens. Totals cover all clusters. Costs
are based on the prices set with `smartgw models set --price`. A tenant's token shows only that
tenant's usage.

{GATEWAY_SELECTION_HELP}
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
    parameters = {
        "app": args.app,
        "caller": args.caller,
        "model": args.model,
        "tenant": args.tenant,
        "from": args.first,
        "to": args.last,
        "group_by": args.by,
        "format": "csv" if args.csv else "",
    }
    query = urlencode({name: value for name, value in parameters.items() if value})
    headers = {"Accept": _CSV} if args.csv else None
    report = connect(args).get(f"/api/v3/usage?{query}", headers=headers)
    if args.csv:
        sys.stdout.write(report.decode())
    else:
        print_result(args, report, _table(report, grouped=bool(args.by)))
    return 0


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
    yield from listing(headings, cells, "no usage recorded", len(cells))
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


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--app", default="", help="filter by app"),
        argument(
            "--caller", default="", type=key_id, help="filter by caller, such as an API key ID"
        ),
        argument("--model", default="", help="filter by model"),
        argument("--tenant", default="", help="filter by tenant"),
        argument(
            "--from",
            dest="first",
            default="",
            metavar="DAY",
            help="first day, as YYYY-MM-DD (default: a week ago)",
        ),
        argument(
            "--to",
            dest="last",
            default="",
            metavar="DAY",
            help="last day, as YYYY-MM-DD (default: today)",
        ),
        argument(
            "--by",
            default="",
            metavar="FIELDS",
            help="fields to group by (default: day,tenant,app,caller,model)",
        ),
        argument("--csv", action="store_true", help="print CSV instead of text"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
