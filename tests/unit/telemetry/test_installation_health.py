"""An installation is healthy only while all of its gateways are ready."""

import pytest

from smartgw.telemetry.installation_health import are_all_ready


@pytest.mark.parametrize(
    ("is_ready", "third_state", "down", "expected"),
    [
        (True, "ready", [], True),
        (False, "ready", [], False),
        (True, "not_ready", [], False),
        (True, "stopped", [], False),  # its NATS server is already back
        (True, "ready", ["gw-3"], False),
    ],
)
def test_every_gateway_and_machine_counts(is_ready, third_state, down, expected):
    status = {"readiness": {"ready": is_ready}, "machines": {"total": 3, "down": down}}
    gateways = [
        {"cluster": "east", "state": state, "remote": False, "stats": None}
        for state in ("ready", "ready", third_state)
    ]
    assert are_all_ready(status, {"clusters": [], "gateways": gateways}) == expected
