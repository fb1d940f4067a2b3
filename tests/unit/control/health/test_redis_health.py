"""When a gateway reports the Redis server that holds its counters."""

import pytest

from smartgw.control.health.redis_health import RedisHealth
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Severity
from tests.support.problems.reported_errors import problem_lines

SHARED = {"processes": {"workers": 3}, "redis": {"servers": ["valkey://127.0.0.1:1"]}}


def health(**changes):
    required = {"cluster": "c1", "base_domains": ["a.test"], "host_networks": ["127.0.0.0/8"]}
    return RedisHealth(Settings.model_validate(required | changes))


def test_the_status_says_where_requests_are_counted():
    assert health(**SHARED).status(Counters())["kind"] == "standalone"
    assert health().status(Counters())["kind"] == "memory"


def test_the_problem_names_the_lost_server():
    redis, counters = health(**SHARED), Counters(redis_disconnected=2)
    assert not list(redis.findings(counters, 0.0))
    (line,) = problem_lines(redis.findings(counters, 60.0))
    assert "127.0.0.1:1 is not responding. Local counters are in use in 2 of 4 processes" in line


@pytest.mark.parametrize(
    ("down", "reported"),
    [
        pytest.param("xx......xxxx..", "", id="a start, then the supervisor's upgrade"),
        pytest.param("xxxxxx............" * 3, "", id="one machine after another"),
        pytest.param("xxxxxxxxxxxx......", "........xxxx", id="an outage"),
        pytest.param("xxxxx..xxxxxx..xxx", "...........xx..xxx", id="flapping"),
        pytest.param("xxxxxxx........xxxxxxx", "....................xx", id="repeated outages"),
        pytest.param("x" * 99 + "." * 32 + "xxxx", "." * 8 + "x" * 91, id="after a recovery"),
    ],
)
def test_occasional_short_gaps_are_no_problem(down, reported):
    """Each character is one second."""
    redis = health(**SHARED)
    seen = (
        any(redis.findings(Counters(redis_disconnected=int(state == "x")), second))
        for second, state in enumerate(down)
    )
    assert "".join("x" if is_reported else "." for is_reported in seen).rstrip(".") == reported


def test_a_failed_call_is_reported_at_once():
    redis = health(**SHARED)
    assert not list(redis.findings(Counters(), 0.0))
    (finding,) = redis.findings(Counters(redis_disconnected=1, budget_check_failures=3), 1.0)
    assert (finding.severity, finding.requests) == (Severity.CRITICAL, 3)
