"""Tests when the gateway closes a silent tunnel. The clock is simulated."""

import struct
from unittest.mock import Mock

import pytest

from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import TUNNEL, WORKER_RECONNECT_SECONDS
from smartgw.transport.upstream.tunnel_pool import TunnelPool
from smartgw_hosts.protocol.identity import Identity
from tests.unit.transport.upstream.test_http2_resets import Wire, start_request


@pytest.mark.parametrize("has_stream", [False, True])
def test_a_tunnel_is_given_up_15_seconds_after_its_last_data(has_stream: bool) -> None:
    """It stays open for longer only if it carries a request."""
    for last_data in range(2, 30):
        wire = Wire()
        wire.now = 1.0
        tunnel = wire.tunnel(0)
        wire.exchange_data()
        wire.server.send_response(1, [(b":status", b"204")], end_stream=True)
        wire.exchange_data()
        if has_stream:
            start_request(tunnel)
        tunnel.on_abandoned = abandoned = Mock()
        while not wire.transport.abort.called:
            wire.now += 1
            if wire.now >= tunnel.deadline:
                tunnel.expire(wire.now)
            if wire.now <= last_data:
                wire.exchange_data()
            is_abandoned = has_stream and wire.now >= last_data + 15
            assert abandoned.call_count == is_abandoned
            assert tunnel.accepts_requests != is_abandoned
        assert wire.now == last_data + (31 if has_stream else 15)


@pytest.mark.parametrize("frozen_seconds", [0, 9])
def test_a_host_is_lost_12_seconds_after_its_last_data_arrived(frozen_seconds: int) -> None:
    """Neither reading the data late nor closing the tunnel gives the host more time."""
    wire = Wire()
    tunnel = wire.tunnel(0)
    pools = Mock(loop=wire.loop, reconnect_seconds=WORKER_RECONNECT_SECONDS, tunnels_due=0.0)
    key = Identity.from_seed(b"7" * 32).public_key
    pool = TunnelPool(pools, HostEntry("gpu-7", TUNNEL, key, weight=1))
    pool.add(tunnel)
    pool.joined(tunnel)
    tcp_info = struct.pack("52xI", frozen_seconds * 1000)
    wire.transport.get_extra_info.return_value.getsockopt.return_value = tcp_info
    wire.now = 100.0 + frozen_seconds
    wire.exchange_data()
    wire.now = 111.9
    assert not pool.is_lost()
    wire.now = 112.0
    assert pool.is_lost()
    pool.remove_client(tunnel)
    assert pool.is_reconnecting()
    assert pool.is_lost()
