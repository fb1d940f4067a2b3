"""`smartgw gateways cluster-keys`: shows which tunnel hosts have stored the cluster's keys."""

import argparse
from collections.abc import Iterator
from typing import TYPE_CHECKING

from smartgw.client.client import GATEWAY_OPTIONS, connect
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command

if TYPE_CHECKING:
    from smartgw.client.api_types import ClusterKeys

EXAMPLES = """\
Run this on a gateway of the cluster during a key rotation (see docs/operations/manual-setup.md).
The exit code is 1 while any host, connected or not, has not confirmed the cluster's current keys.

examples:
  smartgw gateways cluster-keys
  smartgw gateways cluster-keys --json
"""


_STATES = {
    "missing_key": "has not stored every listed key",
    "retired_key": "still accepts a key that is no longer listed",
    "unknown": "has not reported its keys since this gateway started",
}


def run(args: argparse.Namespace) -> int:
    report = connect(args, exact=True).get("/api/v3/cluster-keys")
    return print_result(args, report, _lines(report), failed=bool(report["pending"]))


def _lines(report: ClusterKeys) -> Iterator[str]:
    in_use = report["in_use"]
    listed = report["listed"]
    yield f'Keys of cluster "{report["cluster"]}":'
    for key in listed:
        yield f"  {key}" + ("  (in use)" if key == in_use else "")
    if in_use is None:
        yield "  This gateway has no identity.seed_file."
    elif in_use not in listed:
        yield f"  {in_use}  (in use, not in a directory)"
    yield ""
    counts = report["counts"]
    yield f"{counts['ready']}/{sum(counts.values())} tunnel hosts are ready."
    if report["pending"]:
        rows = [
            (host["host_id"], "yes" if host["connected"] else "no", _STATES[host["state"]])
            for host in report["pending"]
        ]
        yield ""
        yield from listing(("HOST", "CONNECTED", "STATE"), rows, "")
        yield ""
        yield (
            "Start the hosts that are offline, and check the logs of the connected hosts. Direct "
            "hosts without a join token are listed only while they are offline, and learn the "
            "keys from the gateways' challenges."
        )
    if len(listed) > 1 and report["open_tokens"]:
        yield ""
        yield (
            f"These tokens can still enroll hosts: {', '.join(report['open_tokens'])}. A join "
            "token that was created before the new key was listed contains only the old key. "
            "Replace the token, or add --pin with the new key once the gateways use that key."
        )


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY_OPTIONS,
    run=run,
)
