"""`smartgw apply`: stores the records of some files as one change (contract 16.2)."""

import argparse

from smartgw.cli.client import GATEWAY, WHERE
from smartgw.cli.wait import WAIT, conclude, patient
from smartgw.features.changes.cli.files import FILES, NOTE, PRUNING, ChangeFiles, described, pruning
from smartgw.features.rollouts import cli as rollout

HELP = "apply the apps, rules, domains, zones and tenants in some files"
EXAMPLES = f"""\
Up to 1,000 records come into force together, or none is stored. Each replaces its record as a
whole, but an app keeps its state unless the file names one.

A folder stands for all .json and .toml files in it. smartgw diff shows what would change, and
smartgw rollback undoes it, except for zones, which are stored separately.

Each record remembers the manager that applied it. --prune deletes the records of this manager that
are no longer in the files, and needs --manager or `manager` in a file. All other records stay as
they are.

a file:
  delete = ["rules/blog", "apps/blog"]
  [apps.shop]
  limit = 1200
  [[rules.shop.routes]]
  name = "api"
  match = [{{ prefix = "/api" }}]

{WHERE}
examples:
  smartgw apply shop.toml
  smartgw apply platform/ --note "ticket 4711" --wait
  smartgw apply platform/ --manager platform --prune
  smartgw apply shop.toml --rollout canary
"""

ARGUMENTS = (FILES, NOTE, *PRUNING, *WAIT, *rollout.OPTIONS, *GATEWAY)


def run(args: argparse.Namespace) -> int:
    files = ChangeFiles(args.files)
    options = {**pruning(args), **rollout.asked(args, files.rollout)}
    applied = files.send(*patient(args), note=args.note, **options)
    if "rollout" in applied:
        return rollout.begin(args, applied, described(applied))
    return conclude(args, applied, described(applied))
