"""When a NATS server with failed storage is restarted."""

import pytest

from smartgw.features.gateways.local.nats_health import MIN_FREE_BYTES
from smartgw.machine.supervisor.nats.recovery import RestartPolicy


@pytest.mark.parametrize(
    ("failed", "free", "expected"),
    [(False, MIN_FREE_BYTES, []), (True, 0, []), (True, MIN_FREE_BYTES, [3, 18, 48, 108])],
)
def test_restarts_need_space_and_back_off(failed: bool, free: int, expected: list[int]) -> None:
    policy = RestartPolicy()
    restarts = [
        now for now in range(200) if policy.should_restart(failed=failed, free_bytes=free, now=now)
    ]
    assert restarts == expected
