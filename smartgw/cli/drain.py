"""`smartgw drain`: drains a gateway or a host (contract 11.1)."""

import argparse

from smartgw.cli import CommandError, known
from smartgw.cli.endpoint import GATEWAY, WHERE, ask, endpoints
from smartgw.cli.layout import tell
from smartgw.cli.parser import argument

HELP = "take a gateway, or one host, out of use and back"
EXAMPLES = f"""\
A drained gateway says that it is not ready, waits processes.unready_wait, accepts nobody any
more and ends what is open within processes.drain (streams: drain_streams), like one that is told
to end; but it goes on running, and --undo has it serve again. A drained host gets no new
requests; what it carries goes on. Nothing of it outlives a restart.

{WHERE}
examples:
  smartgw drain --endpoint 127.0.0.1:9080
  smartgw drain --undo
  smartgw drain --host shop-1
"""


ARGUMENTS = (
    *GATEWAY,
    argument("--host", metavar="HOST", help="a host instead of the gateway"),
    argument("--undo", action="store_true", help="back into use"),
)


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if len(gateways) > 1:
        named = ", ".join(gateway.address for gateway in gateways)
        raise CommandError(f"the demo has several gateways; name one with --endpoint: {named}")
    (endpoint,) = gateways
    asked = {"undo": args.undo, **({"host": args.host} if args.host else {})}
    told = ask(endpoint, "POST", "/api/v3/drain", asked)
    answer = known.found(gateways, args.host or "", told)
    if args.host:
        text = f"host {args.host} is {'out of' if answer['drained'] else 'back in'} use"
    else:
        words = {"serving": "in use", "drained": "drained"}.get(answer["phase"], "draining")
        text = f"the gateway at {endpoint.address} is {words}"
    tell(answer, [text], as_json=args.json)
    return 0
