"""Tests the states of tunnel hosts without real connections."""

from dataclasses import replace

import pytest

from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.registry.grants import Grant
from smartgw.features.hosts.registry.records import HostState
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, RejectionReason
from smartgw_hosts.tunnel.handshake import HandshakeRefused, TunnelHandshake

KEY = Identity.from_seed(b"7" * 32).public_key
GRANT = Enrollment("gpu-7", KEY, "eu-1", ("shop",))


def handshake(boot: int = 5, sequence: int = 1, *, ready: bool = True) -> TunnelHandshake:
    description = Description("https://gw.example:8443", ("shop", "bank"), KEY, 100, "", "1", ready)
    claims = Message(MessageKind.ANNOUNCE, "gpu-7", boot, sequence, 0, description)
    return TunnelHandshake(claims, description, "eu-1", "", None, 0, b"", b"")


def test_host_outlives_its_last_tunnel_briefly() -> None:
    """A host without tunnels stays healthy for 2 s, becomes `tunnels_lost`, then
    is removed.
    """
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(), GRANT, 10.0)
    hosts.add_tunnel(("b", 1), handshake(sequence=2), GRANT, 10.0)
    ((record,), _) = hosts.changes()
    assert (record.state, record.apps, record.detail) == (HostState.HEALTHY, ("shop",), "2 tunnels")
    assert hosts.count_by_replica(["a", "c"]) == {"a": 1, "c": 0}
    hosts.remove_tunnel(("b", 1), "drained", 20.0)
    hosts.remove_replica("a", 20.0)
    hosts.tick(lambda *_: GRANT, 21.9)
    assert [entry.state for entry in hosts.records()] == [HostState.HEALTHY]
    hosts.tick(lambda *_: GRANT, 22.0)
    assert [entry.reason for entry in hosts.changes()[0]] == ["tunnels_lost"]
    hosts.tick(lambda *_: GRANT, 320.0)
    assert hosts.changes() == ([], ["gpu-7"])


def test_only_a_responding_worker_with_a_tunnel_keeps_a_lost_host_connected() -> None:
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(), GRANT, 1.0)
    hosts.add_tunnel(("b", 1), handshake(), GRANT, 1.0)
    lost = {"gpu-7"}
    assert not hosts.disconnected({"a": lost, "b": set()}, set(), 5.0)
    assert not hosts.disconnected({"a": set()}, set(), 5.0)  # b is frozen
    assert hosts.disconnected({"a": lost}, set(), 5.0) == lost
    hosts.remove_replica("b", 2.0)
    assert not hosts.disconnected({"a": set(), "new": lost}, set(), 5.0)
    assert hosts.disconnected({"a": lost, "new": set()}, set(), 5.0) == lost
    hosts.remove_tunnel(("a", 1), "lost", 3.0)
    assert hosts.disconnected({"a": set(), "new": set()}, lost, 5.0) == lost
    hosts.add_tunnel(("new", 1), handshake(), GRANT, 4.0)
    assert not hosts.disconnected({"a": lost, "new": set()}, lost, 5.0)


def test_newest_handshake_wins() -> None:
    """Handshakes are ordered by boot and sequence, not by arrival."""
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(5, 9, ready=False), GRANT, 1.0)
    hosts.add_tunnel(("a", 2), handshake(5, 8), GRANT, 1.0)
    assert [entry.reason for entry in hosts.records()] == ["app_unreachable"]
    hosts.add_tunnel(("a", 3), handshake(6, 1), GRANT, 1.0)
    assert [entry.reason for entry in hosts.records()] == ["verified"]
    assert hosts.boots == {"gpu-7": 6}


def test_a_waiting_copy_does_not_replace_a_restarted_original() -> None:
    """A container on a cloned machine cannot tell that it is a copy, so it is just as senior."""

    def started(machine: str, boot: int, *, standby: bool = False) -> TunnelHandshake:
        plain = handshake(boot)
        description = replace(plain.description, machine=machine, machine_since=1)
        claims = replace(plain.claims, description=description)
        return replace(plain, claims=claims, description=description, standby=standby)

    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), started("original", 3), GRANT, 1.0)
    with pytest.raises(HandshakeRefused, match="another machine"):
        hosts.refuse_if_id_is_held(started("copy", 2, standby=True), "", 60.0)
    hosts.remove_tunnel(("a", 1), "drained", 60.0)
    hosts.refuse_if_id_is_held(started("copy", 2, standby=True), "", 70.0)


def test_enrollment_changes_apply_to_tunnel_hosts() -> None:
    """A revoked or rekeyed enrollment stops traffic at the next check."""
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(), GRANT, 1.0)
    other = replace(GRANT, key=Identity.from_seed(b"8" * 32).public_key)
    for grant, reason in (
        (RejectionReason.EXPIRED_ENROLLMENT, "expired_enrollment"),
        (GRANT, "verified"),
        (other, "key_changed"),
    ):

        def find_grant(host_id: str, grant: Grant = grant) -> Grant:
            return grant

        hosts.invalidate("gpu-7")
        hosts.tick(find_grant, 2.0)
        assert [entry.reason for entry in hosts.records()] == [reason]


def test_host_id_uses_one_transport_at_a_time() -> None:
    """A process announced on NATS replaces an older tunneled process."""
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(), GRANT, 1.0)
    (record,) = hosts.records()
    assert not hosts.yield_to(record)
    assert not hosts.yield_to(replace(record, boot=6, state=HostState.PROVISIONAL))
    assert hosts.yield_to(replace(record, boot=6))
    hosts.remove_tunnel(("a", 1), "lost", 2.0)
    assert hosts.records() == []


def test_a_boot_counts_only_while_it_has_tunnels() -> None:
    """A host can return with a reset clock, or after an impostor with a higher boot ID."""
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    hosts.add_tunnel(("a", 1), handshake(9, ready=False), GRANT, 1.0)
    hosts.remove_tunnel(("a", 1), "lost", 2.0)
    hosts.add_tunnel(("a", 2), handshake(5), GRANT, 3.0)
    assert hosts.boots == {"gpu-7": 5}
    assert [entry.reason for entry in hosts.records()] == ["verified"]
