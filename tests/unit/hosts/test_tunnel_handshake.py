"""Tests tunnel handshakes, enrollment tokens and join strings."""

import pytest

from smartgw.features.hosts.tunnels.anonymous_limit import HandshakeLimiter
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import (
    Description,
    HostMessageRefused,
    Message,
    MessageKind,
    RejectionReason,
    decode,
)
from smartgw_hosts.tunnel.handshake import (
    NONCE_BYTES,
    Greeting,
    encode_handshake,
    read_greeting,
    read_handshake,
)
from smartgw_hosts.tunnel.windows import (
    GROWTH_BUDGET_BYTES,
    INITIAL_WINDOW_BYTES,
    MAX_WINDOW_BYTES,
    GrowingWindow,
    WindowBudget,
)

IDENTITY = Identity.from_seed(bytes(32))
GREETING = Greeting("eu-1", "0123456789abcdef", "A" * 43)
URL = "https://gw.example:8443"


def handshake() -> bytes:
    description = Description(URL, ("shop",), IDENTITY.public_key, 100, "", "")
    message = Message(MessageKind.ANNOUNCE, "gpu-7", 1, 1, 0, description)
    return encode_handshake(message, GREETING, IDENTITY, "join-1.secret")


def test_handshake_round_trip() -> None:
    """A handshake has the announcement fields, the nonce and the host's limits."""
    assert read_greeting(GREETING.encode()) == GREETING
    assert len(GREETING.nonce) * 3 // 4 == NONCE_BYTES
    data = handshake()
    found = read_handshake(data, len(data))
    assert (found.nonce, found.cluster, found.token) == (GREETING.nonce, "eu-1", "join-1.secret")
    assert found.resets == 0
    assert found.is_signed_by(IDENTITY.public_key)


def test_handshake_is_not_a_valid_nats_message() -> None:
    """A handshake replayed over NATS fails as `bad_subject` or as a bad signature."""
    with pytest.raises(HostMessageRefused) as refused:
        decode("smartgw.eu-1.host.gpu-7.tunnel", handshake(), cluster="eu-1")
    assert refused.value.reason is RejectionReason.BAD_SUBJECT
    announced = decode("smartgw.eu-1.host.gpu-7.announce", handshake(), cluster="eu-1")
    with pytest.raises(HostMessageRefused, match="bad_signature"):
        announced.check(IDENTITY.public_key)


def test_unauthenticated_handshakes_are_rate_limited() -> None:
    """Unauthenticated handshakes are limited to 60 per 60 s, and 0 disables the limit."""
    limit, unlimited = HandshakeLimiter(), HandshakeLimiter(0, 0)
    for number in range(60):
        assert not limit.wait("a", number / 10, known=False)
        limit.record_result("a", number / 10, succeeded=False)
        limit.record_result("a", number / 10, succeeded=True)
    assert limit.wait("a", 10.0, known=False) == pytest.approx(50)
    assert not limit.wait("a", 60.0, known=False)
    for number in range(100):
        assert not unlimited.wait("a", number / 10, known=False)
        unlimited.record_result("a", number / 10, succeeded=False)


def test_a_window_grows_while_its_reader_keeps_up() -> None:
    """Windows grow from 64 KiB to 4 MiB, within a 64 MiB budget per process."""
    windows = WindowBudget()
    window = GrowingWindow(windows)
    assert not window.record_received(INITIAL_WINDOW_BYTES, paused=True)
    sizes = [
        window.size
        for _ in range(200)
        if window.record_received(INITIAL_WINDOW_BYTES, paused=False)
    ]
    assert sizes == [4 * INITIAL_WINDOW_BYTES, 16 * INITIAL_WINDOW_BYTES, MAX_WINDOW_BYTES]
    others = [GrowingWindow(windows) for _ in range(20)]
    for other in others:
        for _ in range(200):
            other.record_received(INITIAL_WINDOW_BYTES, paused=False)
    assert 0 <= windows.remaining < MAX_WINDOW_BYTES
    for stream_window in (window, *others):
        stream_window.close()
    assert windows.remaining == GROWTH_BUDGET_BYTES
