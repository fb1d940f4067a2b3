"""Clients and the gateway's monitor with several NATS servers, some of which fail."""

import asyncio
import socket

import pytest

from smartgw.control.health.nats_monitor import NatsMonitor
from smartgw.settings.gateway import Settings
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.nats_client.client import AVOID_SECONDS, NatsClient, dial_order
from smartgw_hosts.nats_client.connection import NatsAddress
from tests.support.gateways.gateway import identity_of
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import until


def test_recent_failures_are_dialed_last() -> None:
    a, b, c = (NatsAddress.parse(f"nats://{name}") for name in "abc")
    failed_at = {str(a): 100.0, str(b): 90.0}
    assert dial_order([a, b, c, a], failed_at, 101.0) == [c, b, a]
    assert dial_order([a, b, c], failed_at, 101.0 + AVOID_SECONDS) == [a, b, c]


async def test_a_silent_server_does_not_hold_up_the_next_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with Nats() as server:
            urls = [f"nats://127.0.0.1:{silent.getsockname()[1]}", server.url]
            nats_client = NatsClient(urls, name="test", timeout=4.0)
            await nats_client.start()
            try:
                await asyncio.wait_for(nats_client.wait_connected(), WAIT_TIMEOUT)
                assert nats_client.addresses[0] not in nats_client.dial_errors, (
                    "it waited for the first dial to fail"
                )
            finally:
                await nats_client.stop()


async def test_a_leave_is_repeated_through_another_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw_hosts.agent.LEAVE_TIMEOUT", 6.0)
    async with Nats("server_name: a") as first, Nats("server_name: b") as second:
        leave_subjects: list[str] = []
        listener = NatsClient([second.url], name="listener")
        listener.subscribe(
            "smartgw.c1.host.h1.leave", lambda subject, _: leave_subjects.append(subject)
        )
        await listener.start()
        agent = HostAgent(
            cluster="c1",
            host_id="h1",
            identity=identity_of("h1"),
            address="http://127.0.0.1:1",
            apps=["shop"],
            nats_servers=[first.url, second.url],
        )
        try:
            async with agent:
                await until(lambda: listener.connected and agent.nats_connected)
                first.freeze()
            await until(lambda: leave_subjects)
        finally:
            await listener.stop()
        # A gateway that missed the message finds out with its next challenge.
        monkeypatch.setattr("smartgw_hosts.agent.LEAVE_TIMEOUT", 0.0)
        assert agent.addresses() == ()


@pytest.mark.parametrize("denied", ["publish", "subscribe"])
async def test_the_monitor_names_a_killed_server_without_its_permission(
    denied: str, caplog: pytest.LogCaptureFixture
) -> None:
    user = f'{{ user: gw, password: pw, permissions: {{ {denied}: {{ deny: "_INBOX.>" }} }} }}'
    users = f"no_auth_user: gw\nauthorization {{ users: [{user}] }}"
    async with Nats(f"server_name: a\n{users}") as a, Nats(f"server_name: b\n{users}") as b:
        servers = [a.url, b.url]
        settings = Settings.model_validate(
            {
                "cluster": "c1",
                "gateway": "gw",
                "base_domains": ["apps.test"],
                "host_networks": ["127.0.0.0/8"],
                "nats": {"servers": servers},
            }
        )
        monitor = NatsMonitor(settings)
        nats_client = monitor.connection("test", lambda connected: None)
        await nats_client.start()
        monitor.start(nats_client, None)

        def states() -> dict[str, str]:
            return {server["name"]: server["state"] for server in monitor.status()["servers"]}

        try:
            await until(lambda: "only detected through bucket replicas" in caplog.text)
            await until(lambda: states() == {"a": "up", "b": "up"})
            assert not monitor.degraded()
            b.kill()
            await until(lambda: "connection refused" in str(list(monitor.findings())))
            assert states() == {"a": "up", "b": "unreachable"}
            assert monitor.degraded()
        finally:
            await monitor.stop()
            await nats_client.stop()
