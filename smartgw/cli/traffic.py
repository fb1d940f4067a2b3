"""Shows an app's last minute of traffic by host, and its recent failures (17.10, 17.12)."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlencode

from smartgw.cli.client import ApiClient, ApiEndpoint, ask, ask_each, done, segment
from smartgw.cli.output import beside, table

MAX_ROWS: Final = 20
MAX_REQUESTS: Final = 5


def traffic_of(gateways: Sequence[ApiEndpoint], app_id: str) -> list[dict[str, Any]]:
    """Return each gateway's traffic statistics for an app, or the error from that gateway."""

    def asked(gateway: ApiEndpoint) -> dict[str, Any]:
        traffic = ApiClient(gateway).get(f"/api/v3/traffic/{segment(app_id)}")
        return {**traffic, "wrong": wrong_requests(gateway, app=app_id)}

    return ask_each(gateways, asked)


def wrong_requests(gateway: ApiEndpoint, **of: str) -> list[dict[str, Any]]:
    """Return the most recent failed requests for an `app` or `host`, newest first."""
    query = urlencode({**of, "limit": MAX_REQUESTS})
    answer = ask(gateway, "GET", f"/api/v3/requests?{query}")
    if answer.status == 403:
        return []  # A tenant can read its app's traffic, but not the gateway's request list.
    return list(done(answer)["requests"])


def described(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the traffic report for all gateways that responded."""
    told = [gateway for gateway in found if "error" not in gateway]
    errors: Counter[str] = Counter()
    for gateway in told:
        errors.update(gateway["errors"])
    counts = ", ".join(f"{count} {reason}" for reason, count in errors.most_common())
    yield from beside(f"{'errors':<10} ", f"{counts or 'none'} in the last minute")
    rows = [
        (
            gateway["gateway"],
            host["host_id"] or "(elsewhere)",
            f"{host['requests']:,}",
            f"{host['failed']:,}",
            "-" if host["median_ms"] is None else f"{host['median_ms']:.0f} ms",
        )
        for gateway in told
        for host in gateway["hosts"]
    ]
    if rows:
        yield ""
        yield from table([("GATEWAY", "HOST", "REQUESTS", "5XX", "MEDIAN"), *rows[:MAX_ROWS]])
        if len(rows) > MAX_ROWS:
            yield f"... and {len(rows) - MAX_ROWS} more (--json shows all)"
    yield from wrong_table([request for gateway in told for request in gateway["wrong"]])


def wrong_table(requests: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a blank line and a table of failed requests, or nothing if there are none."""
    # Two gateways report a forwarded request. Prefer the report that identifies the host.
    both = sorted(requests, key=lambda request: request["host_id"] is not None)
    wrong = sorted(
        {request["request_id"]: request for request in both}.values(),
        key=lambda request: str(request["time"]),
        reverse=True,
    )
    if wrong:
        yield ""
        heads = ("WENT WRONG", "STATUS", "REASON", "HOST", "SMARTGW EXPLAIN")
        lines = [
            (
                one["time"][11:19],
                str(one["status"] or "-"),
                one["reason"],
                one["host_id"] or "-",
                one["request_id"],
            )
            for one in wrong[:MAX_REQUESTS]
        ]
        yield from table([heads, *lines])
