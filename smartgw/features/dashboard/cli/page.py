"""`smartgw dashboard`: opens the operators' page (contract 17.18)."""

import argparse
import json
import os
import sys

from smartgw.cli.client import GATEWAY, WHERE, connect
from smartgw.cli.parser import Command, argument

EXAMPLES = f"""\
It prints a link, and opens it where there is a browser. The link works once, within 2 minutes. The
page then stays signed in for 12 hours. It can only read, unless --write lets it do what you may.

From elsewhere, take the internal listener along, and run the command over there:
  ssh -L 9080:127.0.0.1:9080 gw-1 smartgw dashboard --wait

{WHERE}
examples:
  smartgw dashboard
  smartgw dashboard --write
  smartgw dashboard --endpoint 10.0.0.7:9080
"""


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    code = api.post(f"/dashboard/{'write' if args.write else 'code'}")["code"]
    address = api.responder.address.rstrip("/")
    origin = address if "://" in address else f"http://{address}"
    link = f"{origin}/#code={code}"
    print(json.dumps({"link": link}) if args.json else link, flush=True)
    if not args.json and sys.stdout.isatty() and _has_browser():
        # Late, for it looks through the whole PATH.
        import webbrowser

        webbrowser.open(link)
    # The input ends with the connection of ssh, which sends no signal.
    while args.wait and sys.stdin.buffer.read(1):
        pass
    return 0


def _has_browser() -> bool:
    """Return whether a browser would have a window, and not take this terminal."""
    shown = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    return bool(shown) or sys.platform in ("darwin", "win32")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--write", action="store_true", help="with buttons for changes, in your name"),
        argument("--wait", action="store_true", help="go on until Ctrl-C, for `ssh -L`"),
        *GATEWAY,
    ),
    run=run,
)
