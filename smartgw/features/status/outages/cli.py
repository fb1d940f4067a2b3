"""`smartgw status outages`: says when and why an app was down."""

import argparse
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.names import not_found
from smartgw.client.output import duration, print_error, print_result, with_label
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.client.period import PERIOD_OPTIONS, TIME_FORMATS, period_parameters
from smartgw.client.tables import state_word
from smartgw.client.traffic import warn_about_coverage

if TYPE_CHECKING:
    from smartgw.client.api_types import ListedOutage, OutageList, OutageSummary

EXAMPLES = f"""\
Lists the outages of the last 90 days, newest first, including the downtime of the gateways, and
then the period's availability and failed requests.
{TIME_FORMATS}

examples:
  smartgw status outages shop
  smartgw status outages https://shop.example.com/cart --at 'yesterday 3pm'
  smartgw status outages shop --since 2027-01-01 --until 2027-01-31
  smartgw status outages --since 12h
"""
_INDENT: Final = "    "


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    params = period_parameters(args) | {"limit": args.limit}
    if args.tenant:
        params["tenant"] = args.tenant
    response = _fetch(api, args.target, params)
    warn_about_coverage("status outages", response["coverage"])
    result = print_result(args, response, _lines(response, params))
    if response["truncated"]:
        message = "older outages are not shown; narrow the period with --at or --until"
        print_error("smartgw status outages", message)
    return result


def _fetch(api: ApiClient, target: str | None, params: Mapping[str, Any]) -> OutageList:
    if not target:
        return api.get("/api/v3/outages", query=params)
    # An app's ID may look like a hostname.
    kinds = ("hostname", "app") if "." in target or "://" in target else ("app",)
    responses = []
    for kind in kinds:
        response = api.request("GET", f"/api/v3/outages?{urlencode({kind: target, **params})}")
        if response.status == 200:
            break
        responses.append(response)
    else:
        response = responses[0]
        if kinds == ("app",) and response.status == 404:
            raise not_found(api, "app", target)
    outages: OutageList = api.result(response)
    return outages


def _lines(response: OutageList, params: Mapping[str, Any]) -> Iterator[str]:
    for outage in response["outages"]:
        yield _heading(outage)
        yield from with_label(_INDENT, f"{outage['message']} ({outage['reason']})")
    summary = response.get("summary")  # a gateway that has not been upgraded yet has none
    since = params.get("since", "")
    recorded_since = response["recorded_since"] or ""
    if response["outages"]:
        yield ""
    elif not response["truncated"]:
        until = _shown(params["until"]) if "until" in params else "now"
        yield f"No outages from {_shown(since or recorded_since)} to {until} (UTC)."
    if since and _shown(since) < _shown(recorded_since):
        yield f"The history begins only at {_shown(recorded_since)}."
    if summary and (share := summary["availability"]) is not None:
        percent = f"{100 * share:.4f}".rstrip("0").rstrip(".")
        period = f"from {_shown(summary['since'])} to {_shown(summary['until'])} (UTC)"
        yield f"Availability {period}: {percent}%"
        yield f"Unavailable for {duration(summary['unavailable_seconds'])}, {_counts(summary)}."
        if any(outage["scope"] == "hostname" for outage in response["outages"]):
            yield "That leaves out the requests for a hostname while it was paused or down."


def _counts(counts: ListedOutage | OutageSummary) -> str:
    failed = counts["failed_requests"] or 0
    text = f"{failed:,} failed request{'' if failed == 1 else 's'}"
    if abandoned := counts.get("abandoned_requests"):
        text += f" ({abandoned:,} abandoned)"
    return text


def _heading(outage: ListedOutage) -> str:
    subject = outage["hostname"] or outage["app_id"]
    if outage["scope"] == "gateway":
        subject = f"gateway {', '.join(outage['gateways'])}".rstrip()
    end = "now"
    if outage["end"] is not None:
        end = _shown(outage["end"]).removeprefix(f"{outage['start'][:10]} ")
    facts = [f"{subject} {state_word(outage)} for {duration(outage['duration_seconds'])}"]
    if outage["failed_requests"] is not None:
        facts.append(_counts(outage))
    if served := outage.get("served_requests"):
        facts.append(f"{served:,} served (counting the seconds in which it began and ended)")
    return f"{_shown(outage['start'])} UTC to {end}: {', '.join(facts)}"


def _shown(timestamp: str) -> str:
    return timestamp[:19].replace("T", " ")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "target", nargs="?", metavar="APP|URL", help="an app, hostname or URL (default: all)"
        ),
        *PERIOD_OPTIONS,
        argument("--tenant", help="only this tenant's outages (default: the app's current tenant)"),
        argument(
            "--limit",
            type=int_in_range(1, 1000),
            default=50,
            metavar="N",
            help="number of outages (default: 50)",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
