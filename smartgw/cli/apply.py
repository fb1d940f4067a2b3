"""`smartgw apply`: stores the records of some files as one change (contract 16.2)."""

import argparse

from smartgw.cli import rollout
from smartgw.cli.change_files import FILES, NOTE, ChangeFiles, described
from smartgw.cli.endpoint import GATEWAY, WHERE
from smartgw.cli.waiting import WAIT, conclude, patient

HELP = "put the apps and rules of some files in force, as one change"
EXAMPLES = f"""\
Up to 1,000 records come into force together, or none is stored. Each replaces its record as a
whole, but an app keeps its state unless the file names one.

Records that the files do not name stay as they are. A folder stands for all .json and .toml
files in it. smartgw diff shows what would change, and smartgw rollback undoes it.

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
  smartgw apply shop.toml --rollout canary
"""

ARGUMENTS = (FILES, NOTE, *WAIT, *rollout.OPTIONS, *GATEWAY)


def run(args: argparse.Namespace) -> int:
    files = ChangeFiles(args.files)
    applied = files.send(*patient(args), note=args.note, **rollout.asked(args, files.rollout))
    if "rollout" in applied:
        return rollout.begin(args, applied, described(applied))
    return conclude(args, applied, described(applied))
