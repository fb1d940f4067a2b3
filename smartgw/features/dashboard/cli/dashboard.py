"""`smartgw dashboard`: opens the web dashboard."""

import argparse
import json
import os
import sys

# The module searches the entire PATH.
lazy import webbrowser

from smartgw.client.client import GATEWAY_OPTIONS, connect
from smartgw.client.errors import CommandError
from smartgw.client.parser import Command, argument
from smartgw_hosts import system

EXAMPLES = """\
Prints a sign-in link and opens it in a browser, if one is available. The link can be used once,
within 2 minutes, and the session lasts 12 hours. The dashboard is read-only unless you pass
--write.

To use it from another machine, forward the internal listener over SSH:

  ssh -L 9080:127.0.0.1:9080 gw-1 smartgw dashboard --wait

After `smartgw login`, it opens the dashboard at the gateway's own hostname instead, if
dashboard.public is set there.

examples:
  smartgw dashboard
  smartgw dashboard --write
  smartgw dashboard --endpoint 10.0.0.7:9080
"""


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    address = api.gateway.address.rstrip("/")
    origin = address if "://" in address else f"http://{address}"
    if context := api.gateway.context:
        if not api.get("/api/v3/sign-in")["public"]:
            raise CommandError(
                f"the gateways of context {context} do not serve the dashboard; run "
                "`smartgw config set dashboard.public=true`, or run this command with "
                "--context local on a gateway's machine"
            )
        link = f"{origin}/"
    else:
        code = api.post(f"/dashboard/{'write' if args.write else 'code'}")["code"]
        link = f"{origin}/#code={code}"
    print(json.dumps({"link": link}) if args.json else link, flush=True)
    if not args.json and sys.stdout.isatty() and _has_browser():
        webbrowser.open(link)
    # When the SSH connection closes, stdin reaches EOF but no signal is sent.
    while args.wait and sys.stdin.buffer.read(1):
        pass
    return 0


def _has_browser() -> bool:
    """Return whether a browser would open in a window instead of taking over this terminal."""
    display = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    return bool(display) or not system.IS_LINUX


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--write",
            action="store_true",
            help="allow changes from the dashboard, using your permissions",
        ),
        argument(
            "--wait",
            action="store_true",
            help="keep running until Ctrl-C, to hold an `ssh -L` tunnel open",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
