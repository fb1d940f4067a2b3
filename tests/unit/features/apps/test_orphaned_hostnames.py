"""A wildcard app gets another app's hostname only when that is handed over."""

from dataclasses import replace

import pytest

from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.deleted import evict_markers, rollout_markers
from smartgw.features.apps.labeled_hostnames import LabeledHostname
from smartgw.features.apps.queries import ORPHANS, changed_apps, routing_update
from smartgw.features.apps.records import App, app_key, register
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.routing.table import PlatformUpdate, RoutingTable
from smartgw.state.config_state import ConfigState, StateChange, linked_kinds
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import Record, key_of


class Gateway:
    """Applies changes, with the records that they imply, to a state and a routing table."""

    def __init__(self, *records: Record) -> None:
        self.state = ConfigState()
        self.table = RoutingTable(["apps.test"], ())
        self.table.set_complete(complete=True)
        self.put(*records)

    def put(self, *records: Record) -> None:
        self.apply({key_of(record): record for record in records})

    def delete(self, *records: Record) -> None:
        self.apply(dict.fromkeys(map(key_of, records)))

    def apply(self, change: StateChange) -> None:
        complete = dict(change)
        for hook in filter(None, (kind.implied for kind in linked_kinds())):
            complete |= hook(self.state, change, BY_GATEWAY)
        self.state, difference = self.state.with_change(complete)
        for changed in changed_apps(difference):
            update = routing_update(self.state, changed)
            assert not isinstance(update, PlatformUpdate)
            self.table.register([update] if update else [], [] if update else [changed])
        self.table.publish()

    def app_for(self, hostname: str, listener: str | None = None) -> str | None:
        found = self.table.snapshot.lookup(hostname.encode(), (listener or "").encode())
        return None if found is None else found.app_id


def domain(name: str, app_id: str) -> DomainClaim:
    return DomainClaim(name, app_id, "", ClaimState.ACTIVE, mapped=True, since=1, requested_at=1)


@pytest.mark.parametrize("listener", [None, "red"])
@pytest.mark.parametrize("wildcard", ["*", "*.example.com"])
@pytest.mark.parametrize("name", ["a.db.example.com", "*.db.example.com"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_hostname_does_not_fall_through(
    name: str, wildcard: str, listener: str | None, is_deleted: bool
) -> None:
    app = register(app_id="db", hostnames=[name], listener=listener)
    wide = register(app_id="wide", hostnames=[wildcard], listener=listener)
    gateway = Gateway(app, wide)
    if is_deleted:
        gateway.delete(app)
    else:
        gateway.put(replace(app, access=read_access_config({"exposure": "internal"})))
    assert gateway.app_for("a.db.example.com", listener) is None
    assert gateway.app_for("www.example.com", listener) == "wide"

    gateway.put(app)
    assert gateway.app_for("a.db.example.com", listener) == "db"
    gateway.put(replace(app, hostnames=()))
    assert gateway.app_for("a.db.example.com", listener) == "wide"
    assert not len(gateway.state.index(ORPHANS))


def test_custom_domains_and_labeled_hostnames_do_not_fall_through() -> None:
    claims = domain("a.example.com", "db"), domain("*.b.example.com", "db")
    labeled = LabeledHostname("c.example.com", "db", "token", ("main",))
    gateway = Gateway(App("db"), *claims, labeled, register(app_id="wide", hostnames=["*"]))
    gateway.delete(*claims, App("db"))
    for hostname in ("a.example.com", "x.b.example.com", "c.example.com"):
        assert gateway.app_for(hostname) is None


@pytest.mark.parametrize(("tenant", "expected"), [(None, None), ("acme", None), ("rival", "wide")])
def test_a_verified_wildcard_outranks_only_strangers(
    tenant: str | None, expected: str | None
) -> None:
    app = register(app_id="db", hostnames=["db.example.com"], tenant=tenant)
    gateway = Gateway(app, App("wide", tenant="acme"), domain("*.example.com", "wide"))
    gateway.delete(app)
    assert gateway.app_for("db.example.com") == expected


@pytest.mark.parametrize(("heir", "expected"), [("site.any", "site.any"), ("wide", None)])
def test_kubernetes_objects_inherit_from_each_other(heir: str, expected: str | None) -> None:
    site = register(app_id="site.db.example.com", hostnames=["db.example.com"])
    gateway = Gateway(site, register(app_id=heir, hostnames=["*"]))
    gateway.delete(site)
    assert gateway.app_for("db.example.com") == expected


def test_a_rollout_protects_the_hostnames_before_it_stages_a_deletion() -> None:
    app = register(app_id="db", hostnames=["db.example.com"])
    gateway = Gateway(app, register(app_id="wide", hostnames=["*"]))
    gateway.apply(rollout_markers(gateway.state, {app_key("db"): None}))
    assert gateway.app_for("db.example.com") == "db"
    assert gateway.table.variant([], ["db"]).lookup(b"db.example.com") is None


def test_only_covered_names_are_remembered_and_no_tenant_can_flush_them() -> None:
    wide = register(app_id="wide", hostnames=["*.example.com"])
    quiet = register(app_id="quiet", hostnames=["db.example.com", "other.test"])
    noisy = register(app_id="noisy", hostnames=[f"{n}.example.com" for n in "abc"], tenant="acme")
    gateway = Gateway(wide, quiet, noisy)
    gateway.apply({app_key("quiet"): None, app_key("noisy"): None})
    assert len(gateway.state.index(ORPHANS)) == 4
    gateway.apply(evict_markers(gateway.state, count=3, limit=3))
    assert [*gateway.state.index(ORPHANS)] == ["db.example.com"]
