"""A host that opens a tunnel and lets the test write its HTTP/2 frames."""

import struct

import hpack

from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tunnel.handshake import PATH, PROTOCOL, encode_handshake, read_greeting
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, identity_of, wait_until

DATA, HEADERS, SETTINGS, PUSH_PROMISE, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 4, 5, 6, 8, 9
RST_STREAM = 3
GOAWAY = 7
END_STREAM, END_HEADERS = 1, 4
PREFACE_BYTES = 24
MAX_FRAME_BYTES = 16_384


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Return an HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + payload


def block(*headers: tuple[str, str]) -> bytes:
    """Return the header block of a 200 response."""
    return bytes(hpack.Encoder().encode([(":status", "200"), *headers], huffman=False))


def response(stream: int, *headers: tuple[str, str]) -> bytes:
    """Return a complete 200 response without a body."""
    return frame(HEADERS, END_STREAM | END_HEADERS, stream, block(*headers))


class RawTunnel:
    """Opens a tunnel with a valid key, and then lets the test read and write raw frames."""

    def __init__(
        self, tunnel: Downstream, host_id: str, apps: tuple[str, ...], *, agent: bool = False
    ) -> None:
        self.tunnel = tunnel
        tunnel.send(b"GET %b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % PATH)
        greeting = read_greeting(tunnel.read_response().body)
        identity = identity_of(host_id)
        key = identity.public_key
        description = Description("http://127.0.0.1:1", apps, key, 100, "", "", agent=agent)
        message = Message(MessageKind.ANNOUNCE, host_id, 1, 1, 0, description)
        handshake = encode_handshake(message, greeting, identity)
        tunnel.send(
            b"POST %b HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: %b\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (PATH, PROTOCOL, len(handshake), handshake)
        )
        assert tunnel.head().status == 101
        self._read(PREFACE_BYTES)
        tunnel.send(frame(SETTINGS, 0, 0))
        tunnel.send(response(self.next_request()))  # Respond to the gateway's list of replicas.

    def is_open(self) -> bool:
        """Return whether the gateway answers a PING."""
        try:
            self.tunnel.send(frame(PING, 0, 0, bytes(8)))
            self.next_frame(PING)
        except ConnectionError:
            return False
        return True

    def begin_inventory(self, size: int) -> None:
        """Answer an agent's poll with at least `size` bytes, and leave the response unfinished."""
        stream = self.next_request()
        self.tunnel.send(frame(HEADERS, END_HEADERS, stream, block()))
        for _ in range(0, size, 2 * MAX_FRAME_BYTES):
            self.tunnel.send(2 * frame(DATA, 0, stream, bytes(MAX_FRAME_BYTES)))
            while self.next_frame(WINDOW_UPDATE) != stream:
                pass

    def _read(self, size: int) -> bytes:
        while len(self.tunnel.buffer) < size:
            if not self.tunnel.receive():
                raise ConnectionError("the gateway has closed the tunnel")
        data = bytes(self.tunnel.buffer[:size])
        del self.tunnel.buffer[:size]
        return data

    def next_request(self) -> int:
        """Return the stream id of the next request."""
        return self.next_frame(HEADERS)

    def next_frame(self, frame_type: int) -> int:
        """Skip to the next frame of a type, and return its stream id."""
        while True:
            size = int.from_bytes(self._read(3), "big")
            kind, _, stream = struct.unpack("!BBI", self._read(6))
            self._read(size)
            if kind == frame_type:
                return int(stream)


class RawHost(RawTunnel):
    """A new host of a new app, whose only tunnel is ready for requests."""

    def __init__(self, cluster: Cluster, gateway: Gateway) -> None:
        host_id, self.app = cluster.new_host_id(), cluster.new_app()
        self.hostname = f"{self.app}.{BASE_DOMAIN}"
        super().__init__(gateway.downstream(), host_id, (self.app,))
        wait_until(lambda: gateway.state(host_id) == "healthy")
        gateway.wait_for_routing_table()
