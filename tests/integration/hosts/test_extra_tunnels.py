"""A host opens more tunnels to a replica while lost packets slow one down."""

from contextlib import ExitStack, closing, suppress

import pytest

from smartgw_hosts import system
from smartgw_hosts.tunnel import agent
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.tunnels import FakeTunnelGateway, run_tunnel_host

BODY_BYTES = 8 << 20


def app(connection: Connection) -> None:
    while True:
        is_large = connection.head().raw_target == b"/large"
        with suppress(OSError):
            connection.reply(bytes(BODY_BYTES if is_large else 1))


def test_a_backlog_opens_extra_tunnels_which_close_when_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gateway = FakeTunnelGateway()
    hosts: list[agent.TunnelClient] = []
    start = agent.TunnelAgent._start

    async def record_host(host: agent.TunnelAgent) -> None:
        hosts.append(host)
        await start(host)

    monkeypatch.setattr(agent.TunnelAgent, "_start", record_host)
    monkeypatch.setattr(system, "is_slowed_by_loss", lambda _: True)
    monkeypatch.setattr("smartgw_hosts.tunnel.connection._BACKLOG_CHECK_SECONDS", 0.01)
    with (
        closing(Upstream(app)) as upstream,
        run_tunnel_host(gateway, upstream.port),
        ExitStack() as tunnels,
    ):
        (host,) = hosts
        first = tunnels.enter_context(gateway.tunnel())
        # The windows are open, so the unread response fills the socket.
        download = first.request("/large")
        first.h2.increment_flow_control_window(BODY_BYTES)
        first.h2.increment_flow_control_window(BODY_BYTES, download)
        first.flush()
        for _ in range(agent.MAX_TUNNELS_PER_REPLICA - 1):
            extra = tunnels.enter_context(gateway.tunnel())
            assert extra.read_response(extra.request("/")).status == 200
        assert not host._plan.missing()

        # The tunnel with the download stays, and the others are not replaced.
        monkeypatch.setattr(agent, "EXTRA_TUNNEL_SECONDS", 0.0)
        monkeypatch.setattr(agent, "MAX_TUNNELS_PER_REPLICA", 1)
        wait_until(lambda: host.tunnels == 1)
        assert not host._plan.missing()
        assert len(first.read_response(download).body) == BODY_BYTES
