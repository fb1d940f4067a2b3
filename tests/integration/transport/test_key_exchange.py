"""The key exchange groups that clients get from each kind of TLS listener."""

import os
import re
import socket
import ssl
import subprocess
from collections.abc import Callable

import pytest

from smartgw.transport.downstream.certificates import ServerCertificates, ServerTls
from smartgw.transport.downstream.client_hello import has_hello
from smartgw.transport.peer_tls import ClusterTls, placeholder_pem
from smartgw_hosts.pinned_tls import pinned_client_context, unverified_tls
from smartgw_hosts.protocol.identity import Identity
from tests.support.processes.servers import WAIT_TIMEOUT

Accept = Callable[[bytes, ssl.MemoryBIO, ssl.MemoryBIO], ServerTls]
HAS_HYBRID = ssl.OPENSSL_VERSION_INFO >= (3, 5)


@pytest.fixture(params=["site", "cluster"])
def accept(request: pytest.FixtureRequest) -> Accept:
    if request.param == "cluster":
        return ClusterTls(Identity.from_seed(b"1" * 32), "c1").accept
    certificates = ServerCertificates("example.com", lambda name: True, ["http/1.1"])
    certificates.set_placeholder(placeholder_pem(), without_sni=True)
    return certificates.accept


def connect(accept: Accept, *options: str) -> tuple[str, int] | None:
    """Return the group that `openssl s_client` gets and the round trips, or None if refused."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_TIMEOUT)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        command = ["openssl", "s_client", "-msg", "-connect", address, *options]
        # The system may be configured to prefer other groups.
        env = os.environ | {"OPENSSL_CONF": os.devnull}
        with subprocess.Popen(
            command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        ) as client:
            with listener.accept()[0] as sock:
                sock.settimeout(WAIT_TIMEOUT)
                accepted = shake_hands(accept, sock)
            output = client.communicate(timeout=WAIT_TIMEOUT)[0]
    if not accepted:
        return None
    group = re.findall(r"(?:Temp Key|TLS1.3 group): (?:ECDH, )?(\w+)", output)[0]
    return group, output.count("ClientHello")


def shake_hands(accept: Accept, sock: socket.socket) -> bool:
    data = b""
    while not has_hello(data):
        data += sock.recv(65536)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = accept(data, incoming, outgoing)
    while data:
        incoming.write(data)
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            sock.sendall(outgoing.read())
            data = sock.recv(65536)
        except ssl.SSLError:
            break
        else:
            return True
    return False


@pytest.mark.needs("openssl")
def test_default_client_needs_one_round_trip(accept: Accept) -> None:
    assert connect(accept) in (("X25519", 1), ("X25519MLKEM768", 1))


def agree_in_one_round_trip(accept: Accept, context: ssl.SSLContext) -> str | None:
    """Return the group that a client gets. Fails if the server asks for another key share."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    hello = to_server.read()
    to_server.write(hello)
    with pytest.raises(ssl.SSLWantReadError):
        accept(hello, to_server, to_client).do_handshake()
    client.do_handshake()
    return client.group()


def test_hosts_and_peers_get_the_best_group(accept: Accept) -> None:
    expected = "X25519MLKEM768" if HAS_HYBRID else "x25519"
    assert agree_in_one_round_trip(accept, pinned_client_context()) == expected


def test_a_gateway_without_the_hybrid_group_needs_one_round_trip(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("smartgw.transport.peer_tls.CHEAP_GROUPS", "X25519:P-256")
    accept = ClusterTls(Identity.from_seed(b"1" * 32), "c1").accept
    assert agree_in_one_round_trip(accept, pinned_client_context()) == "x25519"


@pytest.mark.skipif(not HAS_HYBRID, reason="needs OpenSSL 3.5")
@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ("*X25519MLKEM768:*X25519", "X25519MLKEM768"),
        ("X25519MLKEM768:*X25519", "x25519"),
        ("*SecP384r1MLKEM1024:*ffdhe2048:*X25519", "x25519"),
    ],
)
def test_a_cheap_key_share_is_used(accept: Accept, groups: str, expected: str) -> None:
    """The `openssl` program may be older than Python's library, so Python is the client."""
    context = unverified_tls()
    context.set_groups(groups)
    assert agree_in_one_round_trip(accept, context) == expected


@pytest.mark.needs("openssl")
@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ("X25519:ffdhe8192", ("X25519", 1)),
        ("P-256:X25519", ("prime256v1", 1)),
        ("ffdhe2048:P-521:P-256", ("prime256v1", 2)),
        ("ffdhe2048:ffdhe8192", None),
        ("P-521:P-384:X448", None),
    ],
)
def test_only_cheap_groups_are_accepted(
    accept: Accept, groups: str, expected: tuple[str, int] | None
) -> None:
    assert connect(accept, "-groups", groups) == expected
