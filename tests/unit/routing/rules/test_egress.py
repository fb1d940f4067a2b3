"""Tests which addresses a tenant's URLs may reach."""

from ipaddress import ip_network

import pytest

from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.queries import changed_apps, routing_update
from smartgw.features.apps.records import App, RulesHead
from smartgw.features.tenants.records import TENANT_CODEC
from smartgw.routing.rules.egress import is_from_tenant, tenant_refusal, tenant_via
from smartgw.routing.table import AppUpdate
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Record, decode, encode, key_of


@pytest.mark.parametrize(
    ("ip", "https", "allowed"),
    [
        ("8.8.8.8", True, True),
        ("8.8.8.8", False, False),
        ("8.8.4.4", True, False),  # a gateway
        ("9.9.9.9", True, False),  # public, but in host_networks
        ("10.1.0.1", True, False),
        ("127.0.0.1", True, False),
        ("169.254.169.254", True, False),
        ("::ffff:10.1.0.1", True, False),
        ("64:ff9b::a01:1", True, False),
        ("127.1", True, False),
        ("10.20.0.1", True, True),
        ("10.20.0.1", False, True),
        ("10.20.0.9", True, False),  # a gateway
        ("192.168.0.1", True, True),
        ("192.168.0.1", False, False),  # granted, but outside host_networks
    ],
)
def test_allowed_addresses(ip: str, https: bool, allowed: bool) -> None:
    refusal = tenant_refusal(
        ip,
        443,
        https=https,
        granted=(ip_network("10.20.0.0/16"), ip_network("192.168.0.0/24")),
        host_networks=[ip_network(entry) for entry in ("10.0.0.0/8", "127.0.0.0/8", "9.9.9.0/24")],
        external_networks=(),
        gateways=frozenset({("8.8.4.4", 443), ("10.20.0.9", 443)}),
    )
    assert (refusal is None) is allowed


def test_only_the_same_installation_rejects_the_marker() -> None:
    via = b"1.1 cdn, " + tenant_via("east", ["apps.example"]).removeprefix(b"Via: ") + b", 1.1 lb"
    assert is_from_tenant(via, {"east"}, set())
    assert is_from_tenant(via, set(), {b"apps.example"})
    assert not is_from_tenant(via, {"west"}, {b"other.example"})


@pytest.mark.parametrize(
    "value", [["10.0.0.1/8"], ["example.com"], [7], "10.0.0.0/8", ["::1"] * 65]
)
def test_invalid_networks(value: object) -> None:
    with pytest.raises(ValueError, match=r"^networks: "):
        TENANT_CODEC.load(TENANT_CODEC.dump(Tenant("acme")) | {"networks": value})


def test_changing_networks_updates_only_the_apps_of_that_tenant() -> None:
    records: list[Record] = [App("shop", tenant="acme"), App("bank", tenant="beta"), App("own")]
    records += [RulesHead(app, b"{}") for app in ("shop", "bank", "own")]
    before, _ = ConfigState().with_change({key_of(record): record for record in records})
    tenant = Tenant("acme", networks=("10.0.0.0/8",))
    assert decode(tenant.key, encode(tenant)) == tenant
    after, difference = before.with_change({tenant.key: tenant})
    assert (
        changed_apps(difference)
        == changed_apps(after.with_change({tenant.key: None})[1])
        == {"shop"}
    )
    updates = [routing_update(after, app) for app in ("shop", "bank", "own")]
    networks = [entry.config.networks for entry in updates if isinstance(entry, AppUpdate)]
    assert networks == [(ip_network("10.0.0.0/8"),), (), None]
