"""`smartgw requests`: lists or follows recent requests."""

import argparse
import json
import re
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, Query, segment, select_gateway
from smartgw.client.errors import CommandError
from smartgw.client.names import not_found
from smartgw.client.output import print_error, sanitize
from smartgw.client.parser import Command, argument
from smartgw.client.period import PERIOD_OPTIONS, TIME_FORMATS, period_parameters
from smartgw.client.traffic import milliseconds, warn_about_coverage

if TYPE_CHECKING:
    from smartgw.client.api_types import RecentRequest, RecentRequestList

EXAMPLES = f"""\
Lists recent requests of any status on all gateways, with the newest last. Under load, the list is
a sample. For details, pass a request ID to `smartgw explain`. --json prints one object per line.
{TIME_FORMATS}

examples:
  smartgw requests --app shop --follow
  smartgw requests --status 5xx
  smartgw requests --app shop --reason rate_limited
  smartgw requests --app shop --status 5xx --at 'yesterday 3pm'
  smartgw requests --match /checkout --json
"""
POLL_SECONDS = 1.0
_FOLLOW_LIMIT = 200
_MAX_REMEMBERED = 20_000
_PARAMS = ("app", "status", "reason", "match", "limit")
# Fixed widths keep the rows of later polls aligned.
_ROW = "{:<10}  {:<6}  {:>8}  {:<17}  {:<15}  {:<12}  {:<20}  {:<20}  {}"
_HEADINGS = (
    "TIME (UTC)",
    "STATUS",
    "DURATION",
    "REASON",
    "CLIENT",
    "CALLER",
    "CLUSTER/HOST",
    "REQUEST ID",
    "REQUEST",
)
_SAMPLED = "traffic is heavy, so this is a sample; the access log has every request"
_WAS_SAMPLED = "some requests were left out under earlier load; the access log has every request"

type _Summary = tuple[str, int, str, str]
"""The request ID, status, hostname and path, which both records of a forwarded request share."""


class SeenRequests:
    """Finds the new requests in overlapping lists."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        """Identical requests in the same millisecond share a record ID, so they are counted."""
        self._unpaired: dict[_Summary, int] = {}
        """How many more records the serving gateways have listed than the forwarding ones."""

    def take_new(self, requests: Sequence[RecentRequest]) -> list[RecentRequest]:
        """Return the requests that no earlier list had. Both lists are oldest first."""
        listed: Counter[str] = Counter()
        new = []
        for request in requests:
            record_id = request["record_id"]
            listed[record_id] += 1
            known = self._counts.pop(record_id, 0)
            self._counts[record_id] = max(known, listed[record_id])
            if listed[record_id] > known and not self._completes_pair(request):
                new.append(request)
        _forget_oldest(self._counts)
        _forget_oldest(self._unpaired)
        return new

    def _completes_pair(self, request: RecentRequest) -> bool:
        """Return whether a forwarded request was already taken from the other gateway's record."""
        if request["from_cluster"] is not None:
            step = 1
        elif request["attempts"] and request["host_id"] is None:
            step = -1
        else:
            return False
        summary = request["request_id"], request["status"], request["hostname"], request["path"]
        balance = self._unpaired.pop(summary, 0)
        self._unpaired[summary] = balance + step
        return balance * step < 0


def _forget_oldest(table: dict[Any, int]) -> None:
    for key in list(table)[:-_MAX_REMEMBERED]:
        del table[key]


def _status(text: str) -> str:
    if not re.fullmatch("[1-5](xx|[0-9]{2})", text.lower()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a status or class, such as 503 or 5xx")
    return text.lower()


def run(args: argparse.Namespace) -> int:
    params = {name: value for name in _PARAMS if (value := getattr(args, name)) is not None}
    params |= period_parameters(args)
    api = ApiClient(select_gateway(args))
    if args.follow:
        params["limit"] = max(args.limit, _FOLLOW_LIMIT)
    response = api.get("/api/v3/requests", query=params, name=args.app)
    # A deleted app may still have requests, so the name is checked only if there are none.
    is_empty = args.app and not response["requests"]
    if is_empty and api.request("GET", f"/api/v3/apps/{segment(args.app)}").status == 404:
        raise not_found(api, "app", args.app)
    _warn(response, None)
    shown = response["requests"][: args.limit][::-1]
    if not response["sampled"] and any(request["sampled"] for request in shown):
        print_error("smartgw requests", _WAS_SAMPLED)
    if not args.json:
        has_rows = response["requests"] or args.follow
        print(_ROW.format(*_HEADINGS) if has_rows else "No requests found.")
    if note := response.get("note"):
        print_error("smartgw requests", note)
    _print(shown, as_json=args.json)
    if args.follow:
        with suppress(KeyboardInterrupt):
            _follow(api, params, response, as_json=args.json)
    return 0


def _follow(api: ApiClient, params: Query, previous: RecentRequestList, *, as_json: bool) -> None:
    seen = SeenRequests()
    seen.take_new(previous["requests"][::-1])
    is_failing = False
    while True:
        time.sleep(POLL_SECONDS)
        try:
            response = api.get("/api/v3/requests", query=params)
        except CommandError as error:  # the gateway may be restarting
            if not is_failing:
                print_error("smartgw requests", f"{error}; retrying")
            is_failing = True
            continue
        is_failing = False
        _warn(response, previous)
        _print(seen.take_new(response["requests"][::-1]), as_json=as_json)
        previous = response


def _warn(response: RecentRequestList, previous: RecentRequestList | None) -> None:
    """Say why requests are missing, unless that was also true of the previous response."""
    if previous is None or response["coverage"] != previous["coverage"]:
        warn_about_coverage("requests", response["coverage"])
    if response["sampled"] and (previous is None or not previous["sampled"]):
        print_error("smartgw requests", _SAMPLED)


def _print(requests: Sequence[RecentRequest], *, as_json: bool) -> None:
    for request in requests:
        print(json.dumps(request) if as_json else sanitize(_row(request)))
    sys.stdout.flush()


def _row(request: RecentRequest) -> str:
    return _ROW.format(
        request["time"][11:19],
        request["status"] or "-",
        milliseconds(1000 * request["duration_seconds"]),
        request["reason"],
        request["client_ip"],
        request["caller"] or "-",
        "/".join(filter(None, (request["cluster"], request["host_id"]))) or "-",
        request["request_id"],
        f"{request['method']} {request['hostname']}{request['path']}",
    )


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--app", help="only requests for this app"),
        argument("--status", type=_status, help="only this status or class, such as 503 or 5xx"),
        argument("--reason", help="only this reason, such as no_upstream, app_error or slow"),
        argument(
            "--match", metavar="TEXT", help="a URL, request ID, client address or caller, or a part"
        ),
        *PERIOD_OPTIONS,
        argument("--follow", action="store_true", help="keep printing new requests until Ctrl-C"),
        argument(
            "--limit", type=int, default=50, metavar="N", help="number of requests (default: 50)"
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
