"""Tests which requests wait for a restarting host, and when they continue."""

import pytest

from smartgw.base.errors import Reason
from smartgw.transport.exchange import Exchange
from tests.support.in_process.scripted_router import Scenario, Script


@pytest.mark.parametrize(
    ("forwarded", "resets", "reason", "waits"),
    [
        (False, 1, Reason.UPSTREAM_RESET, True),
        (False, 2, Reason.UPSTREAM_RESET, False),
        (False, 0, Reason.APP_SUSPENDED, False),
        (True, 0, Reason.UPSTREAM_REFUSED, False),
    ],
)
def test_which_requests_may_wait(forwarded: bool, resets: int, reason: Reason, waits: bool) -> None:
    script = Script(Scenario(b"GET", forwarded=forwarded))
    script.exchange.track_attempts().resets = resets
    assert script.targets.waiter.may_wait(script.exchange, reason) == waits


@pytest.mark.parametrize("host_returns", [True, False])
def test_a_request_continues_when_its_host_is_back_or_no_longer_expected(
    host_returns: bool,
) -> None:
    script = Script(Scenario(b"POST", hosts=1, restart_timeout=10))
    resumed: list[Exchange] = []
    script.hosts[0].ejected = True
    script.targets.waiter.wait(script.exchange, resumed.append)
    script.play("poll poll")
    assert not resumed
    script.hosts[0].ejected = not host_returns
    script.play("poll" if host_returns else "wait_15s poll")
    assert resumed == [script.exchange]
