"""Tests which answers change when a zone is created or deleted."""

from smartgw_dns.doh_json import difference_json
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.changes import Differences, Effect, compare_zone_presence
from smartgw_dns.zones.zone import type_text
from tests.support.dns.zones import zone

PARENT_ZONE = zone("www A 192.0.2.1\nwww.sub A 192.0.2.2\nmail.sub MX 1 www\n*.sub A 192.0.2.9\n")
CHILD_ZONE = zone("www A 192.0.2.2\nnew A 192.0.2.4\n", "sub.z.")


def changed_names(differences: Differences) -> tuple[list[str], list[str]]:
    """Return the names and types of the direct and indirect changes."""
    own, others = (
        [f"{difference_json(d)['name']} {type_text(d.rdtype)}" for d in group]
        for group in (differences.own, differences.others)
    )
    return own, others


def test_new_zone_takes_over_names_from_its_parent() -> None:
    """The names that a new zone takes over from its parent are reported."""
    found = compare_zone_presence(ZoneCatalog.of([PARENT_ZONE]), None, CHILD_ZONE)
    assert changed_names(found) == (
        ["sub.z. NS", "sub.z. SOA", "new.sub.z. A"],
        ["*.sub.z. A", "mail.sub.z. MX"],
    )
    assert {d.effect for d in found.others} == {Effect.MOVED}
    shown = difference_json(found.others[1])
    assert shown["before"] == {
        "status": "NOERROR",
        "records": ["mail.sub.z. 300 MX 1 www.z."],
    }
    assert shown["after"] == {"status": "NXDOMAIN", "records": []}
    assert shown["caused_by"] == "z."
    assert found.complete


def test_deleted_zone_returns_names_to_its_parent() -> None:
    """Without a parent zone, its names are refused."""
    both = ZoneCatalog.of([PARENT_ZONE, CHILD_ZONE])
    own, others = changed_names(compare_zone_presence(both, CHILD_ZONE, None))
    assert own == ["sub.z. NS", "sub.z. SOA", "new.sub.z. A"]
    assert others == ["*.sub.z. A", "mail.sub.z. MX"]
    without_parent = compare_zone_presence(ZoneCatalog.of([CHILD_ZONE]), CHILD_ZONE, None)
    assert without_parent.others == ()
    assert {difference_json(d)["after"]["status"] for d in without_parent.own} == {"REFUSED"}


def test_large_zone_report_is_truncated() -> None:
    """The list of changes is bounded and flagged as incomplete."""
    large = zone("".join(f"h{n} A 192.0.2.1\n" for n in range(600)))
    found = compare_zone_presence(ZoneCatalog(), None, large)
    assert (len(found.own), found.complete) == (500, False)
