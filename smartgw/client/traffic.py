"""Shows an app's last minute of traffic by host, and its recent failures."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.client.client import ApiClient, segment
from smartgw.client.output import print_error, table, with_label
from smartgw.client.tables import AVOIDED, shown_state

MAX_ROWS: Final = 20
MAX_REQUESTS: Final = 5


def fetch_traffic(api: ApiClient, app_id: str) -> dict[str, Any]:
    """Return an app's status, busiest hosts and recent failed requests, from all clusters."""
    status: dict[str, Any] = api.get(f"/api/v3/traffic/apps/{segment(app_id)}")
    query = urlencode({"app": app_id, "sort": "-rate", "limit": MAX_ROWS})
    page = api.get(f"/api/v3/hosts?{query}")
    warn_about_coverage("apps", page)
    return status | {
        "busiest_hosts": page["hosts"],
        "failed_requests": failed_requests(api, app=app_id),
    }


def failed_requests(api: ApiClient, **filters: str) -> list[dict[str, Any]]:
    """Return the most recent failed or slow requests for an `app` or `host`, newest first."""
    query = urlencode({**filters, "failed": "true", "limit": MAX_REQUESTS})
    response = api.request("GET", f"/api/v3/requests?{query}")
    # A token that is limited to apps cannot read them.
    return [] if response.status == 403 else list(api.result(response)["requests"])


def warn_about_coverage(command: str, response: Mapping[str, Any]) -> None:
    """Print a warning if some gateways did not contribute to a response."""
    if not response["coverage"]["complete"]:
        missing = ", ".join(response["coverage"]["missing"]) or "some gateways"
        message = f"the output does not cover {missing}, which did not respond; see smartgw status"
        print_error(f"smartgw {command}", message)


def milliseconds(latency: float | None) -> str:
    """Format a latency, which is None if nothing was timed."""
    return "-" if latency is None else f"{latency:.0f} ms"


def traffic_lines(traffic: Mapping[str, Any], name_width: int) -> Iterator[str]:
    """Yield the report for the result of `fetch_traffic`."""
    counts = ", ".join(f"{count} {reason}" for reason, count in traffic["errors"].items())
    errors = f"{counts or 'none from the gateway itself'} in the last minute"
    yield from with_label(f"{'errors':<{name_width}} ", errors)
    for item in traffic["avoided"]:
        text = f"{item['host']} in {item['cluster']}: {item['message']}"
        yield from with_label(f"{AVOIDED:<{name_width}} ", text)
    rows = [
        (
            host["host_id"],
            host["cluster"],
            shown_state(host),
            f"{host['stats']['requests']:,}",
            f"{host['stats']['failed']:,}",
            milliseconds(host["stats"]["p50_ms"]),
        )
        for host in traffic["busiest_hosts"]
    ]
    if rows:
        yield ""
        yield from table([("HOST", "CLUSTER", "STATE", "REQUESTS", "FAILED", "MEDIAN"), *rows])
    yield from failed_requests_table(traffic["failed_requests"])


def failed_requests_table(requests: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a blank line and a table of failed or slow requests, or nothing if there are none."""
    if requests:
        yield ""
        yield "Recent failed or slow requests:"
        headings = ("TIME", "STATUS", "REASON", "HOST", "REQUEST ID")
        lines = [
            (
                request["time"][11:19],
                str(request["status"] or "-"),
                request["reason"],
                request["host_id"] or "-",
                request["request_id"],
            )
            for request in requests
        ]
        yield from table([headings, *lines])
