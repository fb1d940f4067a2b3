"""`smartgw machines`: lists the machines of an installation."""

import argparse
from collections.abc import Mapping
from typing import Any, Final

from smartgw.cli.client import GATEWAY_OPTIONS, GATEWAY_SELECTION_HELP, connect
from smartgw.cli.output import listing, print_result
from smartgw.cli.parser import Command

EXAMPLES: Final = f"""\
A machine is joining, active, leaving or removed. Use `smartgw invite gateway` to add a machine,
`smartgw leave` to take out a running one, and `smartgw remove` for one that is down for good.

{GATEWAY_SELECTION_HELP}
examples:
  smartgw machines
  smartgw machines --json
"""


def run(args: argparse.Namespace) -> int:
    machines = connect(args).get("/api/v3/machines")["machines"]
    headings = ("MACHINE", "CLUSTER", "ADDRESS", "STATE", "GATEWAY", "VERSION")
    rows = [_row(machine) for machine in machines]
    return print_result(args, {"machines": machines}, listing(headings, rows, ""))


def _row(machine: Mapping[str, Any]) -> tuple[str, ...]:
    return (
        machine["id"],
        machine["cluster"],
        machine["address"],
        machine["state"],
        "up" if machine["running"] else "down",
        machine["version"],
    )


COMMAND: Final = Command(epilog=EXAMPLES, arguments=GATEWAY_OPTIONS, run=run)
