"""Gateway errors reveal nothing about the host that failed."""

from collections.abc import Callable

import pytest

from smartgw_hosts.protocol.challenge import ChallengeResponder
from tests.support.apps.upstreams import HANDSHAKE, Connection, Request, Script, per_request, serve
from tests.support.gateways.gateway import Gateway, Host, MakeHost, identity_of

HOST_SECRET = b"host-only-words"


def refuse_connections(host: Host) -> None:
    """Stop listening, so that connections are refused."""
    host.upstream.kill()


def close_connections(host: Host) -> None:
    """Close each connection before verification."""
    host.upstream.kill()
    host.upstream.script = Connection.close
    host.upstream.listen()


def sign_with_wrong_key(host: Host) -> None:
    """Sign challenges with the wrong key."""
    host.upstream.kill()
    cluster_id, other = host.cluster.cluster_id, identity_of("another")
    host.upstream.responder = ChallengeResponder(
        other, host.host_id, cluster_id, lambda: {host.address}
    )
    host.upstream.listen()


def fail_challenge(host: Host) -> None:
    """Answer the challenge with arbitrary text."""
    host.upstream.kill()
    host.upstream.responder = None
    host.upstream.script = raw_response_script(
        b"HTTP/1.1 418 " + HOST_SECRET + b"\r\nContent-Length: 15\r\n\r\n" + HOST_SECRET
    )
    host.upstream.listen()


def raw_response_script(raw: bytes) -> Script:
    """Return a script that sends the given bytes and closes the connection."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.send(raw)
        raise EOFError

    return per_request(script)


def respond_with(raw: bytes) -> Callable[[Host], None]:
    """Pass verification, then respond with the given bytes."""

    def fail(host: Host) -> None:
        host.upstream.script = raw_response_script(raw)
        host.upstream.kill()
        host.upstream.listen()

    return fail


@pytest.mark.parametrize(
    "fail",
    [
        refuse_connections,
        close_connections,
        sign_with_wrong_key,
        fail_challenge,
        respond_with(b""),
        respond_with(HOST_SECRET + b" 200 OK\r\n\r\n"),
        respond_with(b"HTTP/1.1 200 OK\r\n" + HOST_SECRET + b"\r\n\r\n"),
        respond_with(b"HTTP/1.1 200 OK\r\nContent-Length: " + HOST_SECRET + b"\r\n\r\n"),
        respond_with(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: " + HOST_SECRET + b"\r\n\r\n"),
        respond_with(b"HTTP/1.1 101 " + HOST_SECRET + b"\r\nUpgrade: " + HOST_SECRET + b"\r\n\r\n"),
    ],
)
@pytest.mark.parametrize("accept", ["application/json", "text/html"])
def test_errors_reveal_nothing_about_the_host(
    gateway: Gateway, make_host: MakeHost, fail: Callable[[Host], None], accept: str
) -> None:
    """A gateway error states only the kind of failure. The host's address, id, key and output
    appear only in the host's status.
    """
    host = make_host(serve)
    fail(host)
    with gateway.downstream() as client:
        fields = f"\r\nAccept: {accept}\r\n\r\n"
        client.send(
            HANDSHAKE.format(hostname=host.hostname).replace("\r\n\r\n", fields, 1).encode()
        )
        answer = client.read_response()
    assert answer.status in (502, 503)
    response_bytes = (answer.head + answer.body).lower()
    key = host.identity.public_key
    for secret in (
        *(HOST_SECRET, host.address.encode(), str(host.upstream.port).encode(), b"127.0.0.1"),
        *(host.host_id.encode(), key.key_id.encode(), key.text.encode().lower()),
    ):
        assert secret not in response_bytes
