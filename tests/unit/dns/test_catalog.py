"""Tests which zone in the catalog answers a query."""

import dns.name
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.zone import Zone, within
from tests.support.dns.zones import NAMES, lookup_text, wire, zone

ZONES = {name: zone("", name) for name in ("z.", "a.z.", "b.a.z.", "*.z.", "out.")}


def test_the_longest_zone_answers() -> None:
    """The longest matching zone answers, regardless of insertion order."""
    catalog = ZoneCatalog.of(ZONES.values())
    for name, origin in [("x.b.A.z.", "b.a.z."), ("x.a.z.", "a.z."), ("q.z.", "z."), ("y.", "")]:
        found = catalog.find(wire(name).lower(), 1)
        assert (found.origin if found else b"") == (wire(origin) if origin else b"")


def test_adding_and_removing_zones() -> None:
    """A catalog is immutable, so a change returns a new one."""
    original = ZoneCatalog.of([ZONES["z."], ZONES["a.z."]])
    updated = original.changed(removed=[wire("a.z.")])
    assert lookup_text("x.a.z. A", *original) == "NXDOMAIN | AA | ^a.z. SOA 60"
    assert lookup_text("x.a.z. A", *updated) == "NXDOMAIN | AA | ^z. SOA 60"
    assert original.zones.size == 2
    assert (
        updated.changed(removed=[wire("nobody."), wire("z.")]).lookup(dns.name.root, 1).rcode == 5
    )


def test_root_zone_matches_every_name() -> None:
    """Root zone matches every name."""
    root = zone("", ".")
    assert lookup_text("x.y. A", root) == "NXDOMAIN | AA | ^. SOA 60"
    assert lookup_text(". DS", root) == "NOERROR | AA | ^. SOA 60"


@given(st.lists(st.sampled_from(sorted(ZONES)), unique=True), NAMES, st.sampled_from([1, 43]))
def test_find_is_the_longest_match(origins: list[str], name: bytes, rdtype: int) -> None:
    """The result matches a linear search; DS queries use the parent zone."""
    key = name.lower()
    zones: list[Zone] = [ZONES[origin] for origin in origins]
    inside = sorted((z for z in zones if within(key, z.origin)), key=lambda z: len(z.origin))
    above = [z for z in inside if z.origin != key or rdtype != 43] or inside
    assert ZoneCatalog.of(zones).find(key, rdtype) is (above[-1] if above else None)
