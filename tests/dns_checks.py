"""The acceptance checks of secondaries and signed zones, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

SECONDARIES = (
    Check(
        "dns-secondaries",
        "Knot, BIND, NSD and PowerDNS have each of 1,000 changes within 5 s. Without gateways, "
        "they answer 20,000 questions as they do from files.",
        drill("secondaries"),
    ),
    Check(
        "dns-transfers",
        "A transfer of 100,000 records is one version. Beside 50 of them, the p99 of questions is "
        "at most 1.5x.",
        drill("transfers", "large"),
    ),
    Check(
        "dns-tsig",
        "No key, a wrong one, an old time, another's zone: refused, and nothing is told.",
        pytest("tests/dns/test_transfers.py"),
    ),
    Check(
        "dns-orders",
        "An authority that asks only a slow secondary signs 20 of 20 orders.",
        drill("transfers", "orders"),
    ),
    Check(
        "dnssec-valid",
        "dnssec-verify, delv and named validate 500 signed zones, at a gateway and 4 secondaries.",
        drill("secondaries", "--signed", "--changes", "100"),
    ),
    Check(
        "dnssec-alike",
        "Six gateways sign alike, after a restart too. One with a wrong clock says so.",
        drill("transfers", "alike"),
    ),
    Check(
        "dnssec-expiry",
        "Without gateways, a secondary answers until EXPIRE, and none of its answers is bogus.",
        drill("transfers", "expiry"),
    ),
    Check(
        "dnssec-year",
        "Sign, roll twice and unsign, with slow or forgetful parents: 0 bogus answers in a year.",
        pytest("tests/smartgw/zones/test_key_year.py"),
    ),
    Check(
        "dnssec-queries",
        "What a signed answer costs, beside an unsigned one and beside other servers.",
        ("python", "-m", "tests.bench", "dns-*"),
    ),
    Check(
        "dnssec-cost",
        "Signed, a change of one record of 100,000 costs at most 3x, and so does the memory.",
        drill("transfers", "cost"),
    ),
    Check(
        "dnssec-flood",
        "Made-up names between 20,000 signed ones cost at most 2x, once each gap has its proof.",
        drill("transfers", "flood"),
    ),
)
