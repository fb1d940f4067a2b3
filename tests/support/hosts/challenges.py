"""Builds challenges with fresh nonces for testing challenge responders."""

import os
import time

import pytest

from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import Challenge, ChallengeResponder, Proof
from tests.support.hosts.bus_messages import identity_of

IDENTITY = identity_of("h1")
ADDRESS = "http://127.0.0.1:9000"


def responder() -> ChallengeResponder:
    return ChallengeResponder(IDENTITY, "h1", "c1", lambda: (ADDRESS,))


def new_challenge(address: str = ADDRESS) -> Challenge:
    """Create a new challenge for the test host."""
    return Challenge(
        nonce=os.urandom(32),
        gateway_id="g1",
        cluster_id="c1",
        host_id="h1",
        address=address,
        key=IDENTITY.public_key,
        issued_ms=time.time_ns() // 1_000_000,
    )


def challenge_body(asked: Challenge) -> bytes:
    return challenge.request(asked).partition(b"\r\n\r\n")[2]


def is_valid_proof(asked: Challenge, status: int, body: bytes) -> bool:
    return challenge.verify_response(asked, status, body).reason is Proof.OK


@pytest.fixture
def without_challenges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an in-process gateway use plain servers as hosts."""
    monkeypatch.setattr("smartgw.transport.upstream.dialer.HostHandshake", lambda *_: None)
