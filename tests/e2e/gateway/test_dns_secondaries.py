"""Knot, BIND, NSD and PowerDNS as secondaries of two gateways (8.7 to 8.10)."""

from collections.abc import Iterator

import dns.rcode
import pytest

from smartgw.commands.main import main
from tests.support.dns.secondaries import (
    CATALOG,
    FOLLOWERS,
    Follower,
    Primaries,
    ask,
    primaries,
    serial_at,
    transferred,
)
from tests.support.dns.validators import Validator, delv, zone_faults
from tests.support.dns.zones import NS, SOA
from tests.support.gateway import wait_until
from tests.support.jetstream_api import restored_from_backup
from tests.support.paths import REPO

FILE = f"""$TTL 300\n{SOA}{NS}\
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
    with primaries(2, {"plain.test.": FILE, "signed.test.": FILE}) as made:
        yield made


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_the_docs_show_these_configurations(kind: type[Follower]) -> None:
    """8.7: the documented configurations match the ones these tests run."""
    shown = kind.advised([("192.0.2.53", 53), ("192.0.2.54", 53)], "ns2", "SECRET", ["example.com"])
    assert shown in (REPO / "docs/dns.md").read_text()


def test_a_change_reaches_all_as_a_difference(
    rig: Primaries, capsys: pytest.CaptureFixture[str]
) -> None:
    """8.7, 8.8: NOTIFY and IXFR propagate a change, and `smartgw zones` shows the progress."""
    before = rig.transfers("ixfr")
    rig.call("PUT", "plain.test./rrsets/new.plain.test./A", ADDRESS, at=1)
    rig.settled("plain.test.", at=1)
    for one in rig.followers:
        assert "192.0.2.9" in str(ask(one.port, "new.plain.test.", "A")), one.log()
    assert rig.transfers("ixfr") - before >= 3  # all but PowerDNS
    wait_until(
        lambda: [one["serial"] for one in rig.call("GET", "plain.test.")["secondaries"]] == [2] * 4
    )
    assert main(["zones", "--endpoint", f"127.0.0.1:{rig.gateways[0].internal_port}"]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert all(f"plain.test. {one.notified}:{one.port} 2 current" in shown for one in rig.followers)


def test_the_catalog_adds_and_removes_zones(rig: Primaries) -> None:
    """8.8: secondaries discover zones from the catalog zone, which requires authentication."""
    rig.call("PUT", "later.test./file", FILE)
    rig.settled("later.test.")
    assert [serial_at(one.port, "later.test.") for one in rig.followers] == [1, 1, None, None]
    first, second = (transferred(port, CATALOG, "knot") for port in rig.ports)
    assert first == second
    assert ask(rig.ports[0], CATALOG, "SOA").rcode() == dns.rcode.REFUSED
    rig.call("DELETE", "later.test.")
    rig.settled("later.test.")
    wait_until(lambda: rig.metric("smartgw_dns_secondary_lag_seconds") == [0, 0])


def test_all_serve_a_signed_zone_that_validates(rig: Primaries) -> None:
    """8.9: after signing and a change, every kind of answer from every server validates."""
    zone = "signed.test."
    anchor = rig.call("PUT", f"{zone}/dnssec")["keys"][0]["ds"]
    rig.settled(zone)
    rig.call("PUT", f"{zone}/rrsets/new.{zone}/A", ADDRESS)
    rig.settled(zone)
    first, second = (transferred(port, zone, "dig") for port in rig.ports)
    assert first == second
    assert zone_faults(zone, "\n".join(first) + "\n") == ""
    assert zone_faults(zone, rig.call("GET", f"{zone}/file?signed=true").decode()) == ""
    for name, port in (("ours", rig.ports[1]), *((one.name, one.port) for one in rig.followers)):
        with Validator(port, {zone: anchor}) as resolver:
            for label, rdtype in map(str.split, QUESTIONS):
                assert resolver.validates(f"{label}.{zone}", rdtype), (name, label, resolver.log())
    assert delv(rig.ports[0], zone, anchor, f"x.apps.{zone}", "CAA")
    assert delv(rig.ports[0], zone, anchor, f"x.apps.{zone}", "NSEC")
    assert not delv(rig.ports[0], zone, anchor[:-8] + "0" * 8, f"x.apps.{zone}", "CAA")
    assert min(rig.metric("smartgw_dns_signature_expiry_seconds")) > 1_209_600


def test_neither_backup_nor_rollback_sets_keys_or_serials_back(
    rig: Primaries, capsys: pytest.CaptureFixture[str]
) -> None:
    """8.11: restored records reach the secondaries and validate against the current DS.

    The backup has no delegation for the child zone, which only a signed zone needs.
    """
    zone, child, gateway = "back.test.", "sub.back.test.", rig.gateways[0]
    for name in (zone, child):
        rig.call("PUT", f"{name}/file", FILE)
    with restored_from_backup(gateway.cluster.nats, "smartgw"):
        rig.call("PUT", f"{zone}/rrsets/{child}/NS", {"ttl": 60, "rdata": [f"www.{zone}"]})
        anchor = rig.call("PUT", f"{zone}/dnssec")["keys"][0]["ds"]
        rig.call("PUT", f"{child}/dnssec?force=true")
        wait_until(lambda: ask(rig.ports[0], child, "DS").answer)
        written = rig.call("PUT", f"{zone}/rrsets/new.{zone}/A", ADDRESS)
        generation = written["etag"].strip('"').partition("-")[0]
        assert main(["rollback", generation, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
        assert "can be rolled back" in capsys.readouterr().err
        rig.settled(zone)
    wait_until(lambda: not ask(rig.ports[0], f"new.{zone}", "A").answer, description=gateway.log)
    wait_until(lambda: rig.metric("smartgw_dns_invalid_zones") == [0, 0])
    for name in (zone, child):
        rig.settled(name)
    for port in (rig.ports[1], rig.followers[0].port):
        assert not ask(port, f"new.{zone}", "A").answer
        assert delv(port, zone, anchor, f"www.{child}", "A")


def test_another_gateway_notifies_when_the_first_is_gone(rig: Primaries) -> None:
    """8.8: secondaries follow the remaining gateway and keep answering after all stop."""
    first, other = sorted(range(2), key=lambda at: rig.gateways[at].port)
    rig.gateways[first].kill()
    rig.call("PUT", "plain.test./rrsets/last.plain.test./A", ADDRESS, at=other)
    rig.settled("plain.test.", at=other)
    rig.gateways[other].kill()
    assert all(ask(one.port, "last.plain.test.", "A").answer for one in rig.followers)
