"""Shows an app's last minute of traffic by host, and its recent failures (17.10, 17.12)."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.cli.client import (
    ApiClient,
    ApiEndpoint,
    query_gateways,
    response_body,
    segment,
    send_api_request,
)
from smartgw.cli.output import table, with_label

MAX_ROWS: Final = 20
MAX_REQUESTS: Final = 5


def fetch_traffic(gateways: Sequence[ApiEndpoint], app_id: str) -> list[dict[str, Any]]:
    """Return each gateway's traffic statistics for an app, or the error from that gateway."""

    def fetch(gateway: ApiEndpoint) -> dict[str, Any]:
        traffic = ApiClient(gateway).get(f"/api/v3/traffic/{segment(app_id)}")
        return {**traffic, "wrong": failed_requests(gateway, app=app_id)}

    return query_gateways(gateways, fetch)


def failed_requests(gateway: ApiEndpoint, **filters: str) -> list[dict[str, Any]]:
    """Return the most recent failed requests for an `app` or `host`, newest first."""
    query = urlencode({**filters, "limit": MAX_REQUESTS})
    answer = send_api_request(gateway, "GET", f"/api/v3/requests?{query}")
    if answer.status == 403:
        # A tenant cannot read a gateway's own list, only the failed requests of its apps.
        answer = send_api_request(gateway, "GET", f"/api/v3/insights/requests?{query}")
        return list(answer.body["requests"]) if answer.status == 200 else []
    return list(response_body(answer)["requests"])


def traffic_lines(results: Sequence[Mapping[str, Any]], name_width: int) -> Iterator[str]:
    """Yield the traffic report for all gateways that responded."""
    reports = [gateway for gateway in results if "error" not in gateway]
    errors: Counter[str] = Counter()
    for gateway in reports:
        errors.update(gateway["errors"])
    counts = ", ".join(f"{count} {reason}" for reason, count in errors.most_common())
    yield from with_label(f"{'errors':<{name_width}} ", f"{counts or 'none'} in the last minute")
    rows = [
        (
            gateway["gateway"] or "-",
            host["host_id"] or "(elsewhere)",
            f"{host['requests']:,}",
            f"{host['failed']:,}",
            "-" if host["median_ms"] is None else f"{host['median_ms']:.0f} ms",
        )
        for gateway in reports
        for host in gateway["hosts"]
    ]
    if rows:
        yield ""
        yield from table([("GATEWAY", "HOST", "REQUESTS", "5XX", "MEDIAN"), *rows[:MAX_ROWS]])
        if len(rows) > MAX_ROWS:
            yield f"... and {len(rows) - MAX_ROWS} more (--json shows all)"
    yield from failed_requests_table(
        [request for gateway in reports for request in gateway["wrong"]]
    )


def failed_requests_table(requests: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a blank line and a table of failed requests, or nothing if there are none."""
    # Two gateways report a forwarded request. Prefer the report that identifies the host.
    ordered = sorted(requests, key=lambda request: request["host_id"] is not None)
    failures = sorted(
        {request["request_id"]: request for request in ordered}.values(),
        key=lambda request: str(request["time"]),
        reverse=True,
    )
    if failures:
        yield ""
        headings = ("WENT WRONG", "STATUS", "REASON", "HOST", "SMARTGW EXPLAIN")
        lines = [
            (
                request["time"][11:19],
                str(request["status"] or "-"),
                request["reason"],
                request["host_id"] or "-",
                request["request_id"],
            )
            for request in failures[:MAX_REQUESTS]
        ]
        yield from table([headings, *lines])
