"""Table-driven tests of gateway readiness."""

from typing import Any

import pytest

from smartgw.base.readiness import FILL_SECONDS, FirstFill, Phase, judge
from smartgw.base.telemetry.problem import PartFault, described
from smartgw.control.health.problems import GATEWAY_OVERLOADED
from tests.support.reported_errors import GATEWAY

GOOD: dict[str, Any] = {
    "phase": Phase.SERVING,
    "ending": False,
    "known": True,
    "connected": True,
    "serving": True,
    "without_table": (),
    "undecided": (),
    "problems": (),
}
OVERLOADED = described(PartFault(GATEWAY_OVERLOADED, {"late": 90}), GATEWAY)


@pytest.mark.parametrize(
    ("facts", "missing", "degraded"),
    [
        ({}, [], []),
        ({"phase": Phase.UNREADY}, ["drain: draining by an operator; smartgw undrain"], []),
        ({"phase": Phase.DRAINED}, ["drain: drained by an operator; smartgw undrain"], []),
        ({"phase": Phase.LEAVING, "ending": True}, ["drain: draining for shutdown"], []),
        ({"connected": False}, [], []),
        ({"connected": False, "known": False}, ["table", "bus: not connected"], []),
        ({"known": False, "without_table": ["snapshot: none yet"]}, ["table", "snapshot"], []),
        ({"undecided": ["state: x"]}, ["state: x"], []),
        ({"serving": False}, ["workers: no worker is serving"], []),
        ({"problems": [OVERLOADED]}, [], ["gateway_overloaded: gw-1 has too much work"]),
    ],
)
def test_what_is_missing_and_what_is_degraded(
    facts: dict[str, Any], missing: list[str], degraded: list[str]
) -> None:
    """11.3: `/readyz` lists both, but only missing ones fail the check."""
    found = judge(**{**GOOD, **facts})
    assert found.ready == (not missing)
    for lines, begins in ((found.missing, missing), (found.degraded, degraded)):
        assert len(lines) == len(begins)
        assert all(line.startswith(begin) for line, begin in zip(lines, begins, strict=True))


@pytest.mark.parametrize(("filling", "seconds"), [(False, 1.0), (True, FILL_SECONDS)])
def test_waits_once_for_a_table_that_fills(filling: bool, seconds: float) -> None:
    """11.2: the wait is bounded, and later changes do not affect readiness."""
    first = FirstFill()
    assert first.missing(True, 0.0) == ("table: still loading the hosts' apps",)
    assert first.missing(filling, seconds) == first.missing(True, seconds + 1) == ()
