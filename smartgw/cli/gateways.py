"""`smartgw gateways`: shows what each gateway has in force, and what it refuses (16.4)."""

import argparse
from collections.abc import Iterator, Mapping
from typing import Any

from smartgw.cli.endpoint import GATEWAY, WHERE, ask_any, done, endpoints
from smartgw.cli.layout import beside, listing, tell

HELP = "show which changes each gateway has in force, and what it refuses"
EXAMPLES = f"""\
A generation is the number of a change. Gateways with the same version have the same records in
force. The exit code is 1 if a gateway refuses a change, is 10 s behind, or is silent for 60 s.

{WHERE}
examples:
  smartgw gateways
  smartgw gateways --json
"""

ARGUMENTS = GATEWAY


def run(args: argparse.Namespace) -> int:
    found = done(ask_any(endpoints(args), "GET", "/api/v3/gateways")[1])
    tell(found, _lines(found), as_json=args.json)
    return 1 if any(one["degraded"] for one in found["gateways"]) else 0


def _lines(found: Mapping[str, Any]) -> Iterator[str]:
    gateways = {f"{one['cluster']}/{one['gateway']}": one for one in found["gateways"]}
    rows = [
        (
            *(name, one["status"], one["mode"]),
            "-" if one["generation"] is None else str(one["generation"]),
            *((one["version"] or "-")[:12], one["release"]),
        )
        for name, one in gateways.items()
    ]
    if rows:
        yield f"the state is at generation {found['generation']}"
    heads = ("GATEWAY", "STATUS", "MODE", "GENERATION", "VERSION", "RELEASE")
    yield from listing(heads, rows, "this gateway has no shared state", len(rows))
    for name, one in gateways.items():
        for refusal in one["refused"]:
            yield f"{name} refuses generation {refusal['generation']}: {refusal['reason']}"
            yield from beside("  ", refusal["detail"])
