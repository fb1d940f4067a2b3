"""`smartgw requests`: lists recent failed requests."""

import argparse
from urllib.parse import urlencode

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, segment, select_gateway
from smartgw.client.names import not_found
from smartgw.client.output import print_result, table
from smartgw.client.parser import Command, argument
from smartgw.client.traffic import warn_about_coverage

EXAMPLES = """\
Lists the requests on all gateways that failed, were rejected or took more than a second, newest
first. For details, pass a request ID to `smartgw explain`.

examples:
  smartgw requests --status 5xx
  smartgw requests --app shop --reason rate_limited
  smartgw requests --match /checkout --json
"""
_PARAMS = ("app", "status", "reason", "match", "limit")
_HEADINGS = ("TIME (UTC)", "STATUS", "REASON", "REQUEST ID", "REQUEST")


def run(args: argparse.Namespace) -> int:
    params = {name: value for name in _PARAMS if (value := getattr(args, name)) is not None}
    api = ApiClient(select_gateway(args))
    response = api.get(f"/api/v3/requests?{urlencode(params)}")
    # A deleted app may still have requests, so the name is checked only if there are none.
    is_empty = args.app and not response["requests"]
    if is_empty and api.request("GET", f"/api/v3/apps/{segment(args.app)}").status == 404:
        raise not_found(api, "app", args.app)
    warn_about_coverage("requests", response)
    rows = [
        (
            request["time"][11:19],
            str(request["status"] or "-"),
            request["reason"],
            request["request_id"],
            f"{request['method']} {request['hostname']}{request['path']}",
        )
        for request in response["requests"]
    ]
    lines = table([_HEADINGS, *rows]) if rows else ["No failed requests found."]
    print_result(args, response, lines)
    return 0


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--app", help="only requests for this app"),
        argument("--status", help="only this status or class, such as 503 or 5xx"),
        argument("--reason", help="only this error reason, app_error or slow"),
        argument("--match", metavar="TEXT", help="search the URL, client address and request ID"),
        argument("--limit", type=int, metavar="N", help="number of requests (default: 50)"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
