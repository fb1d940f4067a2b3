"""An agent probes an app rarely only while it has reason to think that the app sleeps."""

import time

from smartgw_hosts.containers.model import Container
from smartgw_hosts.containers.pool import DOWN_GRACE_SECONDS, ContainerPool
from smartgw_hosts.protocol.messages import APP_UNREACHABLE


async def test_an_app_that_once_slept_and_then_crashes_is_not_taken_to_be_asleep() -> None:
    pool = ContainerPool(Container("shop", "shop", ("127.0.0.1", 3000), "file shop.toml"))

    def start() -> None:
        pool.up = True
        pool.track_downtime()

    def problem_after_stop() -> str | None:
        pool.up, pool.reason = False, APP_UNREACHABLE
        pool.track_downtime()
        return pool.problem(time.monotonic() + 2 * DOWN_GRACE_SECONDS)

    start()
    pool.expect_stop()
    assert (problem_after_stop(), pool.sleeps) == (None, True)
    start()
    assert problem_after_stop()
    assert not pool.sleeps
