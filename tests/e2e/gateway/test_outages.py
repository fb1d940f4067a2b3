"""NATS, gateway and clock outages under load, with short leases.

Each outage has its own cluster. They spend most of their time waiting, so they run in parallel.
"""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.e2e.drills.outages import OUTAGES, Scale, run_outage

SHORT_SCALE = Scale(outage=6.0, stop=6.0, heartbeat=0.8, hosts=6)
"""A lease lasts three heartbeats. It must be well above discovery's `STALL_SECONDS`, or else a
pause on a busy machine could expire every host without being long enough to count as a stall.
"""
PARALLEL_OUTAGES = 4
Outages = dict[str, "Future[str]"]


@pytest.fixture(scope="module")
def outages() -> Iterator[Outages]:
    """Start all outages except the first in the background."""
    with ThreadPoolExecutor(PARALLEL_OUTAGES) as threads:
        yield {
            name: threads.submit(run_outage, outage, SHORT_SCALE)
            for name, outage in OUTAGES.items()
            if name != "killed"
        }


def test_nats_is_killed() -> None:
    """1.7, R14: traffic continues; recovery causes no mass expiry or verification burst."""
    assert "0 of 6 hosts lost" in run_outage(OUTAGES["killed"], SHORT_SCALE)


def test_nats_is_frozen(outages: Outages) -> None:
    """1.7: no host is removed when NATS freezes for over two leases."""
    assert "0 of 6 hosts lost" in outages["frozen"].result()


def test_nats_is_restarted(outages: Outages) -> None:
    """1.7, R16: subscriptions are restored after NATS restarts, and no host is lost."""
    assert "0 of 6 hosts lost" in outages["restarted"].result()


def test_gateway_recovers_from_slow_consumer_disconnect(outages: Outages) -> None:
    """1.7, R16: a gateway that NATS disconnects reconnects and resynchronizes."""
    assert "0 of 6 hosts lost" in outages["slow-consumer"].result()


def test_the_gateway_is_stopped(outages: Outages) -> None:
    """1.7, 11.3: a stall of over two leases demotes no host and shows up in readiness."""
    assert "0 of 6 hosts lost" in outages["stopped"].result()


def test_wall_clock_jumps(outages: Outages) -> None:
    """1.7: a one-hour clock jump in either direction demotes no host and fails no request."""
    assert "0 of 6 hosts lost" in outages["stepped"].result()


def test_full_resync_fails_no_requests(outages: Outages) -> None:
    """R09: no request fails during a full table resync under load with wildcard claims."""
    assert "0 of 6 hosts lost" in outages["resynchronised"].result()
