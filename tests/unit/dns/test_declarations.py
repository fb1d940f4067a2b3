"""GATEWAYS records in zone files and edits."""

import dns.zone
import pytest

from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import AAAA, NOERROR, SERVFAIL, A, ZoneCatalog
from smartgw_dns.zones.declarations import implied_changes, with_addresses
from smartgw_dns.zones.edits import Change, EditRefused, ZoneRule, apply, difference, edit
from smartgw_dns.zones.lint import lint
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import GATEWAYS, RRset, Zone
from tests.support.dns.zones import NS, SOA, wire

WWW = wire("www.z.")
READY = {A: (bytes((192, 0, 2, 1)),), AAAA: ()}


def parse(records: str) -> Zone:
    return master.read(f"$TTL 300\n{SOA}{NS}{records}\n", wire("z."))


def write(before: Zone, *changes: Change) -> Zone:
    after = edit(before, changes)
    return apply(after, implied_changes(before, after, changes, has_gateways=True))


def declared() -> Zone:
    static = parse("www A 203.0.113.1\nwww AAAA 2001:db8::1")
    return write(static, read_rrset("WWW.z.", "gateways", 20, ["all"]))


def test_addresses_are_served_without_changing_the_serial() -> None:
    stored = parse("@ 20 GATEWAYS all")
    served = with_addresses(stored, lambda *_: READY)
    assert served.apex.get(A) == RRset(A, 20, READY[A])
    assert served.apex.get(AAAA) is None
    assert served.serial == stored.serial
    assert with_addresses(served, lambda *_: READY) is served
    assert with_addresses(served, lambda *_: {AAAA: (bytes(16),)}).apex.get(A) is None


def test_a_name_server_that_knows_no_gateway_fails_instead_of_denying_the_name() -> None:
    assert ZoneCatalog.of([declared()]).lookup_wire(WWW, A).rcode == SERVFAIL
    only_ipv4 = with_addresses(declared(), lambda *_: READY)
    assert ZoneCatalog.of([only_ipv4]).lookup_wire(WWW, AAAA).rcode == NOERROR


def test_a_new_declaration_needs_a_gateway_with_a_public_address() -> None:
    with pytest.raises(EditRefused) as refused:
        implied_changes(None, declared(), None, has_gateways=False)
    assert refused.value.rule is ZoneRule.NO_PUBLIC_ADDRESSES


def test_a_declaration_replaces_static_addresses() -> None:
    zone = declared()
    entry = zone.entries.get(WWW)
    assert entry is not None
    assert [rrset.rdtype for rrset in entry.rrsets] == [GATEWAYS]
    deleted = write(zone, Change(WWW, GATEWAYS, None))
    assert deleted.entries.get(WWW) is None
    assert not deleted.declared


@pytest.mark.parametrize(
    "change", [read_rrset("www.z.", "AAAA", 20, ["2001:db8::2"]), Change(WWW, A, None)]
)
def test_managed_addresses_cannot_be_written(change: Change) -> None:
    with pytest.raises(EditRefused) as refused:
        write(declared(), change)
    assert refused.value.rule is ZoneRule.MANAGED_ADDRESSES


def test_an_export_round_trips_and_other_software_can_load_it() -> None:
    zone = declared()
    text = "".join(master.write(zone))
    assert "; GATEWAYS all" in text
    assert not difference(zone, master.read(text, zone.origin))
    assert dns.zone.from_text(text).get_rrset("www", f"TYPE{GATEWAYS}")


def test_an_import_stores_no_addresses_at_a_declared_name() -> None:
    current = declared()
    imported = parse("www 20 GATEWAYS all ; comment\nwww 20 A 203.0.113.9")
    changes = implied_changes(current, imported, None, has_gateways=False)
    assert apply(imported, changes).entries.get(WWW) == current.entries.get(WWW)


def test_a_declared_name_counts_as_having_an_address() -> None:
    findings = lint(parse("www 20 GATEWAYS all\nmail MX 10 www"))
    assert not [finding for finding in findings if "www" in finding.message]


@pytest.mark.parametrize(
    ("records", "rule"),
    [
        ("www 61 GATEWAYS all", ZoneRule.BAD_GATEWAYS),
        ("www 20 GATEWAYS all\nwww 20 GATEWAYS owner", ZoneRule.BAD_GATEWAYS),
        (r"www 20 TYPE65367 \# 1 00", ZoneRule.BAD_GATEWAYS),
        ("* 20 GATEWAYS owner", ZoneRule.WILDCARD_OWNER),
        ("$GENERATE 0-1000 n$ 20 GATEWAYS all", ZoneRule.TOO_MANY_GATEWAYS),
    ],
)
def test_invalid_declarations(records: str, rule: ZoneRule) -> None:
    with pytest.raises(EditRefused) as refused:
        implied_changes(None, parse(records), None, has_gateways=True)
    assert refused.value.rule is rule


@pytest.mark.parametrize("rdata", ["east", "all owner", ""])
def test_invalid_rdata(rdata: str) -> None:
    with pytest.raises(master.MasterRefused, match="invalid GATEWAYS rdata"):
        parse(f"www 20 GATEWAYS {rdata}")


@pytest.mark.parametrize(("rdtype", "rdata"), [("CNAME", "cdn.example."), ("A", "203.0.113.7")])
def test_one_write_replaces_a_declaration(rdtype: str, rdata: str) -> None:
    change = read_rrset("www.z.", rdtype, 300, [rdata])
    entry = write(declared(), change, Change(WWW, GATEWAYS, None)).entries.get(WWW)
    assert entry is not None
    assert entry.rrsets == (change.rrset,)
