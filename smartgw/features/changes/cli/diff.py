"""`smartgw diff`: shows what `smartgw apply` would change (contract 16.2)."""

import argparse

from smartgw.cli.client import GATEWAY, WHERE, endpoints
from smartgw.cli.output import tell
from smartgw.cli.parser import argument
from smartgw.features.changes.cli.files import FILES, PRUNING, ChangeFiles, described, pruning

HELP = "show what smartgw apply would change"
EXAMPLES = f"""\
The gateway makes all checks of smartgw apply, and stores nothing. + is a new record, ~ a changed
one, and - a deleted one. ? is a record that is no longer in the files, which --prune would delete.

{WHERE}
examples:
  smartgw diff shop.toml
  smartgw diff platform/ --exit-code
"""

ARGUMENTS = (
    FILES,
    *PRUNING,
    argument(
        "--exit-code", action="store_true", help="exit with 1 if the files and the state differ"
    ),
    *GATEWAY,
)


def run(args: argparse.Namespace) -> int:
    found = ChangeFiles(args.files).send(endpoints(args), dry_run=True, **pruning(args))
    tell(found, described(found), as_json=args.json)
    return 1 if args.exit_code and (found["changed"] or found.get("orphaned")) else 0
