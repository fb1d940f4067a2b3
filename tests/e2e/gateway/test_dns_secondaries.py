"""Knot, BIND, NSD and PowerDNS as secondaries of two gateways (8.7 to 8.10)."""

from collections.abc import Iterator

import dns.rcode
import pytest

from smartgw.cli.main import main
from tests.support.dns.secondaries import (
    CATALOG,
    SECONDARY_SERVERS,
    Primaries,
    SecondaryServer,
    primaries,
    query_server,
    serial_at,
    transfer_zone,
)
from tests.support.dns.validators import Validator, delv, dnssec_verify_errors
from tests.support.dns.zones import NS, SOA
from tests.support.gateway import wait_until
from tests.support.jetstream_api import restored_from_backup
from tests.support.paths import REPO

ZONE_FILE_TEXT = f"""$TTL 300\n{SOA}{NS}\
www A 192.0.2.1
*.apps A 192.0.2.2
alias CNAME x.apps
a.empty TXT x
old DNAME apps
open NS ns.open
ns.open A 192.0.2.3
safe NS ns.elsewhere.
safe DS 1 13 2 {"ab" * 32}
"""
QUESTIONS = (
    *("www A", "www CAA", "www NSEC", "x.apps A", "x.apps CAA", "alias A", "empty A", "none A"),
    *("y.old A", "open DS", "safe DS", "new A"),
)
ADDRESS = {"ttl": 60, "rdata": ["192.0.2.9"]}


@pytest.fixture(scope="module")
def rig() -> Iterator[Primaries]:
    with primaries(2, {"plain.test.": ZONE_FILE_TEXT, "signed.test.": ZONE_FILE_TEXT}) as instance:
        yield instance


@pytest.mark.parametrize("kind", SECONDARY_SERVERS)
def test_the_docs_show_these_configurations(kind: type[SecondaryServer]) -> None:
    """The documented configurations match the ones these tests run."""
    documented = kind.documented_config(
        [("192.0.2.53", 53), ("192.0.2.54", 53)], "ns2", "SECRET", ["example.com"]
    )
    assert documented in (REPO / "docs/features/dns.md").read_text()


def test_change_reaches_all_secondaries_incrementally(
    rig: Primaries, capsys: pytest.CaptureFixture[str]
) -> None:
    """NOTIFY and IXFR propagate a change, and `smartgw zones` shows the progress."""
    before = rig.transfers("ixfr")
    rig.call("PUT", "plain.test./rrsets/new.plain.test./A", ADDRESS, at=1)
    rig.wait_in_sync("plain.test.", at=1)
    for secondary in rig.secondaries:
        assert "192.0.2.9" in str(query_server(secondary.port, "new.plain.test.", "A")), (
            secondary.log()
        )
    assert rig.transfers("ixfr") - before >= 3  # all but PowerDNS
    wait_until(
        lambda: (
            [secondary["serial"] for secondary in rig.call("GET", "plain.test.")["secondaries"]]
            == [2] * 4
        )
    )
    assert main(["zones", "--endpoint", f"127.0.0.1:{rig.gateways[0].internal_port}"]) == 0
    documented = " ".join(capsys.readouterr().out.split())
    assert all(
        f"plain.test. {secondary.notified}:{secondary.port} 2 current" in documented
        for secondary in rig.secondaries
    )


def test_the_catalog_adds_and_removes_zones(rig: Primaries) -> None:
    """Secondaries discover zones from the catalog zone, which requires authentication."""
    rig.call("PUT", "later.test./file", ZONE_FILE_TEXT)
    rig.wait_in_sync("later.test.")
    assert [serial_at(secondary.port, "later.test.") for secondary in rig.secondaries] == [
        1,
        1,
        None,
        None,
    ]
    first, second = (transfer_zone(port, CATALOG, "knot") for port in rig.ports)
    assert first == second
    assert query_server(rig.ports[0], CATALOG, "SOA").rcode() == dns.rcode.REFUSED
    rig.call("DELETE", "later.test.")
    rig.wait_in_sync("later.test.")
    wait_until(lambda: rig.metric("smartgw_dns_secondary_lag_seconds") == [0, 0])


def test_all_servers_serve_a_valid_signed_zone(rig: Primaries) -> None:
    """After signing and a change, every kind of answer from every server validates."""
    zone = "signed.test."
    anchor = rig.call("PUT", f"{zone}/dnssec")["keys"][0]["ds"]
    rig.wait_in_sync(zone)
    rig.call("PUT", f"{zone}/rrsets/new.{zone}/A", ADDRESS)
    rig.wait_in_sync(zone)
    first, second = (transfer_zone(port, zone, "dig") for port in rig.ports)
    assert first == second
    assert dnssec_verify_errors(zone, "\n".join(first) + "\n") == ""
    assert dnssec_verify_errors(zone, rig.call("GET", f"{zone}/file?signed=true").decode()) == ""
    for name, port in (
        ("ours", rig.ports[1]),
        *((secondary.name, secondary.port) for secondary in rig.secondaries),
    ):
        with Validator(port, {zone: anchor}) as resolver:
            for label, rdtype in map(str.split, QUESTIONS):
                assert resolver.validates(f"{label}.{zone}", rdtype), (name, label, resolver.log())
    assert delv(rig.ports[0], zone, anchor, f"x.apps.{zone}", "CAA")
    assert delv(rig.ports[0], zone, anchor, f"x.apps.{zone}", "NSEC")
    assert not delv(rig.ports[0], zone, anchor[:-8] + "0" * 8, f"x.apps.{zone}", "CAA")
    assert min(rig.metric("smartgw_dns_signature_expiry_seconds")) > 1_209_600


def test_restore_and_rollback_never_revert_keys_or_serials(
    rig: Primaries, capsys: pytest.CaptureFixture[str]
) -> None:
    """Restored records reach the secondaries and validate against the current DS.

    The backup has no delegation for the child zone, which only a signed zone needs.
    """
    zone, child, gateway = "back.test.", "sub.back.test.", rig.gateways[0]
    for name in (zone, child):
        rig.call("PUT", f"{name}/file", ZONE_FILE_TEXT)
    with restored_from_backup(gateway.cluster.nats, "smartgw"):
        rig.call("PUT", f"{zone}/rrsets/{child}/NS", {"ttl": 60, "rdata": [f"www.{zone}"]})
        anchor = rig.call("PUT", f"{zone}/dnssec")["keys"][0]["ds"]
        rig.call("PUT", f"{child}/dnssec?force=true")
        wait_until(lambda: query_server(rig.ports[0], child, "DS").answer)
        written = rig.call("PUT", f"{zone}/rrsets/new.{zone}/A", ADDRESS)
        generation = written["etag"].strip('"').partition("-")[0]
        assert main(["rollback", generation, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
        assert "can be rolled back" in capsys.readouterr().err
        rig.wait_in_sync(zone)
    wait_until(
        lambda: not query_server(rig.ports[0], f"new.{zone}", "A").answer, description=gateway.log
    )
    wait_until(lambda: rig.metric("smartgw_dns_invalid_zones") == [0, 0])
    for name in (zone, child):
        rig.wait_in_sync(name)
    for port in (rig.ports[1], rig.secondaries[0].port):
        assert not query_server(port, f"new.{zone}", "A").answer
        assert delv(port, zone, anchor, f"www.{child}", "A")


def test_another_gateway_notifies_when_the_first_is_gone(rig: Primaries) -> None:
    """Secondaries follow the remaining gateway and keep answering after all stop."""
    first, other = sorted(range(2), key=lambda index: rig.gateways[index].port)
    rig.gateways[first].kill()
    rig.call("PUT", "plain.test./rrsets/last.plain.test./A", ADDRESS, at=other)
    rig.wait_in_sync("plain.test.", at=other)
    rig.gateways[other].kill()
    assert all(
        query_server(secondary.port, "last.plain.test.", "A").answer
        for secondary in rig.secondaries
    )
