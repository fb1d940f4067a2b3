"""Which cookie domains cover another tenant's hostnames."""

from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.routing.table import AppUpdate, DomainUpdate, RoutingTable, domain_id

APPS = ("a", "b", "c")
TENANTS = ("", "default", "acme", "beta")
CUSTOM = ("x.test", "*.w.x.test", "shop.eu.y.test")
DOMAINS = ("x.test", "y.test", "eu.y.test", "w.x.test", "q.w.x.test", "a.x.test", "z.test")
STEPS = st.lists(
    st.tuples(st.sampled_from(APPS), st.sampled_from((*TENANTS, None)), st.booleans())
    | st.tuples(st.sampled_from(CUSTOM), st.sampled_from((*APPS, None)), st.just(False))
)


@given(STEPS)
def test_the_index_matches_a_scan(steps: list[tuple[str, str | None, bool]]) -> None:
    """The index matches a full scan however apps and domains are added, removed or moved."""
    table = RoutingTable(["apps.example"], ())
    tenants: dict[str, str] = {}
    holders: dict[str, str | None] = {}
    for name, value, has_hostname in steps:
        if name in CUSTOM:
            holders[name] = value
            if value is None:
                table.register([], [domain_id(name)])
            else:
                table.register([DomainUpdate(name, value)], [])
        elif value is None:
            tenants.pop(name, None)
            holders[f"{name}.x.test"] = None
            table.register([], [name])
        else:
            tenants[name] = value or "default"
            holders[f"{name}.x.test"] = name if has_hostname else None
            hostnames = (f"{name}.x.test".encode(),) if has_hostname else ()
            table.register([AppUpdate(name, None, hostnames, DEFAULT_CONFIG, tenant=value)], [])
    snapshot = table.publish()
    for domain in DOMAINS:
        covering = (domain, "*." + domain.partition(".")[2])
        owners = {
            tenants.get(app, "default")
            for hostname, app in holders.items()
            if app is not None
            if hostname.endswith(f".{domain}") or (hostname in covering and app in tenants)
        }
        for tenant in TENANTS:
            expected = bool(owners - {tenant or "default"})
            assert snapshot.covers_other_tenants(tenant, domain.encode()) is expected
