"""Builds access log entries."""

from smartgw.proxy.log_line import Entry


def entry(
    *,
    start: float = 100.0,
    target: bytes = b"/a%2Fb",
    client: str = "203.0.113.7",
    hostname: bytes = b"shop.smart-app.localhost",
    status: int = 200,
    app_id: str | None = "shop",
    user_agent: bytes | None = b"curl/8.0",
) -> Entry:
    return (
        start,
        0.0012345,
        client,
        b"GET",
        hostname,
        target,
        "HTTP/1.1",
        status,
        0,
        1024,
        b"req-1",
        app_id,
        "h1",
        None,
        user_agent,
        "c2",
        "affinity",
        None,
        1,
        "api",
        "v2",
        None,
        "",
        "",
        None,
    )
