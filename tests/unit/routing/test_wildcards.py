"""Wildcard hostnames, default apps and named listeners, from records to lookups."""

import pytest

from smartgw.base.hostnames import canonical_pattern
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.queries import routing_update
from smartgw.features.apps.records import App, register, salvage_names
from smartgw.features.certificates.sites import TenantSites
from smartgw.features.rollouts.data.split import CanaryTable, VariantChooser
from smartgw.routing.canary import Canary
from smartgw.routing.snapshot import Snapshot
from smartgw.routing.table import AppUpdate, DomainUpdate, RoutingTable
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import decode, encode, key_of
from tests.support.in_process.proxy import InProcessProxy

INTERNAL = read_access_config({"exposure": "internal"})
APPS = (
    register(app_id="exact", hostnames=["www.example.com"]),
    register(app_id="wide", hostnames=["*.example.com"]),
    register(app_id="narrow", hostnames=["*.eu.example.com"]),
    register(app_id="default", hostnames=["*"]),
    register(app_id="hidden", hostnames=["db.example.com", "*.corp.example.com"], access=INTERNAL),
    register(app_id="red", hostnames=["www.example.com", "x.apps.example.com"], listener="red"),
    register(app_id="red-wide", hostnames=["*.example.com"], listener="red"),
    register(app_id="blue", hostnames=["*"], listener="blue"),
)


def state_of(*apps: App) -> ConfigState:
    return ConfigState().with_change({key_of(app): app for app in apps})[0]


def snapshot_of(*apps: App, complete: bool = True) -> Snapshot:
    state = state_of(*apps)
    table = RoutingTable(["apps.example.com"], ["api.example.com"])
    for app in apps:
        update = routing_update(state, app.app_id)
        assert isinstance(update, AppUpdate)
        table.register([update], ())
    table.register([DomainUpdate("*.proven.example.com", apps[0].app_id)], ())
    table.publish()
    return table.set_complete(complete)


@pytest.mark.parametrize(
    ("hostname", "listener", "expected"),
    [
        ("www.example.com", "", "exact"),
        ("a.example.com", "", "wide"),
        ("a.b.c.example.com", "", "wide"),
        ("eu.example.com", "", "wide"),
        ("a.b.eu.example.com", "", "narrow"),
        ("a.proven.example.com", "", "exact"),
        ("a.b.proven.example.com", "", "wide"),
        ("example.com", "", "default"),
        ("notexample.com", "", "default"),
        ("192.0.2.1", "", "default"),
        ("db.example.com", "", None),
        ("a.corp.example.com", "", None),
        ("api.example.com", "", None),
        ("apps.example.com", "", None),
        ("wide.apps.example.com", "", "wide"),
        ("red.apps.example.com", "", None),
        ("a.b.apps.example.com", "", None),
        ("www.example.com", "red", "red"),
        ("x.apps.example.com", "red", "red"),
        ("a.example.com", "red", "red-wide"),
        ("api.example.com", "red", None),
        ("api.example.com", "blue", None),
        ("example.com", "red", None),
        ("www.example.com", "blue", "blue"),
        ("exact.apps.example.com", "blue", "blue"),
        ("www.example.com", "green", None),
    ],
)
def test_the_most_specific_app_of_the_listener_wins(
    hostname: str, listener: str, expected: str | None
) -> None:
    snapshot = snapshot_of(*APPS)
    for _ in ("cold", "cached"):
        found = snapshot.lookup(hostname.encode(), listener.encode())
        assert (found and found.app_id) == expected


@pytest.mark.parametrize(
    "authority",
    [
        b"*",
        b".example.com",
        b"www.example.com@red",
        b"*@blue",
        b"@www.example.com",
        b"A.proven.example.com",
    ],
)
def test_a_raw_host_header_cannot_select_a_key(authority: bytes) -> None:
    snapshot = snapshot_of(*APPS)
    snapshot.lookup(b"www.example.com", b"red")
    assert snapshot.lookup_exact(authority) is None
    assert not snapshot.serves(authority)


@pytest.mark.parametrize(
    ("app_id", "hostname", "listener", "expected"),
    [
        ("exact", "exact.apps.example.com", "", True),
        ("wide", "a.example.com", "", False),
        ("hidden", "db.example.com", "", True),
        ("exact", "a.proven.example.com", "", True),
        ("office", "office.test", "red", True),
        ("exact", "wide.apps.example.com", "", False),  # chosen by an edge proxy
        ("red", "www.example.com", "red", False),
        ("red", "x.apps.example.com", "red", False),  # Any tenant can take this label.
        ("red-wide", "a.example.com", "red", False),
        ("blue", "exact.apps.example.com", "blue", False),
    ],
)
def test_a_hostname_may_lead_to_an_app_on_another_listener(
    app_id: str, hostname: str, listener: str, expected: bool
) -> None:
    office = register(app_id="office", hostnames=["office.test"], listener="red")
    snapshot = snapshot_of(*APPS, office)
    assert snapshot.leads_to(app_id, hostname.encode(), listener.encode()) is expected


def test_an_internal_wildcard_matches_only_private_requests() -> None:
    snapshot = snapshot_of(*APPS)
    for private, expected in ((True, "hidden"), (False, None), (True, "hidden")):
        found = snapshot.lookup_wildcard(b"a.corp.example.com", private)
        assert (found and found.app_id) == expected


def test_tls_handshakes_are_accepted_for_the_names_of_both_kinds_of_wildcard() -> None:
    snapshot = snapshot_of(register(app_id="shop", hostnames=["*.shop.test"]))
    assert snapshot.serves(b"a.shop.test")
    assert snapshot.serves(b"a.proven.example.com")
    assert not snapshot.serves(b"shop.test")


def test_wildcards_wait_until_all_apps_are_known() -> None:
    snapshot = snapshot_of(*APPS, complete=False)
    assert snapshot.lookup(b"www.example.com", b"red") is not None
    assert snapshot.lookup(b"a.example.com") is None
    assert snapshot.lookup(b"a.example.com", b"blue") is None


@pytest.mark.parametrize("hostname", ["shop.test", "a.shop.test", "*.shop.test"])
def test_cookies_cannot_reach_another_tenant_on_a_named_listener(hostname: str) -> None:
    snapshot = snapshot_of(register(app_id="a", hostnames=[hostname], listener="red", tenant="a"))
    assert snapshot.covers_other_tenants("b", b"shop.test")
    assert not snapshot.covers_other_tenants("a", b"shop.test")


def test_patterns_are_normalized() -> None:
    assert canonical_pattern("*.Bücher.example.") == "*.xn--bcher-kva.example"
    for invalid in ("*.", "**", "*a.example.com", "a.*.example.com", "*.*.com", "*.1", "*..com"):
        with pytest.raises(ValueError, match=r"as in \*\.example\.com"):
            canonical_pattern(invalid)


@pytest.mark.parametrize("app", [*APPS[1:], App("shop", hostnames=("shop.test",), acme=False)])
def test_records_keep_their_names_when_unreadable(app: App) -> None:
    stored = encode(app)
    assert decode(key_of(app), stored) == app
    assert salvage_names(app.app_id, stored) == (app.served_label, app.hostname_keys)


def test_certificates_are_ordered_only_for_exact_shared_hostnames() -> None:
    apps = (*APPS, register(app_id="manual", hostnames=["manual.test"], acme=False))
    state = state_of(*apps)
    sites = TenantSites()
    for app in apps:
        sites.apply_app(state, app.app_id)
    assert {name: site.app_id for name, site in sites.sites.items()} == {"www.example.com": "exact"}


@pytest.mark.parametrize("listener", [None, "red"])
async def test_a_rollout_can_add_a_wildcard(listener: str | None) -> None:
    app = register(app_id="new", hostnames=["*.new.test"], listener=listener)
    update = routing_update(state_of(app), "new")
    assert isinstance(update, AppUpdate)
    table = RoutingTable(["apps.example.com"], ())
    table.set_complete(complete=True)
    canary = Canary("r1", step=1, share=100, apps=(update,), deleted=(), platform=None)
    proxy = InProcessProxy()
    chooser = VariantChooser(
        [CanaryTable(canary, table, None, None)], table, proxy.proxy.filters, lambda *_: None
    )
    for hostname, is_new in ((b"a.b.new.test", True), (b"other.test", False)):
        exchange = proxy.exchange("any")
        exchange.request.authority = hostname
        exchange.downstream.client_address.listener = (listener or "").encode()
        variant = chooser.choose(exchange)
        assert (variant is not None and variant.table().app("new") is not None) == is_new
