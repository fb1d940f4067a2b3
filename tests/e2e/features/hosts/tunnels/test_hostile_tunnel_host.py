"""An enrolled host that abuses its tunnel harms only its own app."""

import contextlib
from collections.abc import Callable, Iterator

import pytest

from tests.support.gateways.gateway import Cluster, Gateway
from tests.support.hosts.raw_tunnel_host import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    PUSH_PROMISE,
    SETTINGS,
    WINDOW_UPDATE,
    RawHost,
    block,
    frame,
    response,
)
from tests.support.hosts.tunnel_hosts import TunneledHost, tunneled_host


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway()
    yield instance
    instance.stop()


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster, gateway: Gateway) -> Iterator[TunneledHost]:
    with tunneled_host(cluster, gateway) as host:
        yield host


ATTACKS: dict[str, Callable[[int], bytes]] = {
    "pings": lambda _: frame(PING, 0, 0, bytes(8)) * 20_000,
    "unrequested pongs": lambda _: frame(PING, 1, 0, bytes(8)) * 20_000,
    "settings": lambda _: frame(SETTINGS, 0, 0) * 20_000,
    "window updates": lambda _: frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1") * 20_000,
    "unknown frames": lambda _: frame(0xEE, 0, 0) * 50_000,
    "continuations": lambda stream: (
        frame(HEADERS, 0, stream, block()) + frame(CONTINUATION, 0, stream) * 20_000
    ),
    "header bomb": lambda stream: response(stream, *[("x", "y" * 4_000)] * 8_000),
    "interim responses": lambda stream: frame(HEADERS, END_HEADERS, stream, b"\x08\x03103") * 1_000,
    "server push": lambda stream: frame(PUSH_PROMISE, END_HEADERS, stream, b"\0\0\0\2\x82"),
    "response splitting": lambda stream: response(stream, ("x", "1\r\nSet-Cookie: a=b")),
    "transfer-encoding": lambda stream: response(stream, ("transfer-encoding", "chunked")),
    "body before head": lambda stream: frame(DATA, END_STREAM, stream, b"x"),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_hostile_frames_fail_only_the_hosts_own_request(
    cluster: Cluster, gateway: Gateway, neighbor: TunneledHost, attack: str
) -> None:
    host = RawHost(cluster, gateway)
    with host.tunnel, gateway.downstream() as client:
        client.send(f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        frames = ATTACKS[attack](host.next_request())
        with contextlib.suppress(ConnectionError):  # the gateway may hang up in the middle
            host.tunnel.send(frames)
        while (status := client.head().status) < 200:
            pass
    assert status == 502
    assert gateway.request(neighbor.hostname).status == 200
    assert "Traceback" not in gateway.log()


def test_a_host_cannot_set_the_gateways_own_response_headers(
    cluster: Cluster, gateway: Gateway
) -> None:
    names = ("x-smartgw-answer", "x-smartgw-output-cap", "x-failover-cluster", "x-request-id")
    host = RawHost(cluster, gateway)
    with host.tunnel, gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        host.tunnel.send(response(host.next_request(), *((name, "forged") for name in names)))
        answer = client.head()
    assert answer.status == 200
    assert [name for name in names if b"forged" in answer.header_values(name)] == []
