"""A raw peer gateway that opens peer connections and sends valid or invalid forward tokens.

It uses the handshake and tokens of routing/clusters/ but none of the data path, so a test can
alter anything between signing and sending.
"""

import json
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from smartgw.routing.clusters.forward_tokens import ForwardToken, Keyring, PairKey, TokenSigner
from smartgw.routing.clusters.peer_hello import PATH, HelloResult, finish, hello
from smartgw.telemetry.labels import TokenFault, TokenKind
from smartgw_hosts import pinned_tls
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol.identity import Identity
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import identity_of

HELLO_NONCE = bytes(range(16))


def sign(
    key: PairKey, token: ForwardToken, method: bytes, authority: bytes, target: bytes, nonce: bytes
) -> bytes:
    """Return the value of `x-smartgw-forward` for a token.

    Raises ValueError if the key belongs to other clusters, or as `TokenSigner.seal` does.
    """
    if token.sender != key.sender or token.audience != key.receiver:
        raise ValueError("mark: not of the clusters whose key this is")
    return TokenSigner(key, nonce).seal(
        token.kind,
        token.scheme,
        token.directory_hash,
        token.client,
        token.app_id,
        token.time_ms,
        token.remaining_ms,
        token.counter,
        method,
        authority,
        target,
        token.hosts,
        token.consumer,
        token.inside,
        token.owner_epoch,
    )


def cluster_key(cluster_id: str) -> Identity:
    """Return a test cluster's identity. `seed_file(path, f"cluster {id}")` writes its seed."""
    return identity_of(f"cluster {cluster_id}")


def entry(
    cluster_id: str, *gateways: str, keys: Sequence[Identity] = (), state: str = "active"
) -> dict[str, Any]:
    """Return a cluster list entry, with the cluster's own key by default."""
    keys = keys or (cluster_key(cluster_id),)
    return {
        "id": cluster_id,
        "gateways": list(gateways),
        "keys": [key.public_key.text for key in keys],
        "state": state,
    }


def list_text(*clusters: dict[str, Any], **switches: bool) -> bytes:
    """Serialize a cluster list as the directory serves it."""
    text = json.dumps({"clusters": clusters, **switches}).encode()
    parse(text, strict=True)
    return text


def write_list(path: Path, *clusters: dict[str, Any], **switches: bool) -> Path:
    """Atomically write a cluster list to a directory file."""
    temp_file = path.with_suffix(".new")
    temp_file.write_bytes(list_text(*clusters, **switches))
    temp_file.replace(path)
    return path


def token_fields(token: ForwardToken | TokenFault) -> dict[str, object] | TokenFault:
    """Return a forward token's fields by name, for comparing or copying it."""
    if isinstance(token, TokenFault):
        return token
    names = ("sender", "audience", "kind", "client", "scheme", "app_id", "directory_hash", "hosts")
    numbers = ("time_ms", "remaining_ms", "counter", "owner_epoch")
    return {name: getattr(token, name) for name in (*names, *numbers, "consumer", "inside")}


def altered_token(token: ForwardToken, **changes: Any) -> ForwardToken:
    """Return a copy of a forward token with some fields replaced."""
    values: Any = token_fields(token)
    return ForwardToken(**(values | changes))


class Forwarder:
    """A peer connection from a gateway of `sender` to a gateway of `receiver`."""

    def __init__(
        self,
        address: tuple[str, int],
        sender: str = "c2",
        receiver: str = "c1",
        *,
        key: Identity | None = None,
        receiver_key: Identity | None = None,
        tls: bool = False,
    ) -> None:
        self.sender = sender
        self.receiver = receiver
        receiver_identity = receiver_key or cluster_key(receiver)
        sender_identity = key or cluster_key(sender)
        self.ring = Keyring(sender, (sender_identity,), {receiver: (receiver_identity.public_key,)})
        self.client = Downstream(address)
        if tls:
            self.client.socket = pinned_tls.pinned_client_context().wrap_socket(self.client.socket)
        self.handshake: HelloResult | None = None
        self.counter = 0
        self._created_at = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.client.close()

    @property
    def tls(self) -> ssl.SSLSocket:
        """The underlying socket of a TLS connection."""
        assert isinstance(self.client.socket, ssl.SSLSocket)
        return self.client.socket

    def send_hello(
        self, value: bytes | None = None, path: bytes = PATH, host: bytes = b"gw"
    ) -> RawResponse:
        """Send the peer hello, or `value` instead of a valid one."""
        if value is None:
            value = hello(self.ring, self.receiver, HELLO_NONCE)
        assert value is not None
        self.client.send(
            b"POST %b HTTP/1.1\r\nHost: %b\r\nx-smartgw-peer-hello: %b\r\nContent-Length: 0\r\n\r\n"
            % (path, host, value)
        )
        return self.client.read_response("POST")

    def open(self) -> Self:
        """Complete the handshake, and fail the test if the gateway does not authenticate itself."""
        response = self.send_hello()
        assert response.status == 200, response
        assert len(response.body) >= 1_400, "the response must fill a packet"
        handshake = finish(response.body.strip(), self.ring, self.receiver, HELLO_NONCE)
        assert isinstance(handshake, HelloResult), handshake
        self.handshake = handshake
        self._created_at = time.monotonic()
        return self

    def next_token(self, app_id: str, **changes: Any) -> ForwardToken:
        """Return the next valid forward token, with `changes` applied."""
        assert self.handshake is not None
        self.counter += 1
        next_token = ForwardToken(
            sender=self.sender,
            audience=self.receiver,
            kind=TokenKind.AFFINITY,
            client="203.0.113.9",
            scheme=b"https",
            app_id=app_id,
            directory_hash="0123456789abcdef",
            time_ms=self.handshake.time_ms + int((time.monotonic() - self._created_at) * 1000),
            remaining_ms=20_000,
            counter=self.counter,
        )
        return altered_token(next_token, **changes)

    def token_header(
        self,
        token: ForwardToken,
        hostname: str,
        target: str = "/",
        method: str = "GET",
        nonce: bytes | None = None,
    ) -> bytes:
        """Return the header value that binds a forward token to this request."""
        assert self.handshake is not None
        return sign(
            self.handshake.key,
            token,
            method.encode(),
            hostname.encode(),
            target.encode(),
            self.handshake.nonce if nonce is None else nonce,
        )

    def send(
        self,
        value: bytes | None,
        hostname: str,
        target: str = "/",
        method: str = "GET",
        *headers: str,
        body: bytes = b"",
    ) -> None:
        """Send a request with the forward token as its first header, as a gateway does."""
        token_lines = (
            [] if value is None else [b"x-smartgw-forward: " + value, b"X-Request-Id: fw-1"]
        )
        lines = [f"{method} {target} HTTP/1.1".encode(), *token_lines, f"Host: {hostname}".encode()]
        lines += [header.encode("latin1") for header in headers]
        lines.append(b"Via: 1.1 " + self.sender.encode())
        if body or method in ("POST", "PUT"):
            lines.append(b"Content-Length: %d" % len(body))
        self.client.send(b"\r\n".join(lines), b"\r\n\r\n", body)

    def forward(
        self, app_id: str, hostname: str, target: str = "/", method: str = "GET", **changes: Any
    ) -> RawResponse:
        """Send a request with a valid forward token, apply `changes`, and return the response."""
        mark = self.next_token(app_id, **changes)
        self.send(self.token_header(mark, hostname, target, method), hostname, target, method)
        return self.client.read_response(method)
