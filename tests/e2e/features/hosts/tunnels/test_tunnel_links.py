"""Tunnels whose link falls silent or breaks, and what the gateway shows about a link."""

import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from smartgw.cli.main import main
from smartgw_hosts.tunnel import agent, connection
from tests.support.apps.upstreams import per_request
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.raw_tunnel_host import PING, RawHost, frame, response
from tests.support.hosts.tunnel_hosts import tunneled_host

WAITS = "smartgw_restart_waits_total"


@pytest.fixture
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway({"upstream": {"probe_after": 0.2, "challenge_timeout": 0.3}})
    yield instance
    instance.stop()


def test_requests_wait_unsent_until_a_silent_host_answers(
    cluster: Cluster, gateway: Gateway
) -> None:
    host = RawHost(cluster, gateway)
    with host.tunnel, ExitStack() as stack:

        def send(method: str) -> Downstream:
            client = stack.enter_context(gateway.downstream())
            client.send(f"{method} / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            return client

        def is_held_back() -> bool:
            clients.append(send("GET"))
            return metric(gateway, WAITS) > before

        before, clients = metric(gateway, WAITS), [send("GET")]
        wait_until(is_held_back)
        # Once a request is held back, all later ones are, so only the write can move the count.
        in_flight = "smartgw_requests_in_flight"
        wait_until(lambda: metric(gateway, in_flight) == len(clients))
        waiting = metric(gateway, WAITS)
        clients.append(send("POST"))
        wait_until(lambda: metric(gateway, WAITS) == waiting + 1)

        host.tunnel.send(frame(PING, 0, 0, bytes(8)))
        for _ in clients:
            host.tunnel.send(response(host.next_request()))
        assert {client.head().status for client in clients} == {200}


def test_a_waiting_write_goes_to_a_host_that_joins(cluster: Cluster, gateway: Gateway) -> None:
    host = RawHost(cluster, gateway)
    with host.tunnel, ExitStack() as stack:
        before = metric(gateway, WAITS)
        clients = []

        def is_held_back() -> bool:
            clients.append(stack.enter_context(gateway.downstream()))
            clients[-1].send(f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            return metric(gateway, WAITS) > before

        wait_until(is_held_back)
        stack.enter_context(tunneled_host(cluster, gateway, app=host.app))
        assert clients[-1].read_response().status == 200


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the counters")
def test_hosts_show_has_the_numbers_of_both_ends(
    cluster: Cluster,
    gateway: Gateway,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(connection, "PING_SECONDS", 0.5)
    script = per_request(lambda app, _: app.reply(bytes(10_000_000)))
    with tunneled_host(cluster, gateway, script=script) as host:
        assert gateway.request(host.hostname).status == 200

        def is_measured() -> bool:
            sender = gateway.host_record(host.host_id)["tunnels"][0]["from_host"]
            return sender is not None and sender["retransmitted"] is not None

        wait_until(is_measured)
        endpoint = f"127.0.0.1:{gateway.internal_port}"
        assert main(["hosts", "show", host.host_id, "--endpoint", endpoint]) == 0
    output = capsys.readouterr().out
    assert "\nconnection       tunnel\n" in output
    assert output.count("\ntunnel ") == 1
    shown = " ".join(output.split())
    downloads, _, uploads = shown.partition("downloads: ")[2].partition("uploads: ")
    assert "% retransmitted" in downloads
    assert uploads


@pytest.mark.extended
@pytest.mark.parametrize("is_brief", [True, False])
def test_a_host_logs_failed_dials_only_if_an_outage_lasts(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_brief: bool,
) -> None:
    monkeypatch.setattr(agent, "BRIEF_OUTAGE_SECONDS", 600.0 if is_brief else 0.0)
    caplog.set_level(logging.INFO, agent.__name__)
    gateway = cluster.gateway()
    with tunneled_host(cluster, gateway) as host:
        # A dial in progress could fail before the host has noticed the outage.
        wait_until(host.has_stopped_dialing)
        caplog.clear()
        gateway.kill()
        if not is_brief:
            wait_until(lambda: "no tunnel to" in caplog.text)
        gateway.start()
        wait_until(lambda: "has accepted" in caplog.text)
        lines = [record.message for record in caplog.records if record.name == agent.__name__]
    gateway.stop()
    assert lines[0].startswith("lost all tunnels")
    assert ("has accepted" in lines[1]) == is_brief, lines


@pytest.mark.extended
def test_a_host_logs_no_failed_dial_while_its_gateway_stops(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(agent, "BRIEF_OUTAGE_SECONDS", 600.0)
    gateway = cluster.gateway()
    with tunneled_host(cluster, gateway):
        caplog.clear()
        gateway.stop()
        wait_until(lambda: "lost all tunnels" in caplog.text)
    assert "no tunnel to" not in caplog.text


@pytest.mark.extended
def test_a_replaced_process_logs_no_outage(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[agent.TunnelClient] = []
    lost = agent.TunnelClient.lost

    def record(client: agent.TunnelClient, tunnel: connection.TunnelConnection) -> None:
        lost(client, tunnel)
        ended.append(client)

    monkeypatch.setattr(agent.TunnelClient, "lost", record)
    gateway, host_id, app = cluster.gateway(), cluster.new_host_id(), cluster.new_app()
    with (
        tunneled_host(cluster, gateway, app=app, host_id=host_id),
        tunneled_host(cluster, gateway, app=app, host_id=host_id),
    ):
        wait_until(lambda: ended and not ended[0].tunnels)
    gateway.stop()
    assert "lost all tunnels" not in caplog.text
