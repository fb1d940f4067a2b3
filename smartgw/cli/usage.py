"""`smartgw usage`: shows what callers have used, day by day (contract 14.22)."""

import argparse
from urllib.parse import urlencode

from smartgw.cli.endpoint import GATEWAY, WHERE, ask_any, done, endpoints
from smartgw.cli.layout import listing, tell
from smartgw.cli.parser import argument, key_id

HELP = "show what callers have used, day by day"
EXAMPLES = f"""\
Units are what budgets count: requests, or tokens of models. All clusters are added up.

{WHERE}
examples:
  smartgw usage
  smartgw usage --app chat --from 2027-01-01 --to 2027-01-31
"""

ARGUMENTS = (
    argument("--app", default="", help="of this app only"),
    argument(
        "--caller", default="", type=key_id, help="of this caller only, such as the id of a key"
    ),
    argument("--from", dest="first", default="", metavar="DAY", help="by default a week ago"),
    argument("--to", dest="last", default="", metavar="DAY", help="by default today"),
    *GATEWAY,
)
_COLUMNS = ("day", "app_id", "caller", "calls", "refusals", "units", "input", "output")
_HEADS = ("DAY", "APP", "CALLER", "CALLS", "REFUSED", "UNITS", "INPUT", "OUTPUT")


def run(args: argparse.Namespace) -> int:
    asked = {"app": args.app, "caller": args.caller, "from": args.first, "to": args.last}
    query = urlencode({name: value for name, value in asked.items() if value})
    found = done(ask_any(endpoints(args), "GET", f"/api/v3/usage?{query}")[1])
    rows = [
        [f"{row[name]:,}" if type(row[name]) is int else row[name] for name in _COLUMNS]
        for row in found["usage"]
    ]
    lines = [*listing(_HEADS, rows, "nothing was used", len(rows))]
    if not found["complete"]:
        lines.append("there is more; name an app, a caller or fewer days")
    tell(found, lines, as_json=args.json)
    return 0
