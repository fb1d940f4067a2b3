"""The acceptance checks of rollouts and probes, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

ROLLOUTS = (
    Check(
        "rollout-cases",
        "Every step of a rollout and every caller of the case files comes out right.",
        ("python", "-m", "tests.rollout_cases", "tests/data/bundles"),
    ),
    Check(
        "rollouts",
        "Callers stay on their side, facts pass a rollout, and an aborted change never returns.",
        pytest("tests/smartgw/rollouts"),
    ),
    Check(
        "bad-rollouts",
        "Three bad changes end in their first wave, and no request outside it fails.",
        drill("bad_rollouts"),
    ),
    Check(
        "rollout-outages",
        "With the leader killed 20 times and the state away 20 times, each rollout ends rightly.",
        drill("rollout_outages"),
    ),
    Check(
        "probe",
        "A wrong address, another certificate, a CDN and an old generation are seen and named.",
        pytest("tests/smartgw/test_probe.py"),
    ),
)
