"""`smartgw buckets`: lists the buckets in NATS and changes their replica count (contract 11.9)."""

import argparse
import json
from typing import TYPE_CHECKING

from smartgw.cli.parser import argument
from smartgw.commands.backup import CONFIG, JSON, load_settings, with_nats
from smartgw.state.buckets import BucketKind

if TYPE_CHECKING:
    from smartgw.features.backup.client import BucketClient

HELP = "list the buckets in NATS, or change their replica count"
EXAMPLES = """\
Run it on a gateway's machine. It connects to NATS with the gateway's own
settings. Some buckets are only created when they are first needed.

examples:
  smartgw buckets --config /etc/smartgw/smartgw.toml
  smartgw buckets --replicas 3
"""
ARGUMENTS = (
    CONFIG,
    argument("--replicas", type=int, choices=(1, 3, 5), help="store them on this many servers"),
    JSON,
)


def run(args: argparse.Namespace) -> int:
    async def describe(client: "BucketClient") -> dict[str, dict[str, int] | None]:
        buckets: dict[str, dict[str, int] | None] = {}
        for kind in BucketKind:
            bucket = await client.info(kind)
            if bucket is not None and args.replicas not in (None, bucket.replicas):
                await client.set_replicas(kind, args.replicas)
                bucket = await client.info(kind)
            buckets[client.name(kind)] = (
                None
                if bucket is None
                else {"revision": bucket.revision, "replicas": bucket.replicas}
            )
        return buckets

    buckets = with_nats(load_settings(args), describe)
    if args.json:
        print(json.dumps({"buckets": buckets}))
        return 0
    for name, facts in buckets.items():
        if facts is None:
            print(f"{name}: does not exist")
        else:
            print(f"{name}: revision {facts['revision']:,}, replicas: {facts['replicas']}")
    return 0
