"""The acceptance checks of releases, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

RELEASES = (
    Check(
        "install",
        "From the built files alone, README's commands and the demo work, and an app is served "
        "within five minutes. The SDK's wheel is below 200 KiB, the gateway's below 15 MiB.",
        drill("wheels", "install"),
    ),
    Check(
        "reproducible",
        "The same source gives the same files twice, and the record notices one changed byte.",
        drill("wheels", "repeat"),
    ),
    Check(
        "gate",
        "A component with a known vulnerability is named and stops the release. Without a "
        "database nothing passes. Needs osv-scanner.",
        pytest("tests/release/test_gate.py", "-rs"),
    ),
    Check(
        "versions",
        "Three clusters go from the version before to this one and back, under load with "
        "WebSockets and writes: 0 failed requests, 0 lost records, 200 of 200 probes.",
        drill("versions"),
    ),
    Check(
        "contributing",
        "In a new clone, the first change of CONTRIBUTING.md takes less than 15 minutes.",
        drill("first_change"),
    ),
)
