"""Receiving forwarded requests: which peers and forward tokens a gateway accepts.

The sender is simulated with raw bytes (tests/support/clients/raw_peer.py). The receiving gateway
and its hosts are real.
"""

import base64
import contextlib
import json
import re
import resource
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from smartgw.base.fair_share import auxiliary_limit
from smartgw.routing.clusters.forward_tokens import KEY_ID_BYTES, TAG_BYTES
from smartgw.routing.clusters.peer_hello import hello
from smartgw.telemetry.labels import TokenKind
from smartgw_hosts import pinned_tls
from smartgw_hosts.protocol.identity import Identity
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clients.raw_peer import HELLO_NONCE, Forwarder, cluster_key, entry, write_list
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import Cluster, Gateway, Host, seed_file, wait_until
from tests.support.processes.servers import free_port

UNLISTED_IDENTITY = Identity.from_seed(b"unlisted".ljust(32, b"."))
CLIENT_ADDRESS = "203.0.113.9"


class Receiver:
    """A gateway and a host in cluster c1, whose directory lists c1, c2 and c3."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster("c1")
        self.file = folder / "clusters.json"
        self.tls_port = free_port()
        self.list()
        self.changes: dict[str, Any] = {
            "peers": {"file": str(self.file)},
            "identity": {"seed_file": str(seed_file(folder / "c1.seed", "cluster c1"))},
            "listen": {"peers": f"127.0.0.1:{self.tls_port}"},
        }
        self.gateway = self.start()
        self.host = self.cluster.host()

    def start(self, **changes: Any) -> Gateway:
        """Start another gateway with additional settings."""
        if self.cluster.gateways:
            changes["listen"] = {"peers": f"127.0.0.1:{free_port()}"}
        return self.cluster.gateway({**self.changes, **changes})

    def list(self, *others: dict[str, Any]) -> None:
        """Write a directory that lists c1 and the given clusters, with forwarding from
        c1 disabled.
        """
        others = others or tuple(entry(cluster_id, "http://127.0.0.1:1") for cluster_id in ("c2",))
        write_list(
            self.file, entry("c1", "http://127.0.0.1:2"), *others, affinity=False, failover=False
        )

    def restore_directory(self) -> None:
        """Restore the default directory and wait until it is applied."""
        self.list()
        wait_until(
            lambda: self.accepts_handshake(cluster_key("c2")), description="the list put back"
        )

    def accepts_handshake(self, key: Identity, sender: str = "c2") -> bool:
        """Return whether the gateway accepts a peer connection from this cluster with this key."""
        with self.forwarder(key=key, sender=sender) as peer:
            return peer.send_hello().status == 200

    def forwarder(self, **options: Any) -> Forwarder:
        """Connect as a peer gateway (c2 by default), without performing the handshake."""
        if options.get("tls"):
            return Forwarder(("127.0.0.1", self.tls_port), **options)
        return Forwarder(self.gateway.public, **options)

    def count(self, metric: str) -> float:
        """Return the value of a metric, given its name and labels as they are printed."""
        for line in self.gateway.internal("/metrics")[1].decode().splitlines():
            if line.startswith(f"{metric} "):
                return float(line.rpartition(" ")[2])
        raise AssertionError(f"no metric {metric}")

    def rejected_tokens(self, error_reason: str) -> float:
        """Return the number of forward tokens that were rejected for this reason."""
        return self.count(f'smartgw_forward_tokens_rejected_total{{reason="{error_reason}"}}')


@pytest.fixture(scope="module")
def receiver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Receiver]:
    """The shared receiving gateway. Tests that change its directory must restore it."""
    instance = Receiver(tmp_path_factory.mktemp("receiver"))
    try:
        yield instance
    finally:
        instance.cluster.stop()


def host_headers(answer: RawResponse) -> dict[str, str]:
    """Return the headers that the host received by lowercase name, with duplicates joined."""
    assert answer.status == 200, answer
    by_name: dict[str, str] = {}
    for name, value in json.loads(answer.body)["headers"]:
        key = name.lower()
        by_name[key] = f"{by_name[key]}, {value}" if key in by_name else value
    return by_name


def assert_plain(answer: RawResponse) -> None:
    """Assert that the request was attributed to the socket address and its token was removed."""
    fields = host_headers(answer)
    assert fields["x-forwarded-for"] == "127.0.0.1"
    assert fields["x-forwarded-proto"] in ("http", "https")
    assert not any(name.startswith("x-smartgw-forward") for name in fields)


def assert_refused(answer: RawResponse) -> None:
    """Assert that the gateway rejected the request in a way that is distinct from an
    app response.
    """
    assert answer.status == 502
    assert json.loads(answer.body)["error"]["reason"] == "forward_refused"
    assert answer.header("x-smartgw-answer") == "failed=forward_refused; sent=none"


# ---- valid forwards ----


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("client", [CLIENT_ADDRESS, "2001:db8::7"])
@pytest.mark.parametrize("scheme", [b"http", b"https"])
def test_host_sees_original_client_address(
    receiver: Receiver, tls: bool, client: str, scheme: bytes
) -> None:
    """The owner's host sees the original client's IPv4 or IPv6 address."""
    host, accepted_before = receiver.host, receiver.count("smartgw_forward_tokens_accepted_total")
    with receiver.forwarder(tls=tls) as peer:
        peer.open()
        for kind in (TokenKind.AFFINITY, TokenKind.FAILOVER):
            answer = peer.forward(
                host.app, host.hostname, "/a?b", client=client, scheme=scheme, kind=kind
            )
            fields = host_headers(answer)
            expected = f'"[{client}]"' if ":" in client else client
            assert fields["x-forwarded-for"] == client
            assert fields["x-forwarded-proto"] == scheme.decode()
            assert fields["x-forwarded-host"] == host.hostname
            assert fields["forwarded"].startswith(f"for={expected};")
            # Via is appended to, never replaced.
            assert fields["via"] == "1.1 c2, 1.1 c1"
            assert fields["x-request-id"] == "fw-1"
    assert receiver.count("smartgw_forward_tokens_accepted_total") == accepted_before + 2


def test_client_forwarding_headers_cannot_override_token(receiver: Receiver) -> None:
    """The X-Forwarded-* headers of a forwarded request are built only from its token."""
    host = receiver.host
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        spoofed_headers = (
            "X-Forwarded-For: 6.6.6.6",
            "Forwarded: for=6.6.6.6",
            "X-Forwarded-Proto: ftp",
        )
        peer.send(value, host.hostname, "/", "GET", *spoofed_headers)
        fields = host_headers(peer.client.read_response())
    assert fields["x-forwarded-for"] == CLIENT_ADDRESS
    assert fields["x-forwarded-proto"] == "https"
    assert "6.6.6.6" not in fields["forwarded"]


def test_forwarded_write_with_body(receiver: Receiver) -> None:
    """All methods are forwarded the same way, and bodies are streamed."""
    host = receiver.host
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname, "/up", "POST")
        peer.send(value, host.hostname, "/up", "POST", body=b"x" * 100_000)
        answer = peer.client.read_response("POST")
        assert host_headers(answer)["x-forwarded-for"] == CLIENT_ADDRESS
        assert json.loads(answer.body)["body"] == 100_000
        # Send another request on the same peer connection.
        assert (
            host_headers(peer.forward(host.app, host.hostname))["x-forwarded-for"] == CLIENT_ADDRESS
        )


def test_peer_connections_are_exempt_from_per_address_limit(receiver: Receiver) -> None:
    """Peer connections carry many clients, so the per-address limit does not apply."""
    gateway = receiver.start(limits={"connections_per_address": 4})
    host = receiver.host
    receiver.cluster.wait_healthy(host)
    connections = []
    try:
        for _ in range(12):
            peer = Forwarder(gateway.public)
            connections.append(peer)
            assert (
                host_headers(peer.open().forward(host.app, host.hostname))["x-forwarded-for"]
                == CLIENT_ADDRESS
            )
    finally:
        for peer in connections:
            peer.client.close()
        gateway.stop()


def test_hundreds_of_concurrent_handshakes(receiver: Receiver) -> None:
    """A peer's concurrent handshakes are limited only by file descriptors. They use no client
    slots, and a flood from another address evicts only that address's handshakes.
    """
    gateway = receiver.start(limits={"connections": 8})
    receiver.cluster.wait_healthy(receiver.host)
    address = (
        "127.0.0.1",
        int(re.findall(r'peers = "\S+:(\d+)"', gateway.config.read_text())[0]),
    )
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))  # as the gateway does
    with contextlib.ExitStack() as stack:
        stack.callback(gateway.stop)

        def connect(source: str, count: int) -> list[Downstream]:
            return [stack.enter_context(Downstream(address, source=source)) for _ in range(count)]

        first = connect("127.0.0.8", 1)[0]
        oldest, second, *_ = connect("127.0.0.9", auxiliary_limit(files))
        assert oldest.closed()
        assert gateway.request(receiver.host.hostname).status == 200
        for client in (first, second):
            pinned_tls.pinned_client_context().wrap_socket(client.socket).close()


# ---- invalid forwards ----


def test_token_outside_peer_connection_is_ignored(receiver: Receiver) -> None:
    """A client cannot use a token to pin itself to a non-owner or to charge someone else."""
    host, before = receiver.host, receiver.rejected_tokens("no_peer_connection")
    with receiver.forwarder() as peer, receiver.forwarder() as client:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        client.send(value, host.hostname)
        assert_plain(client.client.read_response())
    assert receiver.rejected_tokens("no_peer_connection") == before + 1


@pytest.mark.parametrize(
    "replay_target", ["same link", "other link", "after 1 s", "sister process"]
)
def test_a_replayed_forward_is_refused(receiver: Receiver, replay_target: str) -> None:
    """A forward cannot be replayed, either to the same process or to a sibling."""
    host = receiver.host
    sibling = receiver.start() if replay_target == "sister process" else None
    if sibling is not None:
        receiver.cluster.wait_healthy(host)
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        peer.send(value, host.hostname)
        assert host_headers(peer.client.read_response())["x-forwarded-for"] == CLIENT_ADDRESS
        other = peer
        if replay_target == "after 1 s":
            time.sleep(1.0)
        elif replay_target == "other link":
            other = receiver.forwarder().open()
        elif sibling is not None:
            other = Forwarder(sibling.public).open()
        with other:
            other.send(value, host.hostname)
            assert_refused(other.client.read_response())
    if sibling is not None:
        sibling.stop()
    else:
        error_reason = "bad_mac" if replay_target == "other link" else "replayed"
        assert receiver.rejected_tokens(error_reason) >= 1


@pytest.mark.parametrize("shift", [-61_000, -31_000, 31_000, 61_000])
def test_forward_outside_time_window_is_rejected(receiver: Receiver, shift: int) -> None:
    """The timestamp must be within ±30 s, so a forward delayed by 61 s is rejected."""
    host, before = receiver.host, receiver.rejected_tokens("stale")
    with receiver.forwarder() as peer:
        token = peer.open().next_token(host.app)
        late = peer.token_header(
            peer.next_token(host.app, time_ms=token.time_ms + shift), host.hostname
        )
        peer.send(late, host.hostname)
        assert_refused(peer.client.read_response())
        # The rejected token did not consume its counter value, so a valid token can still use it.
        peer.counter = 0
        assert (
            host_headers(peer.forward(host.app, host.hostname))["x-forwarded-for"] == CLIENT_ADDRESS
        )
    assert receiver.rejected_tokens("stale") == before + 1


@pytest.mark.parametrize("altered_part", ["method", "target", "host"])
def test_token_is_bound_to_its_request(receiver: Receiver, altered_part: str) -> None:
    """The MAC covers the method, authority and target."""
    host, before = receiver.host, receiver.rejected_tokens("bad_mac")
    second = receiver.cluster.host()
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname, "/a?b")
        method = "DELETE" if altered_part == "method" else "GET"
        target = "/a?B" if altered_part == "target" else "/a?b"
        hostname = second.hostname if altered_part == "host" else host.hostname
        peer.send(value, hostname, target, method)
        assert_refused(peer.client.read_response(method))
    second.stop()
    assert receiver.rejected_tokens("bad_mac") == before + 1


def test_flipping_any_token_bit_invalidates_it(receiver: Receiver) -> None:
    """Flipping any bit of the client, audience, app, directory, budget, counter or MAC invalidates
    it.
    """
    host = receiver.host
    reasons = ("bad_mac", "malformed", "unknown_key")
    before = sum(map(receiver.rejected_tokens, reasons))
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        raw = base64.b64decode(value)
        for bit in range(len(raw) * 8):
            altered = bytearray(raw)
            altered[bit // 8] ^= 1 << bit % 8
            peer.send(base64.b64encode(altered), host.hostname)
            assert_refused(peer.client.read_response())
        # None of the altered tokens consumed the valid token's counter value.
        peer.send(value, host.hostname)
        assert host_headers(peer.client.read_response())["x-forwarded-for"] == CLIENT_ADDRESS
    assert sum(map(receiver.rejected_tokens, reasons)) == before + len(raw) * 8


@pytest.mark.parametrize(
    "value",
    [b"", b"x", b"=", b"A" * 4096, base64.b64encode(bytes(120)), b"\xff" * 40, b"a b", b"a,b"],
)
def test_malformed_token_is_rejected_from_peers_and_ignored_from_clients(
    receiver: Receiver, value: bytes
) -> None:
    """A peer must send a valid token, whereas a token from a client is simply ignored."""
    hostname = receiver.host.hostname
    with receiver.forwarder() as peer, receiver.forwarder() as client:
        client.send(value, hostname)
        assert_plain(client.client.read_response())
        peer.open().send(value, hostname)
        assert_refused(peer.client.read_response())


def test_peer_request_without_token_is_rejected_and_not_charged(receiver: Receiver) -> None:
    """The request is never attributed to the peer gateway, whose address all clients would
    share.
    """
    gateway = receiver.start(rate_limits={"requests": 5, "unknown_hostname_requests": 5})
    host = receiver.host
    receiver.cluster.wait_healthy(host)
    before = len(host.upstream.requests)
    try:
        with Forwarder(gateway.public) as peer:
            peer.open()
            for method in ("GET", "POST") * 10:
                peer.send(None, host.hostname, "/", method)
                assert_refused(peer.client.read_response(method))
            assert (
                host_headers(peer.forward(host.app, host.hostname))["x-forwarded-for"]
                == CLIENT_ADDRESS
            )
        assert len(host.upstream.requests) == before + 1
        # The rate limits of the peer gateway's address are untouched.
        assert gateway.request(host.hostname).header("x-ratelimit-remaining") == "4"
        assert gateway.request("nobody.apps.test").header("x-ratelimit-remaining") == "4"
    finally:
        gateway.stop()


def test_duplicate_token_headers_are_rejected(receiver: Receiver) -> None:
    """A forward must have exactly one token header."""
    host, before = receiver.host, receiver.rejected_tokens("multiple_tokens")
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        duplicate_header = f"X-Smartgw-Forward: {value.decode()}"
        peer.send(value, host.hostname, "/", "GET", duplicate_header)
        assert_refused(peer.client.read_response())
        peer.send(None, host.hostname, "/", "GET", duplicate_header, duplicate_header)
        assert_refused(peer.client.read_response())
    assert receiver.rejected_tokens("multiple_tokens") == before + 2


def test_token_header_may_appear_in_any_position(receiver: Receiver) -> None:
    """Smart Gateway sends the token header first, but accepts it in any position."""
    host = receiver.host
    with receiver.forwarder() as peer:
        value = peer.open().token_header(peer.next_token(host.app), host.hostname)
        peer.send(None, host.hostname, "/", "GET", f"x-SmartGW-forward: {value.decode()}")
        assert host_headers(peer.client.read_response())["x-forwarded-for"] == CLIENT_ADDRESS


def test_token_with_wrong_key_is_rejected(receiver: Receiver) -> None:
    """A token is rejected if its key is unlisted or it is addressed to another cluster."""
    host, before = receiver.host, receiver.rejected_tokens("unknown_key")
    with receiver.forwarder() as peer:
        peer.open()
        peer_connection = peer.handshake
        for sender, receiver_id, key in (
            ("c2", "c1", UNLISTED_IDENTITY),  # impersonates c2
            ("c9", "c1", UNLISTED_IDENTITY),  # c9 is not in the directory
            ("c2", "c3", cluster_key("c2")),  # c2's real key, but addressed to c3
        ):
            with receiver.forwarder(sender=sender, receiver=receiver_id, key=key) as other:
                other.handshake = peer_connection
                stolen = other.ring.sending_key(receiver_id, *other.ring.offers(receiver_id))
                assert stolen is not None
                assert peer_connection is not None
                token = peer.next_token(host.app)
                raw = base64.b64decode(peer.token_header(token, host.hostname))
                foreign = raw[:1] + stolen.key_id + raw[1 + KEY_ID_BYTES : -TAG_BYTES]
                peer.send(base64.b64encode(foreign + bytes(TAG_BYTES)), host.hostname)
                assert_refused(peer.client.read_response())
    assert receiver.rejected_tokens("unknown_key") == before + 3


# ---- the handshake ----


def test_unauthenticated_handshake_gets_generic_reserved_path_error(receiver: Receiver) -> None:
    """A client without a listed cluster's key learns nothing from the response."""
    host = receiver.host
    refused = 'smartgw_peer_connections_rejected_total{reason="unknown_key"}'
    before = receiver.count(refused)
    with receiver.forwarder(key=UNLISTED_IDENTITY) as peer:
        expected = [peer.send_hello(host=hostname.encode()) for hostname in ("gw", host.hostname)]
        assert [answer.status for answer in expected] == [404, 404]
        for hostname, refusal in zip(("gw", host.hostname), expected, strict=True):
            peer.client.send(
                f"POST /.well-known/smartgw/other HTTP/1.1\r\nHost: {hostname}\r\n"
                "Content-Length: 0\r\n\r\n".encode()
            )
            other = peer.client.read_response("POST")
            assert (other.status, other.framing) == (refusal.status, refusal.framing)
            reason = json.loads(refusal.body)["error"]["reason"]
            assert json.loads(other.body)["error"]["reason"] == reason
    assert receiver.count(refused) == before + 2
    assert not [r for r in host.upstream.requests if b"well-known" in r.raw_target]


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/.well-known/smartgw/peer", ""),
        ("POST", "/.well-known/smartgw/peer?x", ""),
        ("POST", "/.well-known/smartgw/peer/", ""),
        ("POST", "/.well-known/smartgw/%6cink", ""),
        ("POST", "//.well-known/smartgw/peer", ""),
        ("POST", "/.well-known/smartgw/peer", "a body"),
    ],
)
def test_only_valid_handshake_opens_peer_connection(
    receiver: Receiver, method: str, path: str, body: str
) -> None:
    """The reserved path accepts only a valid handshake and otherwise returns 404."""
    host = receiver.host
    with receiver.forwarder() as peer:
        value = hello(peer.ring, "c1", HELLO_NONCE)
        assert value is not None
        peer.client.send(
            f"{method} {path} HTTP/1.1\r\nHost: {host.hostname}\r\n"
            f"x-smartgw-peer-hello: {value.decode()}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        assert peer.client.read_response(method).status == 404


def test_handshake_is_bound_to_its_connection(receiver: Receiver) -> None:
    """Each connection gets one unique nonce when it is opened."""
    with receiver.forwarder() as cluster_id, receiver.forwarder() as other:
        first, second = cluster_id.open().handshake, other.open().handshake
        assert first is not None
        assert second is not None
        assert first.nonce != second.nonce
        assert cluster_id.send_hello().status == 404


def test_tls_peer_connection_uses_cluster_key(receiver: Receiver) -> None:
    """TLS uses the cluster's identity key, which the directory pins."""
    with receiver.forwarder(tls=True) as peer:
        expected = peer.tls.getpeercert(binary_form=True)
        assert expected is not None
        key = x509.load_der_x509_certificate(expected).public_key()
        assert isinstance(key, Ed25519PublicKey)
        assert key.public_bytes_raw() == cluster_key("c1").public_key.value
        assert peer.tls.version() == "TLSv1.3"
        # Without a forward token, the sender cannot reach an app on this listener.
        peer.send(None, receiver.host.hostname)
        assert peer.client.read_response().status == 404
    with pytest.raises(ssl.SSLError), receiver.forwarder() as plain:
        # The public listener does not speak TLS.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(
            plain.client.socket, server_hostname="c1"
        )


# ---- directory changes ----


@pytest.mark.parametrize("state", ["gone", "not listed"])
def test_removed_clusters_connections_are_closed(receiver: Receiver, state: str) -> None:
    """Removing a cluster from the directory closes its peer connections and their requests.
    Other clusters are unaffected.
    """

    def stream(connection: Any) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst")
        connection.wait_closed(20)

    host, slow = receiver.host, receiver.cluster.host(stream)
    c3 = entry("c3", "http://127.0.0.1:3")
    receiver.list(entry("c2", "http://127.0.0.1:1"), c3)
    try:
        wait_until(
            lambda: receiver.accepts_handshake(cluster_key("c3"), "c3"), description="c3 known"
        )
        with (
            receiver.forwarder() as idle,
            receiver.forwarder() as busy,
            receiver.forwarder(sender="c3") as other,
        ):
            for peer in (idle, other):
                peer.open()
                assert (
                    host_headers(peer.forward(host.app, host.hostname))["x-forwarded-for"]
                    == CLIENT_ADDRESS
                )
            value = busy.open().token_header(busy.next_token(slow.app), slow.hostname)
            busy.send(value, slow.hostname)
            assert busy.client.final_head().status == 200
            gone_entries = (
                [entry("c2", "http://127.0.0.1:1", state="gone")] if state == "gone" else []
            )
            receiver.list(*gone_entries, c3)
            for peer in (idle, busy):
                assert peer.client.closed()
            assert bytes(busy.client.buffer) == b"first"
            with receiver.forwarder() as late:
                assert late.send_hello().status == 404
            assert (
                host_headers(other.forward(host.app, host.hostname))["x-forwarded-for"]
                == CLIENT_ADDRESS
            )
    finally:
        receiver.restore_directory()
        slow.stop()


def test_key_rotation_with_overlap(receiver: Receiver) -> None:
    """A cluster can list two public keys for rotation, and both are accepted."""
    host, next_key = receiver.host, cluster_key("c2-next")
    current_key = cluster_key("c2")
    with receiver.forwarder() as before:
        before.open()
        receiver.list(entry("c2", "http://127.0.0.1:1", keys=(current_key, next_key)))
        try:
            wait_until(
                lambda: receiver.accepts_handshake(next_key), description="the next key known"
            )
            assert receiver.accepts_handshake(current_key)
            assert (
                host_headers(before.forward(host.app, host.hostname))["x-forwarded-for"]
                == CLIENT_ADDRESS
            )
            receiver.list(entry("c2", "http://127.0.0.1:1", keys=(next_key,)))
            wait_until(
                lambda: not receiver.accepts_handshake(current_key),
                description="the key before forgotten",
            )
            assert receiver.accepts_handshake(next_key)
            assert_refused(before.forward(host.app, host.hostname))
        finally:
            receiver.restore_directory()


def test_last_known_keys_are_used_when_directory_is_unavailable(receiver: Receiver) -> None:
    """The last known keys keep verifying forwards until a newer directory replaces them."""
    host = receiver.host
    gateway = receiver.start(
        peers={"file": str(receiver.file), "poll_interval": 0.2, "grace_period": 0.5}
    )
    receiver.cluster.wait_healthy(host)
    try:
        with Forwarder(gateway.public) as peer:
            peer.open()
            receiver.file.write_text("broken")
            wait_until(
                lambda: b'"mode":"unknown"' in gateway.internal("/api/v3/status")[1],
                description="the grace over",
            )
            assert (
                host_headers(peer.forward(host.app, host.hostname))["x-forwarded-for"]
                == CLIENT_ADDRESS
            )
            with Forwarder(gateway.public) as late:
                late.open()
    finally:
        receiver.restore_directory()
        gateway.stop()


# ---- deadlines ----


def test_remaining_deadline_is_enforced(receiver: Receiver) -> None:
    """The forward carries the remaining deadline, and the receiver enforces it."""

    def hang(connection: Any) -> None:
        connection.head()
        connection.wait_closed()

    host: Host = receiver.cluster.host(hang)
    with receiver.forwarder() as peer:
        peer.open()
        for method, sent in (("GET", b""), ("POST", b"x")):
            value = peer.token_header(
                peer.next_token(host.app, remaining_ms=600), host.hostname, "/", method
            )
            peer.send(value, host.hostname, "/", method, body=sent)
            # Well below the gateway's default of 30 s.
            peer.client.socket.settimeout(20)
            answer = peer.client.read_response(method)
            assert answer.status == 504
            if "close" in answer.header("connection"):
                break
    host.stop()


def test_the_https_port_accepts_no_peer_connection(receiver: Receiver, tmp_path: Path) -> None:
    port = free_port()
    https = {
        "listen": {"https": [f"127.0.0.1:{port}"]},
        "certs": {"files": [write_certificate(tmp_path)]},
    }
    gateway = receiver.cluster.gateway(receiver.changes | https)
    try:
        with Forwarder(("127.0.0.1", port)) as peer:
            peer.client.socket = pinned_tls.host_client_context().wrap_socket(peer.client.socket)
            assert peer.send_hello().status == 404
    finally:
        gateway.stop()
