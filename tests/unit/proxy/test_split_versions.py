"""Which version serves a request, when a split stands beside other routes."""

from typing import Any

import pytest

from smartgw.routing.rules.document import HostSubset
from tests.support.in_process.proxy import InProcessProxy

Json = dict[str, Any]
HOSTS = {"1.0 eu", "1.0 us", "2.0 eu"}
OLD, NEW = {"1.0 eu", "1.0 us"}, {"2.0 eu"}
UPSTREAMS = {
    "v2": {"hosts": {"version": "2.*"}},
    "v20": {"hosts": {"version": "2.0"}},
    "eu": {"hosts": {"region": "eu"}},
    "legacy": {"urls": ["https://legacy.example"]},
}


def gateway_with(split: Json, checkout: Json, *others: Json, **match: Any) -> InProcessProxy:
    routes = [
        {"name": "checkout", "match": [{"prefix": "/checkout"}], **checkout},
        {"name": "everyone", "match": [{"prefix": "/", **match}], "to": split},
        *others,
    ]
    gateway = InProcessProxy()
    gateway.put_app("shop", rules={"routes": routes, "upstreams": UPSTREAMS})
    front = {"routes": [{"name": "all", "to": "shop"}], "upstreams": {"shop": {"app": "shop"}}}
    gateway.put_app("front", rules=front)
    return gateway


def first_choice(
    gateway: InProcessProxy, app: str, path: str, visitor: int, headers: Json | None = None
) -> set[str]:
    """Return the hosts among which a request is balanced, if they are all healthy."""
    exchange = gateway.exchange(app, headers, request=f"POST {path}", client=f"192.0.2.{visitor}")
    targets = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            gateway.proxy.targets.router, "dispatch", lambda it: targets.append(it.target)
        )
        gateway.proxy.accept(exchange)
    subset = targets[0].upstream or HostSubset()
    if not isinstance(subset, HostSubset):
        return set()
    return {host for host in HOSTS if subset.selects(*host.encode().split())}


def reached(gateway: InProcessProxy, app: str, path: str) -> set[str]:
    return {host for number in range(20) for host in first_choice(gateway, app, path, number)}


@pytest.mark.parametrize(
    ("split", "checkout", "expected"),
    [
        ({"hosts": 100, "v2": 0}, {}, OLD),
        ({"hosts": 0, "v2": 100}, {}, NEW),
        ({"eu": 100, "v2": 0}, {}, {"1.0 eu"}),
        ({"eu": 0, "v2": 100}, {}, NEW),
        ({"v20": 100, "v2": 0}, {}, NEW),
        ({"hosts": 50, "legacy": 50, "v2": 0}, {}, OLD),
        ({"hosts": 100, "v2": 0}, {"to": "eu"}, {"1.0 eu"}),
        ({"hosts": 100, "v2": 0}, {"to": {"hosts": 1, "legacy": 1}}, OLD),
        ({"hosts": 100, "v2": 0}, {"to": "v2"}, NEW),
        ({"hosts": 100, "v2": 0}, {"to": "v20"}, NEW),
        ({"hosts": 100, "v2": 0}, {"to": {"hosts": 1, "v2": 1}}, HOSTS),
        # A migration sends some paths to the hosts before the others.
        ({"legacy": 100, "hosts": 0}, {}, HOSTS),
        ({"legacy": 100, "v2": 0}, {}, HOSTS),
        ({"legacy": 90, "hosts": 10}, {}, HOSTS),
    ],
)
async def test_a_route_beside_a_split(split: Json, checkout: Json, expected: set[str]) -> None:
    gateway = gateway_with(split, checkout)
    assert reached(gateway, "shop", "/checkout") == expected
    if not checkout:
        assert reached(gateway, "front", "/") == expected


async def test_a_visitor_gets_one_version_on_every_path() -> None:
    gateway = gateway_with({"hosts": 50, "v2": 50}, {})
    assert reached(gateway, "shop", "/checkout") == HOSTS
    for visitor in range(20):
        home = first_choice(gateway, "shop", "/", visitor)
        assert first_choice(gateway, "shop", "/checkout", visitor) == home
        assert home in (OLD, NEW)


async def test_the_split_of_a_hostname_covers_only_its_routes() -> None:
    split, here = {"hosts": 100, "v2": 0}, {"hostnames": ["shop.apps.example"]}
    named = {"match": [{"prefix": "/checkout", **here}]}
    assert reached(gateway_with(split, named, **here), "shop", "/checkout") == OLD
    assert reached(gateway_with(split, named), "shop", "/checkout") == OLD
    elsewhere = gateway_with(split, {}, hostnames=["other.example"])
    assert reached(elsewhere, "shop", "/checkout") == HOSTS


async def test_the_split_of_one_path_leaves_the_others_alone() -> None:
    gateway = gateway_with({"hosts": 1}, {"to": {"hosts": 100, "v2": 0}})
    assert reached(gateway, "shop", "/checkout") == OLD
    assert reached(gateway, "shop", "/") == reached(gateway, "front", "/") == HOSTS


TESTERS = {"name": "testers", "match": [{"clients": ["192.0.2.1/32"]}], "to": "v2"}
OFFICE = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}


@pytest.mark.parametrize(
    ("testers", "checkout", "expected"),
    [
        ({}, {}, NEW),
        ({}, OFFICE, NEW),
        (OFFICE, OFFICE, NEW),
        ({"to": {"hosts": 0, "v2": 1}}, {}, NEW),
        ({"to": "eu"}, {}, {"1.0 eu"}),
        ({"to": "hosts"}, {}, OLD),
        ({"to": "legacy"}, {}, OLD),
        ({}, {"to": "eu"}, {"1.0 eu"}),
        (OFFICE, {}, OLD),  # the guard keeps the new version private
    ],
)
async def test_testers_get_their_version_on_every_path(
    testers: Json, checkout: Json, expected: set[str]
) -> None:
    gateway = gateway_with({"hosts": 100, "v2": 0}, checkout, TESTERS | testers)
    assert first_choice(gateway, "shop", "/checkout", 1) == expected
    assert first_choice(gateway, "shop", "/checkout", 2) <= OLD


async def test_testers_with_a_cookie_meet_the_guard_of_a_path() -> None:
    testers = TESTERS | {"match": [{"cookies": {"beta": "1"}}]}
    gateway = gateway_with({"hosts": 100, "v2": 0}, OFFICE, testers)
    beta = {"Cookie": "beta=1"}
    assert first_choice(gateway, "shop", "/checkout", 1, beta) == NEW
    outcome = await gateway.send("shop", beta, request="GET /checkout", client="203.0.113.1")
    assert outcome == "ip_denied"


@pytest.mark.parametrize("visitor", [1, 2])
async def test_a_preview_for_some_addresses_stays_out_of_shared_caches(visitor: int) -> None:
    gateway = gateway_with({"hosts": 100, "v2": 0}, {}, TESTERS)
    exchange = gateway.exchange("shop", request="GET /checkout", client=f"192.0.2.{visitor}")
    gateway.proxy.accept(exchange)
    assert exchange.routed is not None
    assert exchange.routed.is_restricted == (visitor == 1)
