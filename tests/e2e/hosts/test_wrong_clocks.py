"""Clock skew is reported in the status and in the host's own log."""

import sys
from collections.abc import Iterator

import pytest

from smartgw.features.hosts.registry.anomalies import (
    MAX_SKEWED_HOSTS,
    SKEW_REMINDER_INTERVAL,
    SKEW_TTL,
    ClockSkewTracker,
)
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import Cluster, Gateway, Sidecar, wait_until
from tests.support.hosts.bus_messages import SimulatedHost

SKEW_MESSAGE = "the host's clock differs from the gateway's by +45.0 s"


def record(speaker: SimulatedHost, state: HostState, reason: str) -> HostRecord:
    description = speaker.describe()
    return HostRecord(
        speaker.host_id,
        1,
        description.address,
        description.key,
        ("shop",),
        (),
        100,
        "",
        "",
        state,
        reason,
        0.0,
    )


def test_host_rejected_for_clock_skew_is_listed() -> None:
    """The host is listed with the reason, but no apps, while it keeps sending messages."""
    clocks, speaker = ClockSkewTracker(), SimulatedHost()
    assert clocks.record(speaker.message(MessageKind.ANNOUNCE), SKEW_MESSAGE, 100.0)
    assert not clocks.record(speaker.message(), SKEW_MESSAGE, 105.0)
    (shown,) = clocks.status_records([], 106.0)
    assert (shown.state, shown.reason, shown.detail) == (
        HostState.PROVISIONAL,
        "stale",
        SKEW_MESSAGE,
    )
    assert (shown.host_id, shown.address, shown.apps, shown.since) == (
        *("h1", speaker.address),
        *((), 100.0),
    )
    assert clocks.status_records([], 105.0 + SKEW_TTL) == []
    assert clocks.record(speaker.message(), SKEW_MESSAGE, 100.0 + SKEW_REMINDER_INTERVAL)


def test_clock_skew_is_the_reason_only_for_unrouted_hosts() -> None:
    """A serving host is unchanged; one that expired because of skew shows that reason."""
    clocks, speaker = ClockSkewTracker(), SimulatedHost()
    clocks.record(speaker.message(), SKEW_MESSAGE, 0.0)
    healthy = record(speaker, HostState.HEALTHY, "verified")
    assert clocks.status_records([healthy], 1.0) == [healthy]
    (shown,) = clocks.status_records([record(speaker, HostState.UNHEALTHY, "lease_expired")], 1.0)
    assert (shown.state, shown.reason, shown.detail) == (HostState.UNHEALTHY, "stale", SKEW_MESSAGE)


def test_skewed_host_table_is_bounded() -> None:
    """Only the newest entries are kept, no matter how many hosts report."""
    clocks = ClockSkewTracker()
    for n in range(3 * MAX_SKEWED_HOSTS):
        clocks.record(SimulatedHost(f"h{n}").message(), SKEW_MESSAGE, 1.0)
    shown = clocks.status_records([], 1.0)
    assert (len(shown), shown[-1].host_id) == (MAX_SKEWED_HOSTS, f"h{3 * MAX_SKEWED_HOSTS - 1}")


class SkewedSidecar(Sidecar):
    """`smartgw host` on a machine whose clock is 90 s ahead."""

    def command(self) -> list[str]:
        _, _, _, *rest = super().command()
        ahead = "import time; right = time.time_ns; time.time_ns = lambda: right() + 90 * 10**9"
        run = "import sys; from smartgw.cli.main import main; sys.exit(main(sys.argv[1:]))"
        return [sys.executable, "-c", f"{ahead}\n{run}", *rest]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    yield instance
    instance.stop()


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Gateway:
    return cluster.gateway()


def test_clock_skew_appears_in_status_and_host_log(cluster: Cluster, gateway: Gateway) -> None:
    """A host more than 30 s off is rejected as stale, and the reason is visible."""
    app, host_id = Upstream(serve), cluster.new_host_id()
    skewed_host = SkewedSidecar(cluster, host_id, ["shop"], app.port, raw=False)
    try:
        skewed_host.spawn()
        wait_until(lambda: gateway.reason(host_id) == "stale", description=skewed_host.log)
        assert "differs from the gateway's by +9" in gateway.host_record(host_id)["detail"]
        wait_until(
            lambda: "synchronize the clock" in skewed_host.log(), description=skewed_host.log
        )
        assert "s ahead of the clock of gateway" in skewed_host.log()
        # The apps that the host announces are ignored.
        assert gateway.request("shop.smart-app.test").status == 404
    finally:
        skewed_host.stop()
        app.close()
