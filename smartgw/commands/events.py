"""`smartgw events`: shows recent events from the gateways (contract 17.11)."""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from typing import Any

from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiClient,
    ApiEndpoint,
    ask_each,
    endpoints,
    name_silent,
)
from smartgw.cli.output import beside, clean, width
from smartgw.cli.parser import Command, argument

EXAMPLES = f"""\
Each gateway keeps its last 1,000 events, such as host state changes, problems, reloads and
configuration changes. If there are several gateways, all of them are queried.

{WHERE}
examples:
  smartgw events
  smartgw events --follow
"""
FOLLOW_SECONDS = 1.0


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    last: dict[str, int] = {}
    code = _show(gateways, last, as_json=args.json)
    try:
        while args.follow:
            time.sleep(FOLLOW_SECONDS)
            _show(gateways, last, as_json=args.json, again=True)
    except KeyboardInterrupt:
        return 0
    return code


def _show(
    gateways: Sequence[ApiEndpoint], last: dict[str, int], *, as_json: bool, again: bool = False
) -> int:
    """Print the events after the numbers in `last_seen`, and update `last_seen`."""

    def asked(gateway: ApiEndpoint) -> dict[str, Any]:
        return dict(ApiClient(gateway).get(f"/api/v3/events?after={last.get(gateway.address, 0)}"))

    found = ask_each(gateways, asked)
    events = []
    for gateway in found:
        for event in gateway.get("events", ()):
            last[gateway["endpoint"]] = event["number"]
            # Each gateway also reports changes made through other gateways, so skip duplicates.
            if len(gateways) == 1 or event["kind"] != "replicated_change":
                events.append({**event, "gateway": gateway["endpoint"]})
    for event in sorted(events, key=lambda event: str(event["time"])):
        if as_json:
            print(json.dumps(event))
            continue
        head = f"{event['time'][:19].replace('T', ' ')}  "
        where = f"{event['gateway']}  " if len(gateways) > 1 else ""
        for line in beside(head, clean(f"{where}{event['text']}"), width()):
            print(line)
    sys.stdout.flush()
    return 0 if again else name_silent("events", found)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--follow", action="store_true", help="keep printing new events until Ctrl-C"),
        *GATEWAY,
    ),
    run=run,
)
