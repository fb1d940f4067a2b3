"""`smartgw rollback`: undoes a change by a new one (contract 16.14)."""

import argparse

from smartgw.cli.client import GATEWAY, WHERE, ask_any, done
from smartgw.cli.errors import CommandError
from smartgw.cli.parser import argument
from smartgw.cli.wait import WAIT, conclude, patient
from smartgw.features.changes.cli.files import NOTE, described
from smartgw.features.rollouts import cli as rollout

HELP = "undo a change"
EXAMPLES = f"""\
The records of that one change become what they were before it. Other changes stay. smartgw changes
lists the generations. Changes of apps, rules, plugins, enrolments, domains and tenants can be
undone.

{WHERE}
examples:
  smartgw rollback 42 --dry-run
  smartgw rollback 42 --wait
"""

ARGUMENTS = (
    argument("generation", metavar="GENERATION", type=int, help="the number of the change"),
    argument("--force", action="store_true", help="also if its records were changed since"),
    argument("--dry-run", action="store_true", help="only show what would change"),
    NOTE,
    *WAIT,
    *rollout.OPTIONS,
    *GATEWAY,
)


def run(args: argparse.Namespace) -> int:
    gateways, query = patient(args)
    body = {
        "generation": args.generation,
        "force": args.force,
        "dry_run": args.dry_run,
        "note": args.note or "",
        **rollout.asked(args),
    }
    answer = ask_any(gateways, "POST", f"/api/v3/rollbacks{query}", body)[1]
    if answer.detail("reason") == "changed_since":
        raise CommandError(f"{answer.error}; see what with --force --dry-run")
    if answer.detail("reason") == "unknown_change":
        raise CommandError(f"{answer.error}; smartgw changes lists them")
    applied = done(answer)
    if "rollout" in applied:
        return rollout.begin(args, applied, described(applied))
    return conclude(args, applied, described(applied))
