"""Tests route precedence against bugs reported in other gateways."""

from itertools import permutations
from typing import Any

import pytest

from smartgw.proxy.app_rules import read
from smartgw.routing.rules.table import FoundRoute, RouteTable

NAMES = ["one.test", "one.example", "old.one.test", "old.one.example"]
REPORTED: dict[str, tuple[list[dict[str, Any]], str, str]] = {
    # The longer prefix stopped winning when another hostname got a route.
    "Kong 7687": (
        [
            {"match": [{"prefix": "/v1", "hostnames": ["foo.test"]}]},
            {"match": [{"prefix": "/", "hostnames": ["foo.test"]}]},
            {"match": [{"path": "/{any}", "hostnames": ["bar.test"]}]},
        ],
        "foo.test",
        "/v1/xxx",
    ),
    # The priorities of b.test affected requests for a.test.
    "Kong 9529": (
        [
            {"priority": 100, "match": [{"prefix": "/v{n}/srv/internal", "hostnames": ["a.test"]}]},
            {"match": [{"prefix": "/v{n}/srv", "hostnames": ["a.test"]}]},
            {"match": [{"prefix": "/v{n}/srv/other", "hostnames": ["a.test"]}]},
            {"priority": 110, "match": [{"prefix": "/v{n}/srv", "hostnames": ["b.test"]}]},
            {"priority": 100, "match": [{"prefix": "/v{n}/srv/internal", "hostnames": ["b.test"]}]},
        ],
        "a.test",
        "/v1/srv/internal",
    ),
    # A route that required a header shadowed a more specific route for requests without the header.
    "Kong 14839": (
        [
            {"match": [{"path": "/api/v1/login"}]},
            {"match": [{"prefix": "/api", "headers": {"X-API-Key": "*"}}]},
            {"match": [{"prefix": "/api"}]},
        ],
        "a.test",
        "/api/v1/login",
    ),
    # With variables, the first route won instead of the longest.
    "APISIX 9366": (
        [
            {"match": [{"prefix": "/api/{v}/test/api/projects/{id}/clusters/{cluster}/nodes"}]},
            {"match": [{"prefix": "/api/{v}/test"}]},
            {"match": [{"prefix": "/api/{v}"}]},
        ],
        "a.test",
        "/api/v4/test/api/projects/saas/clusters/123/nodes/",
    ),
    # A long hostname list outranked a more specific path.
    "Traefik 1663": (
        [
            {"match": [{"prefix": path, "hostnames": NAMES[:2]} for path in ("/api/v2/", "/o/")]},
            {"match": [{"hostnames": NAMES}]},
        ],
        "one.test",
        "/api/v2/",
    ),
}
"""Each case has routes, a hostname and a path. The first route must match."""


@pytest.mark.parametrize("report", REPORTED)
def test_order_and_other_hostnames_do_not_affect_the_match(report: str) -> None:
    """Order and other hostnames do not affect the match."""
    routes, hostname, path = REPORTED[report]
    named = [{"name": f"r{number}", **route} for number, route in enumerate(routes)]
    relevant = [
        route
        for route in named
        if any(hostname in match.get("hostnames", [hostname]) for match in route["match"])
    ]
    for order in (*permutations(named), relevant):
        table = RouteTable("shop", read({"routes": [*order]}))
        found = table.find(b"GET", hostname.encode(), b"", path.encode(), [])
        assert isinstance(found, FoundRoute)
        assert found.route.name == "r0"
