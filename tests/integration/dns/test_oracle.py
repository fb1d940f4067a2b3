"""Compares answers for generated zones with those of four reference servers."""

import dns.name
import dns.rdatatype
import pytest

from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.cases.dns import response
from tests.support.dns.oracle import differences, generate, query_reference
from tests.support.dns.servers import REFERENCE_SERVERS, run_reference_servers
from tests.support.plugins.searches import Search


@pytest.mark.needs("named", "nsd", "knotd", "pdns_server")
@pytest.mark.parametrize(
    "short_count", [8, pytest.param(50, marks=[pytest.mark.slow, pytest.mark.search])]
)
def test_answers_match_the_reference_servers_where_they_agree(
    short_count: int, search: Search
) -> None:
    """Answers match those of BIND, NSD, Knot and PowerDNS."""
    count = search.length(short=short_count, long=500)
    zones = [generate(search.seed, number) for number in range(count)]
    assert sum(len(zone.questions) for zone in zones) == 40 * count
    catalog = ZoneCatalog.of(master.read(zone.text) for zone in zones)
    with run_reference_servers({zone.origin: zone.text for zone in zones}) as servers:
        assert len(servers) == len(REFERENCE_SERVERS)
        for zone in zones:
            for name, server in servers.items():
                soa = query_reference(server.port, zone.origin, "SOA")
                assert soa.answer, f"{name} did not load\n{zone.text}"
            for qname, rdtype in zone.questions:
                theirs = [
                    query_reference(server.port, qname, rdtype) for server in servers.values()
                ]
                ours = catalog.lookup(dns.name.from_text(qname), dns.rdatatype.from_text(rdtype))
                found = list(differences(theirs, response(ours)))
                assert found == [], f"{qname} {rdtype}\n{zone.text}"


def test_generated_zones_cover_all_lookup_features() -> None:
    """The comparison includes wildcards, delegations and chains."""
    zones = [generate(1, number) for number in range(60)]
    lines = [line for zone in zones for line in zone.text.splitlines()]
    for rdtype in ("CNAME", "DNAME", "NS", "DS", "MX"):
        assert sum(line.split()[3] == rdtype for line in lines) > 5
    assert sum(line.startswith("*.") for line in lines) > 20
    assert all(master.read(zone.text).records >= 3 for zone in zones)
