"""The `drain` and `undrain` actions of `smartgw gateways` and `smartgw hosts`."""

import argparse

from smartgw.client.client import ApiClient, action, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import Argument, Command, Handler, argument

_GATEWAY_HELP = """\
A drained gateway fails its readiness check, waits for processes.shutdown_delay, and stops accepting
connections. Open requests and streams get processes.stream_drain_timeout to finish. The process
keeps running and stays drained until you run `smartgw gateways undrain` or restart it. A gateway
that is listed in a GATEWAYS DNS record keeps accepting connections until it has been removed and
the record's TTL has passed.

While NATS is down or all gateways are drained, run `drain` and `undrain` on the gateway's machine,
with --context local.
"""
_HOST_HELP = """\
A drained host gets no new requests from any gateway, but its in-flight requests continue. The host
can be in any cluster. It stays drained until you undrain it, even if it or a gateway restarts.
"""
_TIMEOUT = 20.0
"""Seconds to find the gateway or host, drain it, and wait for confirmation."""


def _full_name(api: ApiClient, name: str) -> str:
    """Return a gateway's name as `cluster/id`. Raises CommandError unless exactly one matches."""
    rows = [row for page in api.pages("/api/v3/gateways") for row in page["gateways"]]
    names = [f"{row['cluster']}/{row['gateway']}" for row in rows if row["cluster"]]
    matches = [full for full in names if name in (full, full.partition("/")[2])]
    if len(matches) != 1:
        problem = "exists in several clusters" if matches else "not found"
        choices = f"; choose from {', '.join(matches or names)}" if names else ""
        raise CommandError(f"gateway {name} {problem}{choices}")
    return matches[0]


def _drain_gateway(args: argparse.Namespace) -> int:
    api = connect(args, exact=args.gateway is None)
    body: dict[str, object] = {"undo": args.action == "undrain"}
    subject = f"the gateway at {api.gateway.address}"
    if args.gateway is not None:
        body["gateway"] = _full_name(api, args.gateway)
        subject = f"gateway {args.gateway}"
    elif context := api.gateway.context:
        raise CommandError(
            f"context {context} can reach any of its gateways; name the gateway, or add "
            "--context local for the one on this machine"
        )
    answer = api.with_timeout(_TIMEOUT).post("/api/v3/drain", body)
    status = {"serving": "back in use", "drained": "drained"}.get(answer["phase"], "draining")
    return print_result(args, answer, [f"{subject} is {status}"])


def _drain_host(args: argparse.Namespace) -> int:
    api = connect(args)
    body = {"undo": args.action == "undrain", "host": args.host}
    if args.cluster:
        body["cluster"] = args.cluster
    answer = api.with_timeout(_TIMEOUT).post("/api/v3/drain", body, name=args.host)
    text = f"host {args.host} is {'out of' if answer['drained'] else 'back in'} use"
    if answer.get("shared"):
        lines = [f"{text} in cluster {answer['cluster']}"]
    else:
        reason = "the shared state is unavailable, or a gateway is too old"
        lines = [f"{text} on this gateway only: {reason}"]
    if pending := answer.get("pending"):
        lines.append(f"not confirmed yet by {', '.join(pending)}; see smartgw gateways")
    return print_result(args, answer, lines)


def _actions(noun: str, epilog: str, run: Handler, *arguments: Argument) -> dict[str, Command]:
    drain = action(f"take a {noun} out of service until you undrain it", *arguments, run=run)
    return {
        "drain": drain._replace(epilog=epilog),
        "undrain": action(f"return a drained {noun} to service", *arguments, run=run),
    }


GATEWAY_ACTIONS = _actions(
    "gateway",
    _GATEWAY_HELP,
    _drain_gateway,
    argument(
        "gateway",
        metavar="GATEWAY",
        nargs="?",
        help="gateway ID, or CLUSTER/ID (default: this machine's gateway)",
    ),
)
HOST_ACTIONS = _actions(
    "host",
    _HOST_HELP,
    _drain_host,
    argument("host", metavar="HOST", help="host ID"),
    argument("--cluster", metavar="ID", help="the host's cluster, if several have this host ID"),
)
