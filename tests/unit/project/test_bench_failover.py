"""Tests how the failover benchmark turns requests into figures."""

import math
from collections.abc import Container
from dataclasses import replace

import pytest

from tests.bench.failover_impact import READ, WRITE, Impact, Observation, Request
from tests.bench.failover_load import AddressCache


def observe(failed_reads: Container[int] = (), failed_writes: Container[int] = ()) -> Observation:
    """Return an event at 100 s, with a read and a write per second that each take 0.25 s."""
    requests = [
        Request(method, due, finished=due + 0.25, region=None if due in failed else "west")
        for due in range(90, 140)
        for method, failed in ((READ, failed_reads), (WRITE, failed_writes))
    ]
    return Observation(requests, start=100, end=130, region="west")


def test_failures_outside_the_period_do_not_count() -> None:
    impact = observe(failed_reads=[99, 131]).impact()
    assert impact == Impact(recovery=0, failed_reads=0, failed_writes=0, slowest=0.25)


def test_service_is_normal_when_both_reads_and_writes_are() -> None:
    impact = observe(failed_reads=range(100, 102), failed_writes=range(100, 105)).impact()
    assert impact == Impact(recovery=5.25, failed_reads=2, failed_writes=5, slowest=0.25)


def test_a_success_between_failures_is_not_a_recovery() -> None:
    assert observe(failed_writes=[100, 108]).recovery() == 9.25


def test_a_request_in_flight_at_the_event_counts() -> None:
    assert replace(observe(failed_writes=[100]), start=100.1).impact().failed_writes == 1


def test_held_writes_recover_when_they_are_released_and_have_not_failed() -> None:
    observation = observe()
    for request in observation.requests:
        if request.method == WRITE and 100 <= request.due <= 104:
            request.finished = 104.5
    assert observation.impact() == Impact(
        recovery=4.5, failed_reads=0, failed_writes=0, slowest=4.5
    )


def test_a_response_from_the_other_region_is_neither_normal_nor_a_failure() -> None:
    observation = observe()
    for request in observation.requests:
        if request.due < 103:
            request.region = "east"
    assert observation.recovery() == 3.25
    assert observation.impact().failed_reads == 0


def test_the_timeout_of_the_client_does_not_change_the_figures() -> None:
    observation = observe(failed_writes=[101])
    expected = observation.impact()
    (failed,) = (request for request in observation.requests if request.region is None)
    failed.finished = 116
    assert observation.impact() == expected


def test_service_must_stay_normal() -> None:
    assert observe(failed_reads=[119]).recovery() == 20.25
    assert observe(failed_reads=[120]).recovery() == math.inf
    assert replace(observe(), end=105).recovery() == math.inf
    assert replace(observe(), requests=[]).recovery() == math.inf


def test_reads_can_recover_while_all_writes_fail() -> None:
    observation = observe(failed_reads=[100], failed_writes=range(101, 140))
    assert observation.recovery() == math.inf
    impact = replace(observation, methods=[READ]).impact()
    assert impact == Impact(recovery=1.25, failed_reads=1, failed_writes=math.inf, slowest=0.25)


def test_a_withdrawn_address_is_used_until_its_last_answer_expires() -> None:
    cache = AddressCache()
    cache.add(["192.0.2.1", "192.0.2.2"], ttl=20, now=0)
    cache.add(["192.0.2.1", "192.0.2.2"], ttl=20, now=12)
    cache.add(["192.0.2.2"], ttl=20, now=13)
    assert cache.addresses(now=31.9) == ["192.0.2.1", "192.0.2.2"]
    assert cache.addresses(now=32) == ["192.0.2.2"]
    with pytest.raises(LookupError):
        cache.addresses(now=33)
