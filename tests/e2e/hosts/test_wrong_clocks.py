"""Clock skew is reported in the status and in the host's own log (contract 1.2)."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.registry.anomalies import (
    MAX_SKEWED_HOSTS,
    SKEW_REMINDER_INTERVAL,
    SKEW_TTL,
    ClockSkewTracker,
)
from smartgw_hosts.registry.records import HostRecord, HostState
from tests.support.gateway import Cluster, Gateway, Sidecar, wait_until
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.upstreams import Upstream, serve

AHEAD = "the host's clock differs from the gateway's by +45.0 s"


def record(speaker: SimulatedHost, state: HostState, reason: str) -> HostRecord:
    described = speaker.describe()
    return HostRecord(
        speaker.host_id,
        1,
        described.address,
        described.key,
        ("shop",),
        (),
        100,
        "",
        "",
        state,
        reason,
        0.0,
    )


def test_a_host_that_nobody_could_get_to_know_is_shown() -> None:
    """1.2: the host is listed with the reason, but no apps, while it keeps sending messages."""
    clocks, speaker = ClockSkewTracker(), SimulatedHost()
    assert clocks.record(speaker.message(MessageKind.ANNOUNCE), AHEAD, 100.0)
    assert not clocks.record(speaker.message(), AHEAD, 105.0)
    (shown,) = clocks.status_records([], 106.0)
    assert (shown.state, shown.reason, shown.detail) == (HostState.PROVISIONAL, "stale", AHEAD)
    assert (shown.host_id, shown.address, shown.apps, shown.since) == (
        *("h1", speaker.address),
        *((), 100.0),
    )
    assert clocks.status_records([], 105.0 + SKEW_TTL) == []
    assert clocks.record(speaker.message(), AHEAD, 100.0 + SKEW_REMINDER_INTERVAL)


def test_it_is_the_reason_of_who_is_not_routed() -> None:
    """1.5: a serving host is unchanged; one that expired because of skew shows that reason."""
    clocks, speaker = ClockSkewTracker(), SimulatedHost()
    clocks.record(speaker.message(), AHEAD, 0.0)
    healthy = record(speaker, HostState.HEALTHY, "verified")
    assert clocks.status_records([healthy], 1.0) == [healthy]
    (shown,) = clocks.status_records([record(speaker, HostState.UNHEALTHY, "lease_expired")], 1.0)
    assert (shown.state, shown.reason, shown.detail) == (HostState.UNHEALTHY, "stale", AHEAD)


def test_they_are_few() -> None:
    """Only the newest entries are kept, no matter how many hosts report."""
    clocks = ClockSkewTracker()
    for n in range(3 * MAX_SKEWED_HOSTS):
        clocks.record(SimulatedHost(f"h{n}").message(), AHEAD, 1.0)
    shown = clocks.status_records([], 1.0)
    assert (len(shown), shown[-1].host_id) == (MAX_SKEWED_HOSTS, f"h{3 * MAX_SKEWED_HOSTS - 1}")


class Wrong(Sidecar):
    """`smartgw host` on a machine whose clock is 90 s ahead."""

    def command(self) -> list[str]:
        _, _, _, *rest = super().command()
        ahead = "import time; right = time.time_ns; time.time_ns = lambda: right() + 90 * 10**9"
        run = "import sys; from smartgw.commands.main import main; sys.exit(main(sys.argv[1:]))"
        return [sys.executable, "-c", f"{ahead}\n{run}", *rest]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(enrolled=2)
    yield made
    made.stop()


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Gateway:
    return cluster.gateway()


def test_status_and_the_hosts_own_log_say_so(cluster: Cluster, gateway: Gateway) -> None:
    """1.2: a host more than 30 s off is rejected as stale, and the reason is visible."""
    app, host_id = Upstream(serve), cluster.new_host_id()
    wrong = Wrong(cluster, host_id, ["shop"], app.port, raw=False)
    try:
        wrong.spawn()
        wait_until(lambda: gateway.reason(host_id) == "stale", description=wrong.log)
        assert "clock is +9" in gateway.hosts()[host_id]["detail"]
        wait_until(lambda: "synchronize the clock" in wrong.log(), description=wrong.log)
        assert "s ahead of the clock of gateway" in wrong.log()
        # The apps that the host announces are ignored.
        assert gateway.request("shop.smart-app.test").status == 404
    finally:
        wrong.stop()
        app.close()
