"""What one generation of a gateway tells the next about its tunneled hosts."""

import json
import time
from unittest.mock import Mock

import pytest

from smartgw.control.health.events import EventLog
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.features.hosts.tunnels import handover
from smartgw.features.hosts.tunnels.handover import TunnelHandover
from smartgw.routing.tunnels import HANDOVER_SECONDS, TunnelReplica
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tunnel.handshake import Greeting, encode_handshake, read_handshake
from tests.support.gateways.gateway import identity_of

IDENTITY = identity_of("gpu-7")
GRANT = Enrollment("gpu-7", IDENTITY.public_key, "eu-1", ("shop",))


def with_tunnel(*apps: str) -> TunnelHandover:
    """Return the handover of a gateway with a tunnel from a host that announces `apps`."""
    description = Description("http://127.0.0.1:8080", apps, IDENTITY.public_key, 100, "", "")
    announcement = Message(MessageKind.ANNOUNCE, "gpu-7", 1, 1, 0, description)
    greeting = Greeting("eu-1", "0123456789abcdef", "A" * 43)
    data = encode_handshake(announcement, greeting, IDENTITY, None)
    hosts = TunneledHosts(2.0, 300.0)
    hosts.add_tunnel(("r1", 1), read_handshake(data, len(data)), GRANT, time.monotonic())
    hosts.changes()
    return TunnelHandover(hosts, Mock())


def test_the_next_generation_expects_a_host_for_its_granted_apps_only() -> None:
    state = json.loads(json.dumps(with_tunnel("shop", "bank").state()))
    hosts, grant_of = TunneledHosts(2.0, 300.0), Mock(return_value=GRANT)
    TunnelHandover(hosts, grant_of).expect(state)
    assert hosts.is_expected("gpu-7")
    assert grant_of.call_args.args[1] == ("shop",)


def test_a_host_that_may_serve_nothing_is_not_handed_over() -> None:
    assert with_tunnel("bank").state() == {"dialled": [], "agents": [], "waited": {}, "leaving": {}}


def hand_over(previous: TunnelHandover) -> tuple[TunnelHandover, TunneledHosts]:
    """Return the next generation, to which no host connects."""
    state = json.loads(json.dumps(previous.state()))
    hosts = TunneledHosts(2.0, 300.0)
    successor = TunnelHandover(hosts, Mock(return_value=GRANT))
    successor.expect(state)
    return successor, hosts


def test_handovers_do_not_hide_a_dead_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monotonic = Mock(return_value=100.0)
    monkeypatch.setattr(handover, "time", Mock(monotonic=monotonic))
    second, hosts = hand_over(with_tunnel("shop"))
    assert not hosts.disconnected({}, set(), 107.0)
    assert hosts.disconnected({}, set(), 108.0) == {"gpu-7"}

    monotonic.return_value = 110.0
    _, hosts = hand_over(second)
    assert hosts.is_expected("gpu-7")
    assert hosts.disconnected({}, set(), 110.0) == {"gpu-7"}

    now = 100.0 + HANDOVER_SECONDS
    hosts.tick(lambda _: GRANT, now)
    monitor = HostMonitor("eu-1", Mock(spec=EventLog))
    monitor.apply_changes(*hosts.changes())
    (finding,) = monitor.faults(skewed=())
    assert (finding.facts["hosts"], finding.facts["why"]) == ("gpu-7", "tunnels_lost")


def test_a_host_that_shuts_down_during_handovers_has_left() -> None:
    first = with_tunnel("shop")
    (tunnel,) = first._hosts.tunnels("gpu-7")
    first._hosts.mark_draining(tunnel)
    _, hosts = hand_over(hand_over(first)[0])
    assert hosts.is_expected("gpu-7")
    hosts.tick(lambda _: GRANT, time.monotonic() + HANDOVER_SECONDS)
    assert [record.reason for record in hosts.records()] == ["left"]


def test_successors_are_advertised_only_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    monotonic = Mock(return_value=100.0)
    monkeypatch.setattr(handover, "time", Mock(monotonic=monotonic))
    tunnels, successors = with_tunnel("shop"), [TunnelReplica("r2", "")]
    tunnels.announce(successors)
    assert tunnels.successors == successors
    monotonic.return_value += HANDOVER_SECONDS
    assert not tunnels.successors
