"""Connections whose requests are refused wait for their turn, behind all other clients."""

import signal
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.base.errors import Reason
from smartgw.transport.client_address import ClientAddress
from smartgw.transport.downstream.listener import slows_connection
from tests.support.clients.http2 import Http2Client
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.processes.process_logs import read_json_log

CONNECTIONS = 60
UNKNOWN = "unknown.example"

Send = Callable[[str], Callable[[], int]]
"""Sends a request for a target, and returns a function that reads the response's status."""


def connect_http1(stack: ExitStack, gateway: Gateway, hostname: str) -> Send:
    client = stack.enter_context(gateway.downstream())

    def send(target: str) -> Callable[[], int]:
        client.send(f"GET {target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        return lambda: client.read_response().status

    return send


def connect_http2(stack: ExitStack, gateway: Gateway, hostname: str) -> Send:
    client = stack.enter_context(Http2Client(gateway, hostname))

    def status(stream_id: int) -> int:
        return client.read_response(stream_id).status

    return lambda target: partial(status, client.request(target))


@pytest.mark.parametrize("connect", [connect_http1, connect_http2])
def test_retries_of_refused_requests_do_not_delay_another_client(
    cluster: Cluster, tmp_path: Path, connect: Callable[[ExitStack, Gateway, str], Send]
) -> None:
    log = tmp_path / "access.log"
    with ExitStack() as stack:
        gateway = cluster.gateway(
            {"rate_limits": {"unknown_hostname_requests": 1}, "log": {"access": str(log)}}
        )
        stack.callback(gateway.stop)
        assert gateway.request(UNKNOWN).status == 404
        flood = [connect(stack, gateway, UNKNOWN) for _ in range(CONNECTIONS)]
        other = connect(stack, gateway, UNKNOWN)
        for _ in range(2):  # in HTTP/2, acknowledging the SETTINGS uses up the first turn
            assert {send("/first")() for send in flood} == {429}
        # All requests are in the socket buffers before the gateway reads any of them.
        gateway.signal(signal.SIGSTOP)
        try:
            responses = [send("/retry") for send in flood] + [other("/other")]
        finally:
            gateway.signal(signal.SIGCONT)
        assert {read() for read in responses} == {429}

        def order() -> list[str]:
            targets = [entry["uri"] for entry in read_json_log(log)]
            return [target for target in targets if target in ("/retry", "/other")]

        wait_until(lambda: len(order()) == len(responses))
        assert order().index("/other") < CONNECTIONS // 2


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("trusted", True),
        ("cdn", True),
        ("verified_peer", True),
        ("edge", [ip_network("10.0.0.0/8")]),
    ],
)
def test_a_connection_that_clients_share_is_not_slowed(kind: str, value: object) -> None:
    address = ClientAddress(Mock(), Mock(), b"http")
    exchange = Mock(reason=Reason.RATE_LIMITED, downstream=Mock(client_address=address))
    assert slows_connection(exchange)
    setattr(address, kind, value)
    assert not slows_connection(exchange)


def test_pipelined_requests_are_answered_after_a_refusal(cluster: Cluster) -> None:
    with ExitStack() as stack:
        gateway = cluster.gateway({"rate_limits": {"unknown_hostname_requests": 1}})
        stack.callback(gateway.stop)
        client = stack.enter_context(gateway.downstream())
        client.send(f"GET / HTTP/1.1\r\nHost: {UNKNOWN}\r\n\r\n".encode() * 40)
        assert [client.read_response().status for _ in range(40)] == [404] + [429] * 39
