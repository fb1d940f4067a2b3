"""Table-driven tests of gateway readiness."""

from typing import Any

import pytest

from smartgw.control.health.problems import GATEWAY_OVERLOADED
from smartgw.telemetry.problem import Finding, render_finding
from smartgw.telemetry.readiness import FILL_SECONDS, InitialTableWait, Phase, evaluate_readiness
from tests.support.problems.reported_errors import GATEWAY

HEALTHY_FACTS: dict[str, Any] = {
    "phase": Phase.SERVING,
    "ending": False,
    "known": True,
    "connected": True,
    "serving": True,
    "without_table": (),
    "undecided": (),
    "full": (),
    "problems": (),
}
OVERLOADED = render_finding(Finding(GATEWAY_OVERLOADED, {"late": 90}), GATEWAY)


@pytest.mark.parametrize(
    ("facts", "missing", "degraded"),
    [
        ({}, [], []),
        (
            {"phase": Phase.UNREADY},
            ["drain: draining by an operator; smartgw gateways undrain"],
            [],
        ),
        ({"phase": Phase.DRAINED}, ["drain: drained by an operator; smartgw gateways undrain"], []),
        ({"phase": Phase.LEAVING, "ending": True}, ["drain: draining for shutdown"], []),
        ({"connected": False}, [], []),
        ({"connected": False, "known": False}, ["table", "nats: not connected"], []),
        ({"known": False, "without_table": ["snapshot: none yet"]}, ["table", "snapshot"], []),
        ({"undecided": ["state: x"]}, ["state: x"], []),
        ({"serving": False}, ["workers: no worker is serving"], []),
        ({"full": ["memory: worker 2 is full"]}, ["memory: worker 2 is full"], []),
        ({"problems": [OVERLOADED]}, [], ["gateway_overloaded: gw-1 is overloaded"]),
    ],
)
def test_missing_and_degraded_dependencies(
    facts: dict[str, Any], missing: list[str], degraded: list[str]
) -> None:
    """`/readyz` lists missing and degraded components, but fails only for missing ones."""
    found = evaluate_readiness(**{**HEALTHY_FACTS, **facts})
    assert found.ready == (not missing)
    for lines, prefixes in ((found.missing, missing), (found.degraded, degraded)):
        assert len(lines) == len(prefixes)
        assert all(line.startswith(prefix) for line, prefix in zip(lines, prefixes, strict=True))


@pytest.mark.parametrize(("filling", "seconds"), [(False, 1.0), (True, FILL_SECONDS)])
def test_waits_only_for_the_initial_sync(filling: bool, seconds: float) -> None:
    """The wait is bounded, and later changes do not affect readiness."""
    first = InitialTableWait()
    assert first.missing(True, 0.0) == ("table: still loading the hosts' apps",)
    assert first.missing(filling, seconds) == first.missing(True, seconds + 1) == ()
