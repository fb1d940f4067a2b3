"""Compares a few zones with four reference servers. `./run prove dns-oracle` compares 500."""

import pytest

from smartgw_dns.zones import master
from tests.support.dns.oracle import generate, main
from tests.support.dns.servers import REFERENCE_SERVERS, find_daemon


def test_answers_match_the_reference_servers_where_they_agree(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """8.3: answers match those of BIND, NSD, Knot and PowerDNS."""
    for name in ("named", "nsd", "knotd", "pdns_server"):
        find_daemon(name)
    assert main(["--zones", "8"]) == 0
    output_lines = capsys.readouterr().out.splitlines()
    assert output_lines[0].startswith(
        f"8 zones, 320 questions; {len(REFERENCE_SERVERS)} servers agree on"
    )
    assert output_lines[1] == "0 differences from the consensus of all four servers"


def test_generated_zones_cover_all_lookup_features() -> None:
    """8.3: the comparison includes wildcards, delegations and chains."""
    zones = [generate(1, number) for number in range(60)]
    lines = [line for zone in zones for line in zone.text.splitlines()]
    for rdtype in ("CNAME", "DNAME", "NS", "DS", "MX"):
        assert sum(line.split()[3] == rdtype for line in lines) > 5
    assert sum(line.startswith("*.") for line in lines) > 20
    assert all(master.read(zone.text).records >= 3 for zone in zones)
