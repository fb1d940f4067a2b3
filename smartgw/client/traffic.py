"""Shows an app's last minute of traffic by host, and its recent failures."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from smartgw.client.client import ApiClient
from smartgw.client.output import print_error, table, with_label
from smartgw.client.tables import AVOIDED

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        AppTrafficDetail,
        Coverage,
        ListedHost,
        OutageCoverage,
        RecentRequest,
        RecentRequestList,
    )

    class AppReport(AppTrafficDetail):
        busiest_hosts: list[ListedHost]
        failed_requests: list[RecentRequest]


MAX_ROWS: Final = 20
MAX_REQUESTS: Final = 5


def fetch_traffic(api: ApiClient, app_id: str) -> AppReport:
    """Return an app's status, busiest hosts and recent failed requests, from all clusters."""
    status = api.get("/api/v3/traffic/apps/{app_id}", app_id=app_id)
    page = api.get("/api/v3/hosts", query={"app": app_id, "sort": "-rate", "limit": MAX_ROWS})
    warn_about_coverage("apps", page["coverage"])
    failures = failed_requests(api, app=app_id)
    return {**status, "busiest_hosts": page["hosts"], "failed_requests": failures}


def failed_requests(api: ApiClient, **filters: str) -> list[RecentRequest]:
    """Return the most recent failed or slow requests for an `app` or `host`, newest first."""
    query = urlencode({**filters, "failed": "true", "limit": MAX_REQUESTS})
    response = api.request("GET", f"/api/v3/requests?{query}")
    if response.status == 403:  # a token that is limited to apps cannot read them
        return []
    listed: RecentRequestList = api.result(response)
    return listed["requests"]


def warn_about_coverage(command: str, coverage: Coverage | OutageCoverage) -> None:
    """Print a warning if some gateways did not contribute to a response."""
    if not coverage["complete"]:
        missing = ", ".join(coverage["missing"]) or "some gateways"
        message = f"the output does not cover {missing}, which did not respond; see smartgw status"
        print_error(f"smartgw {command}", message)


def milliseconds(latency: float | None) -> str:
    """Format a latency, which is None if nothing was timed."""
    return "-" if latency is None else f"{latency:.0f} ms"


def traffic_lines(traffic: AppReport, name_width: int) -> Iterator[str]:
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
            host["condition"],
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


def failed_requests_table(requests: Sequence[RecentRequest]) -> Iterator[str]:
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
