"""Tests mutual authentication on new peer connections."""

import base64
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.clusters.forward_tokens import NONCE_BYTES, Keyring
from smartgw.routing.clusters.peer_hello import ASKS_FOR_CHANGES, HelloResult, accept, finish, hello
from smartgw.routing.clusters.recent_changes import (
    MAX_RECENT_APPS,
    MissedChanges,
    RecentChanges,
    decode_missed_changes,
)
from smartgw.routing.clusters.recent_moves import MAX_RECENT_MOVES, MoveStep, RecentMoves
from smartgw.telemetry.labels import TokenFault
from smartgw_hosts.protocol.challenge import MAX_CHALLENGE_BYTES
from smartgw_hosts.protocol.identity import Identity

_C1, _C1_NEXT, _C2, _C2_NEXT, _C3 = (Identity.from_seed(bytes([n]) * 32) for n in range(1, 6))
_SENDER_NONCE = bytes(range(NONCE_BYTES))
_RECEIVER_NONCE = bytes(range(100, 100 + NONCE_BYTES))
_NOW = 1_750_000_000_000
_BITS = st.integers(min_value=0)


def _ring(cluster: str, *identities: Identity, **peers: tuple[Identity, ...]) -> Keyring:
    keys = {
        name: tuple(identity.public_key for identity in peer_identities)
        for name, peer_identities in peers.items()
    }
    return Keyring(cluster, identities, keys)


_SENDER = _ring("c1", _C1, c2=(_C2,), c3=(_C3,))
_RECEIVER = _ring("c2", _C2, c1=(_C1,), c3=(_C3,))


def make_hello(ring: Keyring = _SENDER, peer: str = "c2") -> bytes:
    value = hello(ring, peer, _SENDER_NONCE)
    assert value is not None
    return value


def accept_hello(value: bytes, ring: Keyring = _RECEIVER, **changes: Any) -> tuple[str, bytes]:
    found = accept(value, ring, _RECEIVER_NONCE, _NOW, changes.get("kept", 75.0))
    assert not isinstance(found, TokenFault), found
    return found


def rejection(value: bytes, ring: Keyring = _RECEIVER) -> TokenFault:
    found = accept(value, ring, _RECEIVER_NONCE, _NOW, 75.0)
    assert isinstance(found, TokenFault)
    return found


def _flipped(value: bytes, bit: int) -> bytes:
    raw = bytearray(base64.b64decode(value))
    raw[bit // 8 % len(raw)] ^= 1 << bit % 8
    return base64.b64encode(raw)


def test_both_ends_know_each_other_and_the_nonce() -> None:
    """The receiver chooses the connection nonce during the handshake."""
    sender, reply = accept_hello(make_hello())
    connection = finish(reply, _SENDER, "c2", _SENDER_NONCE)
    assert isinstance(connection, HelloResult)
    assert (sender, connection.nonce, connection.time_ms, connection.idle_timeout) == (
        "c1",
        _RECEIVER_NONCE,
        _NOW,
        75,
    )
    assert (connection.key.sender, connection.key.receiver) == ("c1", "c2")
    assert connection.key is _SENDER.sending_key("c2", *_SENDER.offers("c2"))
    assert hello(_SENDER, "c4", _SENDER_NONCE) is None


@given(bit=_BITS)
def test_altered_hello_is_rejected(bit: int) -> None:
    """Without proof of a listed key, no connection nonce is issued."""
    value = _flipped(make_hello(), bit)
    assert rejection(value) in (TokenFault.MALFORMED, TokenFault.UNKNOWN_KEY, TokenFault.BAD_MAC)


@given(bit=_BITS)
def test_altered_reply_is_rejected(bit: int) -> None:
    """The nonce, time and keep-alive in the reply are authenticated."""
    value = _flipped(accept_hello(make_hello())[1], bit)
    assert isinstance(finish(value, _SENDER, "c2", _SENDER_NONCE), TokenFault)


@given(st.binary(max_size=200))
def test_garbage_is_refused_on_either_side(value: bytes) -> None:
    """Unauthenticated input never raises an exception."""
    for encoded in (value, base64.b64encode(value)):
        assert isinstance(accept(encoded, _RECEIVER, _RECEIVER_NONCE, _NOW, 75.0), TokenFault)
        assert isinstance(finish(encoded, _SENDER, "c2", _SENDER_NONCE), TokenFault)


def test_reply_is_bound_to_one_hello_and_direction() -> None:
    """Neither a replayed reply nor a reflected hello is accepted."""
    value = make_hello()
    _, reply = accept_hello(value)
    assert finish(reply, _SENDER, "c2", bytes(NONCE_BYTES)) is TokenFault.BAD_MAC
    assert finish(reply, _SENDER, "c3", _SENDER_NONCE) is TokenFault.UNKNOWN_KEY
    assert finish(value, _SENDER, "c2", _SENDER_NONCE) is TokenFault.MALFORMED
    # Reflected to its sender, the message has the wrong direction.
    assert rejection(value, _SENDER) is TokenFault.UNKNOWN_KEY


def test_unknown_and_removed_clusters_are_rejected() -> None:
    """Unknown and removed clusters are rejected."""
    unlisted = _ring("c1", _C3, c2=(_C2,))
    assert rejection(make_hello(unlisted)) is TokenFault.UNKNOWN_KEY
    assert rejection(make_hello(), _ring("c2", _C2, c3=(_C3,))) is TokenFault.UNKNOWN_KEY
    # Claims to come from c1 but lacks its key.
    forged = base64.b64decode(make_hello())[:-16] + bytes(16)
    assert rejection(base64.b64encode(forged)) is TokenFault.BAD_MAC


@pytest.mark.parametrize("receiver_identity", [_C2, _C2_NEXT])
@pytest.mark.parametrize("sender_identity", [_C1, _C1_NEXT])
def test_keys_are_replaced_with_overlap(
    receiver_identity: Identity, sender_identity: Identity
) -> None:
    """A cluster may have two keys, so gateways can be rotated one at a time."""
    sender = _ring("c1", sender_identity, c2=(_C2, _C2_NEXT))
    receiver = _ring("c2", receiver_identity, c1=(_C1, _C1_NEXT))
    reply = accept_hello(make_hello(sender), receiver)[1]
    connection = finish(reply, sender, "c2", _SENDER_NONCE)
    assert isinstance(connection, HelloResult)
    assert receiver.receiving_key(connection.key.key_id) is not None


@pytest.mark.parametrize(("keep_alive", "expected"), [(0.5, 1), (75.9, 75), (1e9, 65_535)])
def test_keep_alive_is_sent_in_seconds(keep_alive: float, expected: int) -> None:
    """The sender ends idle connections before the receiver does."""
    connection = finish(
        accept_hello(make_hello(), kept=keep_alive)[1], _SENDER, "c2", _SENDER_NONCE
    )
    assert isinstance(connection, HelloResult)
    assert connection.idle_timeout == expected


def test_too_many_keys_are_malformed() -> None:
    """The cost of processing a hello is bounded."""
    raw = base64.b64decode(make_hello())
    assert accept_hello(base64.b64encode(raw + raw[17:] * 3))[0] == "c1"
    assert rejection(base64.b64encode(raw + raw[17:] * 4)) is TokenFault.MALFORMED
    assert rejection(base64.b64encode(raw[:17])) is TokenFault.MALFORMED


@given(bit=_BITS)
def test_a_query_for_moves_and_its_largest_answer_are_authenticated(bit: int) -> None:
    steps = (MoveStep(10 + number, number.to_bytes(8), 2) for number in range(MAX_RECENT_MOVES))
    recent = RecentMoves().with_steps(steps)
    query = hello(_SENDER, "c2", _SENDER_NONCE, generation=0)
    assert query is not None
    rejection(_flipped(query, bit))
    accepted = accept(query, _RECEIVER, _RECEIVER_NONCE, _NOW, 75.0, recent)
    assert not isinstance(accepted, TokenFault)
    _, reply = accepted
    assert len(reply) <= MAX_CHALLENGE_BYTES
    result = finish(reply, _SENDER, "c2", _SENDER_NONCE)
    assert isinstance(result, HelloResult)
    assert result.missed_moves == recent.since(0)
    without_last_move = reply[:-16]
    for altered in (_flipped(reply, bit), without_last_move):
        assert isinstance(finish(altered, _SENDER, "c2", _SENDER_NONCE), TokenFault)


@given(bit=_BITS)
def test_a_query_for_changes_and_its_largest_answer_are_authenticated(bit: int) -> None:
    recent = RecentChanges().with_change(9, [f"app-{number}" for number in range(MAX_RECENT_APPS)])
    generation = 4 + ASKS_FOR_CHANGES
    query = hello(_SENDER, "c2", _SENDER_NONCE, generation)
    _, reply = accept(query, _RECEIVER, _RECEIVER_NONCE, _NOW, 75.0, recent_changes=recent)
    assert len(reply) <= MAX_CHALLENGE_BYTES
    result = finish(reply, _SENDER, "c2", _SENDER_NONCE, generation)
    assert result.missed_changes == recent.since(4) != MissedChanges()
    altered = finish(_flipped(reply, bit), _SENDER, "c2", _SENDER_NONCE, generation)
    assert isinstance(altered, TokenFault)


def test_a_peer_that_knows_only_the_query_for_moves_reports_no_missed_change() -> None:
    moves = RecentMoves(horizon=8).with_steps([MoveStep(10, bytes(8), 2)])
    assert decode_missed_changes(moves.since(4 + ASKS_FOR_CHANGES).encode()) == MissedChanges()
