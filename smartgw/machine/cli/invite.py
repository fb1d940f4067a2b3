"""`smartgw invite gateway`: creates the token with which a machine joins as a gateway."""

import argparse
from typing import Final

from smartgw.client.client import action, connect
from smartgw.client.durations import expires_option
from smartgw.client.output import plural, print_secret
from smartgw.client.parser import argument, int_in_range
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH, MAX_GATEWAY_TTL, MAX_GATEWAY_USES


def run(args: argparse.Namespace) -> int:
    body = {"role": "gateway", "uses": args.uses, "ttl_seconds": args.expires.seconds}
    result = connect(args).post(JOIN_TOKENS_PATH, body)
    cluster = result["cluster"]
    lines = [
        "",
        f"Run this as root on the new machine, which joins cluster {cluster}. To join or create "
        "another cluster, add --cluster NAME to that line.",
        "Keep the token secret, because it is as powerful as root on every gateway. It admits "
        f"{plural(args.uses, 'machines')} until {result['expires']}, or until the cluster key is "
        "rotated. To revoke it, run:",
        f"  smartgw tokens revoke {result['token_id']}",
        "Other users of the new machine can see the token in the process list during the "
        "installation. To prevent that, replace the token with --token-file FILE.",
    ]
    return print_secret(args, result, result["command"], lines)


ACTION: Final = action(
    "create a join token for a new gateway",
    argument(
        "--uses",
        metavar="N",
        type=int_in_range(1, MAX_GATEWAY_USES),
        default=1,
        help="number of machines that can join with the token (default: 1)",
    ),
    expires_option("1h", f"{MAX_GATEWAY_TTL // 86_400:.0f}d", default="1h"),
    run=run,
)
