"""`smartgw events`: shows recent events from the gateways (contract 17.11)."""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from typing import Any

from smartgw.cli.client import (
    GATEWAY_OPTIONS,
    GATEWAY_SELECTION_HELP,
    ApiClient,
    ApiEndpoint,
    endpoints,
    query_gateways,
    report_failed_gateways,
)
from smartgw.cli.output import sanitize, width, with_label
from smartgw.cli.parser import Command, argument

EXAMPLES = f"""\
Each gateway keeps its last 1,000 events, such as host state changes, problems, reloads and
configuration changes. If there are several gateways, all of them are queried.

{GATEWAY_SELECTION_HELP}
examples:
  smartgw events
  smartgw events --follow
"""
POLL_INTERVAL = 1.0


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    last_seen: dict[str, int] = {}
    code = _show(gateways, last_seen, as_json=args.json)
    try:
        while args.follow:
            time.sleep(POLL_INTERVAL)
            _show(gateways, last_seen, as_json=args.json, following=True)
    except KeyboardInterrupt:
        return 0
    return code


def _show(
    gateways: Sequence[ApiEndpoint],
    last_seen: dict[str, int],
    *,
    as_json: bool,
    following: bool = False,
) -> int:
    """Print the events after the numbers in `last_seen`, and update `last_seen`."""

    def fetch_events(gateway: ApiEndpoint) -> dict[str, Any]:
        return dict(
            ApiClient(gateway).get(f"/api/v3/events?after={last_seen.get(gateway.address, 0)}")
        )

    results = query_gateways(gateways, fetch_events)
    events = []
    for gateway in results:
        for event in gateway.get("events", ()):
            last_seen[gateway["endpoint"]] = event["number"]
            # Each gateway also reports changes made through other gateways, so skip duplicates.
            if len(gateways) == 1 or event["kind"] != "replicated_change":
                events.append({**event, "gateway": gateway["endpoint"]})
    for event in sorted(events, key=lambda event: str(event["time"])):
        if as_json:
            print(json.dumps(event))
            continue
        timestamp = f"{event['time'][:19].replace('T', ' ')}  "
        source = f"{event['gateway']}  " if len(gateways) > 1 else ""
        for line in with_label(timestamp, sanitize(f"{source}{event['text']}"), width()):
            print(line)
    sys.stdout.flush()
    return 0 if following else report_failed_gateways("events", results)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--follow", action="store_true", help="keep printing new events until Ctrl-C"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
