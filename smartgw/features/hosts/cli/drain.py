"""`smartgw drain`: drains a gateway or a host (contract 11.1)."""

import argparse
from collections.abc import Sequence
from dataclasses import replace

from smartgw.cli import names as known
from smartgw.cli.client import GATEWAY, WHERE, ApiEndpoint, ask, ask_any, done, endpoints
from smartgw.cli.errors import CommandError
from smartgw.cli.output import tell
from smartgw.cli.parser import argument

HELP = "take a gateway, or one host, out of use and back"
EXAMPLES = f"""\
A drained gateway says that it is not ready, waits processes.unready_wait, accepts nobody any
more and ends what is open within processes.drain (streams: drain_streams), like one that is told
to end; but it goes on running, and --undo has it serve again. A restart ends its drain.

A drained host gets no new requests from any gateway, and its requests in flight continue. The host
may be in any cluster. It stays drained until --undo, even if it or a gateway restarts.

{WHERE}
examples:
  smartgw drain --endpoint 127.0.0.1:9080
  smartgw drain --undo
  smartgw drain --host shop-1
"""
HOST_TIMEOUT = 20.0
"""Seconds to find the host, store its drain, and wait for all gateways to confirm."""

ARGUMENTS = (
    *GATEWAY,
    argument("--host", metavar="HOST", help="a host instead of the gateway"),
    argument("--cluster", metavar="ID", help="the host's cluster, if several have that host id"),
    argument("--undo", action="store_true", help="back into use"),
)


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args, exact=not args.host)
    if args.host:
        return _drain_host(gateways, args)
    if args.cluster:
        raise CommandError("--cluster names the cluster of a host, so it needs --host")
    if len(gateways) > 1:
        named = ", ".join(gateway.address for gateway in gateways)
        raise CommandError(f"the demo has several gateways; name one with --endpoint: {named}")
    (endpoint,) = gateways
    answer = done(ask(endpoint, "POST", "/api/v3/drain", {"undo": args.undo}))
    words = {"serving": "in use", "drained": "drained"}.get(answer["phase"], "draining")
    tell(answer, [f"the gateway at {endpoint.address} is {words}"], as_json=args.json)
    return 0


def _drain_host(gateways: Sequence[ApiEndpoint], args: argparse.Namespace) -> int:
    body = {"undo": args.undo, "host": args.host}
    if args.cluster:
        body["cluster"] = args.cluster
    patient = [replace(gateway, timeout=HOST_TIMEOUT) for gateway in gateways]
    answer = known.found(gateways, args.host, ask_any(patient, "POST", "/api/v3/drain", body)[1])
    text = f"host {args.host} is {'out of' if answer['drained'] else 'back in'} use"
    if answer.get("shared"):
        lines = [f"{text} in cluster {answer['cluster']}"]
    else:
        why = "the shared state is unavailable, or a gateway is too old"
        lines = [f"{text} on this gateway only: {why}"]
    if pending := answer.get("pending"):
        lines.append(f"not confirmed yet by {', '.join(pending)}; see smartgw gateways")
    tell(answer, lines, as_json=args.json)
    return 0
