"""Tests the rate limit response headers."""

import pytest

from smartgw.transport.limit_headers import LimitHeaders, LimitPolicy


def lines_of(fields: LimitHeaders) -> list[bytes]:
    """Return the headers that are appended after a host's own header."""
    lines = [b"Server: a"]
    fields.add_to(lines)
    assert lines[0] == b"Server: a"
    return lines[1:]


@pytest.mark.parametrize(("used", "remaining"), [(1, b"599"), (600, b"0"), (601, b"0")])
def test_window_headers(used: int, remaining: bytes) -> None:
    """The headers stay valid when usage exceeds a lowered limit."""
    assert lines_of(LimitHeaders(LimitPolicy("app", 600, 120), used, 61)) == [
        b"X-RateLimit-Limit: 600",
        b"X-RateLimit-Remaining: " + remaining,
        b"X-RateLimit-Reset: 61",
        b'RateLimit-Policy: "app";q=600;w=120',
        b'RateLimit: "app";r=%b;t=61' % remaining,
    ]


def test_budgets_join_the_window() -> None:
    """Each budget appears in the list headers, and some also have their own headers."""
    fields = LimitHeaders(LimitPolicy("app", 600, 60), 1, 60)
    fields.budgets = [LimitPolicy("own", 50, 60, b"X-Own"), LimitPolicy("all", 900, 60, b"")]
    fields.results = (7, 1_000_001, 0, 0)
    assert lines_of(fields)[3:] == [
        b'RateLimit-Policy: "app";q=600;w=60, "own";q=50;w=60, "all";q=900;w=60',
        b'RateLimit: "app";r=599;t=60, "own";r=43;t=2, "all";r=900;t=0',
        b"X-Own-Limit: 50",
        b"X-Own-Remaining: 43",
        b"X-Own-Reset: 2",
    ]
