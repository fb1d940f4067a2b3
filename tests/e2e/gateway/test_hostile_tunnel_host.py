"""An enrolled host that abuses its tunnel harms only its own app (contract 13.10, 13.12)."""

import contextlib
import struct
from collections.abc import Callable, Iterator

import hpack
import pytest

from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tunnel.opening import PATH, PROTOCOL, encode_opening, read_greeting
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, identity_of, wait_until
from tests.support.tunnel_hosts import TunnelledHost, tunnelled

DATA, HEADERS, SETTINGS, PUSH_PROMISE, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 4, 5, 6, 8, 9
END_STREAM, END_HEADERS = 1, 4
PREFACE_BYTES = 24


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + payload


def block(*headers: tuple[str, str]) -> bytes:
    return bytes(hpack.Encoder().encode([(":status", "200"), *headers], huffman=False))


def response(stream: int, *headers: tuple[str, str]) -> bytes:
    return frame(HEADERS, END_STREAM | END_HEADERS, stream, block(*headers))


class RawHost:
    """Opens a tunnel with a valid key, and then leaves every frame to the test."""

    def __init__(self, cluster: Cluster, gateway: Gateway) -> None:
        host_id, app = cluster.new_host_id(), cluster.new_app()
        self.hostname = f"{app}.{BASE_DOMAIN}"
        self.tunnel = tunnel = gateway.downstream()
        tunnel.send(b"GET %b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % PATH)
        greeting = read_greeting(tunnel.answer().body)
        identity = identity_of(host_id)
        described = Description("http://127.0.0.1:1", (app,), identity.public_key, 100, "", "")
        message = Message(MessageKind.ANNOUNCE, host_id, 1, 1, 0, described)
        opening = encode_opening(message, greeting, identity)
        tunnel.send(
            b"POST %b HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: %b\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (PATH, PROTOCOL, len(opening), opening)
        )
        assert tunnel.head().status == 101
        self._read(PREFACE_BYTES)
        tunnel.send(frame(SETTINGS, 0, 0))
        tunnel.send(response(self.next_request()))  # the list of gateway processes
        wait_until(lambda: gateway.state(host_id) == "healthy")
        gateway.in_table()

    def _read(self, size: int) -> bytes:
        while len(self.tunnel.buffer) < size:
            assert self.tunnel.receive()
        data = bytes(self.tunnel.buffer[:size])
        del self.tunnel.buffer[:size]
        return data

    def next_request(self) -> int:
        """Return the stream id of the next request."""
        while True:
            size = int.from_bytes(self._read(3), "big")
            kind, _, stream = struct.unpack("!BBI", self._read(6))
            self._read(size)
            if kind == HEADERS:
                return int(stream)


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    made = cluster.gateway()
    yield made
    made.stop()


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster, gateway: Gateway) -> Iterator[TunnelledHost]:
    with tunnelled(cluster, gateway) as host:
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
    cluster: Cluster, gateway: Gateway, neighbor: TunnelledHost, attack: str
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
    assert gateway.ask(neighbor.hostname).status == 200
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
    assert [name for name in names if b"forged" in answer.all(name)] == []
