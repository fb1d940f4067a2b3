"""Builds access log entries."""

from smartgw.proxy.log_line import Entry


def entry(
    *,
    start: float = 100.0,
    target: bytes = b"/a%2Fb",
    client: str = "203.0.113.7",
    hostname: bytes = b"shop.smart-app.localhost",
    protocol: str = "HTTP/1.1",
    status: int = 200,
    app_id: str | None = "shop",
    user_agent: bytes | None = b"curl/8.0",
    duration: float = 0.0012345,
    request_id: bytes = b"req-1",
    reason: str | None = None,
    cluster: str | None = "c2",
    from_cluster: str | None = None,
) -> Entry:
    return (
        start,
        duration,
        client,
        b"GET",
        hostname,
        target,
        protocol,
        status,
        0,
        1024,
        request_id,
        app_id,
        "h1",
        reason,
        user_agent,
        cluster,
        "affinity",
        from_cluster,
        1,
        "api",
        "v2",
        None,
        "",
        "",
        None,
    )
