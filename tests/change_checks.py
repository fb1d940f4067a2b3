"""The acceptance checks of changes and of the gateways' reports, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

CHANGES = (
    Check(
        "changes",
        "A change is stored whole or not at all, nothing cascades, and each refusal is seen.",
        pytest("tests/smartgw/changes", "tests/smartgw/state/test_commit.py"),
    ),
    Check(
        "change-halves",
        "Overlapping changes while NATS servers are killed: 100,000 looks at six gateways, 0 "
        "halves, and each answer is true.",
        drill("changes", "halves"),
    ),
    Check(
        "change-acks",
        "1,000 writes that wait: 0 gateways that have acknowledged one serve the old.",
        drill("changes", "acks"),
    ),
    Check(
        "change-versions",
        "The same records have one version: at six gateways, after a restore, by plain Python.",
        drill("changes", "versions"),
    ),
    Check(
        "earlier-version",
        "Beside an earlier version no app vanishes or opens. What that cannot read is 409.",
        drill("earlier_version", "beside"),
    ),
    Check(
        "write-cost",
        "A plain write at 100,000 apps costs each gateway at most 1.2 times what it did.",
        drill("earlier_version", "cost"),
    ),
)
