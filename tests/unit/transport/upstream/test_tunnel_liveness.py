"""Tests when the gateway closes a silent tunnel. The clock is simulated."""

import pytest

from tests.unit.transport.upstream.test_http2_resets import Wire, start_request


@pytest.mark.parametrize("has_stream", [False, True])
def test_a_tunnel_is_closed_15_seconds_after_its_last_data(has_stream: bool) -> None:
    for last_data in range(2, 30):
        wire = Wire()
        wire.now = 1.0
        tunnel = wire.tunnel(0)
        wire.exchange_data()
        wire.server.send_response(1, [(b":status", b"204")], end_stream=True)
        wire.exchange_data()
        if has_stream:
            start_request(tunnel)
        while not wire.transport.abort.called:
            wire.now += 1
            if wire.now >= tunnel.deadline:
                tunnel.expire(wire.now)
            if wire.now <= last_data:
                wire.exchange_data()
        assert wire.now == last_data + 15
