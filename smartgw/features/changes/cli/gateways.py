"""`smartgw gateways`: shows what each gateway has in force, and what it refuses (16.4)."""

import argparse
from collections.abc import Iterator, Mapping
from typing import Any

from smartgw.cli.client import GATEWAY, WHERE, action, ask_any, done, endpoints
from smartgw.cli.output import beside, duration, listing, tell
from smartgw.features.remote.cli import gateways as gateways_apart

HELP = "show which changes each gateway has in force, and what it refuses"
EXAMPLES = f"""\
A generation is the number of a change. Gateways with the same version have the same records in
force. The exit code is 1 if a gateway refuses a change, is 10 s behind, or is silent for 15 s.

A gateway apart has no access to the state. It gets the records of its tenants as signed bundles.

{WHERE}
examples:
  smartgw gateways
  smartgw gateways --json
  smartgw gateways add edge-1 --tenant acme
  smartgw gateways rotate edge-1
"""

ARGUMENTS = GATEWAY
ACTIONS = {"list": action("the gateways, by their reports"), **gateways_apart.ACTIONS}


def run(args: argparse.Namespace) -> int:
    if args.action != "list":
        return gateways_apart.run(args)
    found = done(ask_any(endpoints(args), "GET", "/api/v3/gateways")[1])
    found["unheard"] = gateways_apart.unheard(endpoints(args), found["gateways"])
    tell(found, _lines(found), as_json=args.json)
    return 1 if any(one["degraded"] for one in found["gateways"]) else 0


def _lines(found: Mapping[str, Any]) -> Iterator[str]:
    gateways = {f"{one['cluster']}/{one['gateway']}": one for one in found["gateways"]}
    rows = [
        (
            name,
            one["status"],
            one["mode"],
            "-" if one["generation"] is None else str(one["generation"]),
            (one["version"] or "-")[:12],
            one["release"],
            f"{duration(one.get('last_seen_seconds', 0))} ago",
        )
        for name, one in gateways.items()
    ]
    if rows:
        yield f"the state is at generation {found['generation']}"
    heads = ("GATEWAY", "STATUS", "MODE", "GENERATION", "VERSION", "RELEASE", "SEEN")
    yield from listing(heads, rows, "no gateway with a shared state reports", len(rows))
    for name in found["unheard"]:
        yield f"{name} is registered to stand apart, and does not report"
    for name, one in gateways.items():
        if tenants := one.get("tenants"):
            yield f"{name} stands apart, for {', '.join(tenants)}"
        for refusal in one["refused"]:
            yield f"{name} refuses generation {refusal['generation']}: {refusal['reason']}"
            yield from beside("  ", refusal["detail"])
