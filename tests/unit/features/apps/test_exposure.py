"""Tests which apps a catalog makes internal, and which bypasses are reported (contract 13.14)."""

from typing import Any

import pytest

from smartgw.base.telemetry.labels import TokenKind
from smartgw.features.apps.kinds import keep_internal
from smartgw.features.apps.monitor import find_bypasses
from smartgw.features.apps.queries import changed_apps, get_app, is_internal_app, routing_update
from smartgw.features.apps.records import App, app_key
from smartgw.features.apps.terms import read_terms
from smartgw.features.remote.source import Portion
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.rules.document import SomeHosts
from smartgw.routing.table import AppUpdate, RoutingTable
from smartgw.state.desired import Desired, Draft, KeyValueEntry
from smartgw.state.kinds import decode, encode
from tests.support.in_process_proxy import ADMITTED, InProcessProxy


def app(app_id: str, *deployed: str, tenant: str | None = None, **terms: Any) -> App:
    if deployed:
        terms["catalog"] = {"models": {"m": [{"id": one, "app": one} for one in deployed]}}
    return App(app_id, tenant=tenant, terms=read_terms(terms))


def state(*apps: App) -> Desired:
    return Desired().after({app_key(one.app_id): one for one in apps})[0]


def test_a_catalog_closes_neither_itself_nor_another_catalog() -> None:
    desired = state(app("one", "one", "two"), app("two", "gpu"))
    assert [is_internal_app(desired, name) for name in ("one", "two", "gpu")] == [
        False,
        False,
        True,
    ]


def test_only_the_last_deployment_makes_the_exposure_explicit() -> None:
    desired = state(app("one", "gpu", "open"), app("two", "gpu"), app("open", exposure="public"))
    assert keep_internal(desired, {app_key("one"): None}) == {}
    both = dict.fromkeys(map(app_key, ("one", "two")))
    assert keep_internal(desired, both) == {app_key("gpu"): app("gpu", exposure="internal")}


def test_a_deployment_does_not_register_an_app() -> None:
    """3.3: where only registered apps are served, naming one in a catalog is not enough."""
    desired = state(app("one", "gpu"))
    assert "gpu" in changed_apps(desired.whole())
    update = routing_update(desired, "gpu")
    assert isinstance(update, AppUpdate)
    table = RoutingTable(("apps.example",), (), announced=False)
    table.declare(("gpu",), complete=True)
    table.register([update], ())
    assert table.publish().app("gpu") is None
    snapshot = table.admit()
    assert snapshot.lookup(b"gpu.apps.example") is None
    assert snapshot.lookup_inside(b"gpu.apps.example") is not None


@pytest.mark.parametrize("exposure", ["auto", "public", "internal"])
def test_the_exposure_is_stored(exposure: str) -> None:
    record = app("gpu", exposure=exposure, protocol="llm")
    assert decode(app_key("gpu"), encode(record)) == record


def test_an_unreadable_catalog_still_closes_its_apps() -> None:
    newer = encode(app("one", "gpu")).replace(b'"v":2', b'"v":99')
    draft = Draft(Desired())
    draft.take(KeyValueEntry(app_key("one"), newer, revision=1, time=0.0))
    desired, difference = draft.done(1, "bucket")
    assert get_app(desired, "one") is None
    assert is_internal_app(desired, "gpu")
    assert "gpu" in changed_apps(difference)


@pytest.mark.parametrize(
    ("by_route", "deployment", "outcome"),
    [(False, None, "no_upstream"), (True, None, "no_upstream"), (True, b"gpu", ADMITTED)],
)
async def test_a_peer_reaches_a_deployed_app_only_through_a_catalog(
    by_route: bool, deployment: bytes | None, outcome: str
) -> None:
    """A peer that has not received the catalog yet may still forward other requests."""
    gateway = InProcessProxy()
    gateway.put_app("gpu")
    update = routing_update(state(app("one", "gpu"), app("gpu")), "gpu")
    assert isinstance(update, AppUpdate)
    gateway.put_update(update)
    exchange = gateway.exchange("gpu")
    exchange.mark = ForwardToken(
        sender="c2",
        audience="c1",
        kind=TokenKind.FAILOVER,
        client="192.0.2.1",
        scheme=b"https",
        app_id="gpu",
        epoch="",
        time_ms=0,
        remaining_ms=30_000,
        counter=1,
        hosts=SomeHosts() if by_route else None,
    )
    if deployment is not None:
        assert gateway.proxy.filters.receive_deployment is not None
        gateway.proxy.filters.receive_deployment(exchange, exchange.mark, deployment)
    gateway.proxy.accept(exchange)
    assert await gateway.outcome(exchange) == outcome


def test_a_remote_gateway_closes_an_app_whose_catalog_it_cannot_see() -> None:
    desired = state(app("gpu", tenant="acme"))
    portion = Portion("c1", ["acme"])
    portion.follow(desired)
    portion.follow(desired.after({app_key("one"): app("one", "gpu")})[0])
    sent = decode(app_key("gpu"), portion.values[app_key("gpu")])
    assert sent == app("gpu", tenant="acme", exposure="internal")


@pytest.mark.parametrize(
    ("other", "how"),
    [
        (app("gpu"), None),
        (app("gpu", exposure="public"), "is public and requires no key"),
        (app("gpu", exposure="public", protocol="llm"), "is public and requires no key"),
        (app("gpu", exposure="public", callers=["keys"]), "is public and has no token budgets"),
        (app("gpu", exposure="public", callers=["keys"], protocol="llm"), None),
        (app("free", "gpu"), 'also deploys "gpu" and requires no key'),
        (app("free", "gpu", exposure="internal"), None),
        (app("paid", "gpu", callers=["keys"]), None),
    ],
)
def test_ways_around_a_catalog(other: App, how: str | None) -> None:
    found = find_bypasses(state(app("one", "gpu", callers=["keys"]), other))
    assert [fault.facts["how"] for fault in found] == ([how] if how else [])


def test_a_warning_does_not_name_the_catalog_of_another_tenant() -> None:
    desired = state(app("secret", "gpu", callers=["keys"]), app("free", "gpu", tenant="acme"))
    (fault,) = find_bypasses(desired)
    assert "secret" not in str(fault.facts)
