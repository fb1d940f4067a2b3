"""How long a gateway waits for tunneled hosts, and when it reports them as missing."""

from unittest.mock import Mock

import pytest

from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.tunnels import readiness
from smartgw.features.hosts.tunnels.readiness import START_SECONDS, TunnelReadiness
from smartgw.telemetry.readiness import Phase

UNHEALTHY_TTL = 300.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monotonic = Mock(return_value=0.0)
    monkeypatch.setattr(readiness, "time", Mock(monotonic=monotonic))
    return monotonic


def started(*, before_restart: int, at_sibling: int = 0) -> TunnelReadiness:
    """Return the readiness of a gateway that has neither tunnels nor NATS."""
    gateway = Mock(
        settings=Mock(discovery=Mock(unhealthy_ttl=UNHEALTHY_TTL)),
        drain=Mock(phase=Phase.SERVING),
        data_plane=Mock(replica_ids=["r1"]),
        nats_client=Mock(connected=False),
    )
    tunnels = TunnelReadiness(
        gateway,
        state=Mock(tunneled_before=before_restart),
        hosts=TunneledHosts(2.0, UNHEALTHY_TTL),
        siblings=Mock(reports=lambda: [Mock(tunneled=at_sibling)]),
    )
    tunnels.start()
    return tunnels


def test_waiting_for_hosts_turns_into_a_problem(clock: Mock) -> None:
    tunnels = started(before_restart=1, at_sibling=3)
    assert tunnels.wait_reasons() == ("tunnels: 0 of 3 hosts have connected",)
    assert not list(tunnels.findings())
    clock.return_value = START_SECONDS
    assert tunnels.wait_reasons() == ()
    (finding,) = tunnels.findings()
    assert "Only 0 of 3 tunnel hosts are connected to replica r1 " in str(finding.facts["why"])


def test_hosts_that_never_return_are_not_blamed_on_a_load_balancer(clock: Mock) -> None:
    tunnels = started(before_restart=2)
    assert tunnels.wait_reasons() == ("tunnels: 0 of 2 hosts have connected",)
    clock.return_value = START_SECONDS
    assert not list(tunnels.findings())


def test_a_successor_does_not_wait_for_hosts_that_connect_after_the_takeover() -> None:
    tunnels = started(before_restart=2)
    assert not tunnels.can_serve()
    tunnels.is_successor = True
    assert tunnels.wait_reasons() == ()
    assert tunnels.can_serve()
    tunnels.has_taken_over = True
    assert not tunnels.can_serve()
