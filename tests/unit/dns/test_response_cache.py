"""The DNS responder's caches do not outlive the zones they were built from."""

import dns.message
import dns.rcode
import pytest

from smartgw_dns.respond import Responder
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog


def catalog(records: str) -> ZoneCatalog:
    apex = "$ORIGIN shop.test.\n@ 60 SOA ns root 1 2 3 4 5\n@ 60 NS ns\n"
    return ZoneCatalog.of([master.read(f"{apex}{records}\n")])


def resolve(responder: Responder, transport: str) -> tuple[str, list[str]]:
    query = dns.message.make_query("www.shop.test", "A", flags=0).to_wire()
    response = dns.message.from_wire(getattr(responder, transport)(query, "192.0.2.7"))
    addresses = [str(record) for rrset in response.answer for record in rrset]
    return dns.rcode.to_text(response.rcode()), addresses


@pytest.mark.parametrize("transport", ["udp", "tcp"])
@pytest.mark.parametrize("owner", ["www", "*"])
def test_a_cached_response_follows_each_change_of_the_zone(transport: str, owner: str) -> None:
    responder = Responder(bytes(32), 0, lambda: 1e9)
    for zones, expected in (
        (catalog(f"{owner} 60 A 192.0.2.1"), ("NOERROR", ["192.0.2.1"])),
        (catalog(f"{owner} 60 A 192.0.2.2"), ("NOERROR", ["192.0.2.2"])),
        (catalog(""), ("NXDOMAIN", [])),
        (catalog(f"{owner} 60 A 192.0.2.3"), ("NOERROR", ["192.0.2.3"])),
        (ZoneCatalog(), ("REFUSED", [])),
    ):
        responder.catalog = zones
        # A response is cached only when its question is repeated.
        assert [resolve(responder, transport) for _ in range(4)] == [expected] * 4
