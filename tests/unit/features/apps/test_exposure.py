"""Tests which apps a catalog makes internal, and which bypasses are reported."""

from typing import Any

import pytest

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.kinds import keep_internal
from smartgw.features.apps.monitor import find_bypasses
from smartgw.features.apps.queries import changed_apps, get_app, is_internal_app, routing_update
from smartgw.features.apps.records import App, app_key
from smartgw.features.remote.source import StateSubset
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.table import AppUpdate
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import decode, encode
from smartgw.telemetry.labels import TokenKind
from tests.support.in_process.proxy import ADMITTED, InProcessProxy


def app(app_id: str, *deployed: str, tenant: str | None = None, **access: Any) -> App:
    if deployed:
        access["catalog"] = {
            "models": {"m": [{"id": deployed_id, "app": deployed_id} for deployed_id in deployed]}
        }
    return App(app_id, tenant=tenant, access=read_access_config(access))


def state(*apps: App) -> ConfigState:
    return ConfigState().with_change(
        {app_key(deployed_id.app_id): deployed_id for deployed_id in apps}
    )[0]


def test_catalog_apps_stay_public() -> None:
    config_state = state(app("one", "one", "two"), app("two", "gpu"))
    assert [is_internal_app(config_state, name) for name in ("one", "two", "gpu")] == [
        False,
        False,
        True,
    ]


def test_only_the_last_deployment_makes_the_exposure_explicit() -> None:
    config_state = state(
        app("one", "gpu", "open"), app("two", "gpu"), app("open", exposure="public")
    )
    assert keep_internal(config_state, {app_key("one"): None}) == {}
    both = dict.fromkeys(map(app_key, ("one", "two")))
    assert keep_internal(config_state, both) == {app_key("gpu"): app("gpu", exposure="internal")}


def test_a_deployment_does_not_register_an_app() -> None:
    """Naming an app in a catalog is not enough to serve it."""
    assert routing_update(state(app("one", "gpu")), "gpu") is None


@pytest.mark.parametrize("exposure", ["auto", "public", "internal"])
def test_the_exposure_is_stored(exposure: str) -> None:
    record = app("gpu", exposure=exposure, protocol="llm")
    assert decode(app_key("gpu"), encode(record)) == record


def test_unreadable_catalog_keeps_its_apps_internal() -> None:
    newer = encode(app("one", "gpu")).replace(b'"v":1', b'"v":99')
    draft = Draft(ConfigState())
    draft.apply_entry(KeyValueEntry(app_key("one"), newer, revision=1, time=0.0))
    config_state, difference = draft.build(1, "bucket")
    assert get_app(config_state, "one") is None
    assert is_internal_app(config_state, "gpu")
    assert "gpu" in changed_apps(difference)


@pytest.mark.parametrize(
    ("by_route", "deployment", "outcome"),
    [(False, None, "no_upstream"), (True, None, "no_upstream"), (True, b"gpu", ADMITTED)],
)
async def test_a_peer_reaches_a_deployed_app_only_through_a_catalog(
    by_route: bool, deployment: bytes | None, outcome: str
) -> None:
    """A peer reaches a deployed app only through a catalog, even if the peer is out of date."""
    gateway = InProcessProxy()
    gateway.put_app("gpu")
    update = routing_update(state(app("one", "gpu"), app("gpu")), "gpu")
    assert isinstance(update, AppUpdate)
    gateway.put_update(update)
    exchange = gateway.exchange("gpu")
    exchange.forward_token = ForwardToken(
        sender="c2",
        audience="c1",
        kind=TokenKind.FAILOVER,
        client="192.0.2.1",
        scheme=b"https",
        app_id="gpu",
        directory_hash="",
        time_ms=0,
        remaining_ms=30_000,
        counter=1,
        hosts=HostSubset() if by_route else None,
    )
    if deployment is not None:
        assert gateway.proxy.filters.receive_deployment is not None
        gateway.proxy.filters.receive_deployment(exchange, exchange.forward_token, deployment)
    gateway.proxy.accept(exchange)
    assert await gateway.outcome(exchange) == outcome


def test_remote_gateway_keeps_an_app_internal_without_its_catalog() -> None:
    config_state = state(app("gpu", tenant="acme"))
    scope = StateSubset("c1", ["acme"])
    scope.update(config_state)
    scope.update(config_state.with_change({app_key("one"): app("one", "gpu")})[0])
    sent = decode(app_key("gpu"), scope.values[app_key("gpu")])
    assert sent == app("gpu", tenant="acme", exposure="internal")


@pytest.mark.parametrize(
    ("other", "bypass"),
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
def test_catalog_bypasses_are_reported(other: App, bypass: str | None) -> None:
    found = find_bypasses(state(app("one", "gpu", callers=["keys"]), other))
    assert [finding.facts["how"] for finding in found] == ([bypass] if bypass else [])


@pytest.mark.parametrize("budget", [None, {"caller": 100}])
def test_a_public_deployment_needs_a_budget_if_its_catalog_has_one(budget: object) -> None:
    catalog = app("one", "gpu", callers=["keys"], budget={"day": 100})
    deployed = app("gpu", exposure="public", callers=["keys"], protocol="llm", budget=budget)
    found = [finding.facts["how"] for finding in find_bypasses(state(catalog, deployed))]
    assert found == ([] if budget else ["is public and has no token budgets"])


def test_a_warning_does_not_name_the_catalog_of_another_tenant() -> None:
    config_state = state(app("secret", "gpu", callers=["keys"]), app("free", "gpu", tenant="acme"))
    (finding,) = find_bypasses(config_state)
    assert "secret" not in str(finding.facts)
