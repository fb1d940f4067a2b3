"""The acceptance checks of bundles, gateways apart and tenants, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

BUNDLES = (
    Check(
        "bundles",
        "Real gateways give each bundle and each token of the case files the right answer.",
        ("python", "-m", "tests.bundle_cases", "tests/data/bundles"),
    ),
    Check(
        "apart",
        "Restarted without sources, a gateway apart serves; on an empty disk it is not ready. An "
        "old bundle, another's and a forged one are refused and named.",
        pytest("tests/smartgw/apart"),
    ),
    Check(
        "apart-large",
        "Without rights to the bucket, a change among 100,000 apps is in force within 2 s, for "
        "1/100 of the bytes. No name of another tenant is on its disk or in its memory.",
        drill("apart"),
    ),
    Check(
        "rights",
        "Each operation with each kind of token: another tenant's thing is as if it was missing.",
        pytest("tests/smartgw/tenants"),
    ),
)
