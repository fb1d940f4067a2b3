"""`smartgw changes`: lists who changed what (contract 16.17)."""

import argparse
from urllib.parse import urlencode

from smartgw.cli.client import GATEWAY, WHERE, ask_any, done, endpoints
from smartgw.cli.output import listing, tell
from smartgw.cli.parser import argument

HELP = "list the last changes, with their generations and authors"
EXAMPLES = f"""\
The last 1,000 changes at all gateways are known, the newest first. Times are UTC. The audit log has
the records before and after each.

{WHERE}
examples:
  smartgw changes
  smartgw changes shop --last 100
"""

ARGUMENTS = (
    argument("match", metavar="TEXT", nargs="?", default="", help="only changes with this text"),
    argument("--last", metavar="N", type=int, default=20, help="how many (default: 20)"),
    *GATEWAY,
)


def run(args: argparse.Namespace) -> int:
    if not 1 <= args.last <= 1000:
        args.usage_error("--last must be 1 to 1000")
    query = urlencode({"match": args.match, "limit": args.last})
    found = done(ask_any(endpoints(args), "GET", f"/api/v3/changes?{query}")[1])
    rows = [
        (
            str(one.get("generation") or "-"),
            one["time"][:19],
            one["author"],
            f"{one['action']} {one['subject']}" + (f" ({one['note']})" if one.get("note") else ""),
        )
        for one in found["changes"]
    ]
    lines = [*listing(("GENERATION", "TIME", "AUTHOR", "WHAT"), rows, "no changes", args.last)]
    if earlier := found["found"] - len(rows):
        lines.append(f"and {earlier} earlier; --last {found['found']} shows all")
    tell(found, lines, as_json=args.json)
    return 0
