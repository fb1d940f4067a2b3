"""`smartgw status events`: shows recent events from the gateways."""

import argparse
import json
import sys
import time
from collections.abc import Mapping
from contextlib import suppress

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import print_lines, with_label
from smartgw.client.parser import Command, argument
from smartgw.client.period import PERIOD_OPTIONS, TIME_FORMATS, period_parameters

EXAMPLES = f"""\
Each gateway keeps its last 1,000 events, such as host state changes, problems, reloads and
configuration changes, also across restarts. To see when an app was down, use
`smartgw status outages`.
{TIME_FORMATS}

examples:
  smartgw status events
  smartgw status events --follow
  smartgw status events --app shop --at 'yesterday 3pm'
"""
POLL_INTERVAL = 1.0


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    filters = period_parameters(args) | ({"app": args.app} if args.app else {})
    last_seen = _show(api, filters, 0, as_json=args.json)
    with suppress(KeyboardInterrupt):
        while args.follow:
            time.sleep(POLL_INTERVAL)
            with suppress(CommandError):  # the gateway may be restarting
                last_seen = _show(api, filters, last_seen, as_json=args.json)
    return 0


def _show(api: ApiClient, filters: Mapping[str, str], last_seen: int, *, as_json: bool) -> int:
    """Print the events after the number `last_seen`, and return the number of the last event."""
    events = api.get("/api/v3/events", query={**filters, "after": last_seen})["events"]
    for event in sorted(events, key=lambda event: event["time"]):
        if as_json:
            print(json.dumps({**event, "gateway": api.gateway.address}))
            continue
        timestamp = f"{event['time'][:19].replace('T', ' ')}  "
        print_lines(with_label(timestamp, event["text"]))
    sys.stdout.flush()
    return events[-1]["number"] if events else last_seen


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--app", help="only events about this app or its hosts"),
        *PERIOD_OPTIONS,
        argument("--follow", action="store_true", help="keep printing new events until Ctrl-C"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
