"""Which problems of the buckets are reported right after a NATS outage."""

import time
from unittest.mock import MagicMock

import pytest

from smartgw.control.status import GatewayHealth
from smartgw.state import nats_connection as bus
from smartgw.state.problems import BUCKET_LOST, CHANGES_BLOCKED
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding, ProblemType


@pytest.mark.parametrize(
    ("connected", "back_since", "expected"),
    [
        (False, 0.0, []),
        (True, 0.0, [BUCKET_LOST]),
        (True, 2e6, [BUCKET_LOST, CHANGES_BLOCKED]),
    ],
)
def test_a_lost_bucket_is_reported_as_soon_as_nats_is_back(
    monkeypatch: pytest.MonkeyPatch, connected: bool, back_since: float, expected: list[ProblemType]
) -> None:
    monkeypatch.setattr(bus, "_RECOVERY_SECONDS", 1e6)
    context = MagicMock()
    context.data_plane.counters.return_value = Counters()
    context.nats_client.connected = connected
    context.nats_client.reconnected_at = time.monotonic() - back_since
    context.shared.findings.return_value = [
        Finding(BUCKET_LOST),
        Finding(CHANGES_BLOCKED),
    ]
    health = GatewayHealth(context, context.readiness, issuer_findings=tuple)
    assert [finding.type for finding in health.findings()] == expected
