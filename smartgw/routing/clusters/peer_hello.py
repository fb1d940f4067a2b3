"""The peer connection handshake, which authenticates both clusters.

The sender proves possession of its key in the first request, and the receiver in the response. The
response also carries the nonce for forward tokens on this connection. A sender without a NATS
quorum adds its generation of the shared state, and the response then describes the moves or the
changes since that. This module does no I/O.
"""

import binascii
from dataclasses import dataclass
from struct import Struct

from smartgw.routing.clusters.forward_tokens import (
    KEY_ID_BYTES,
    NONCE_BYTES,
    TAG_BYTES,
    Keyring,
    PairKey,
)
from smartgw.routing.clusters.recent_changes import (
    NO_RECENT_CHANGES,
    MissedChanges,
    RecentChanges,
    decode_missed_changes,
)
from smartgw.routing.clusters.recent_moves import (
    NO_RECENT_MOVES,
    MissedMoves,
    RecentMoves,
    decode_missed_moves,
)
from smartgw.telemetry.labels import TokenFault

PATH = b"/.well-known/smartgw/peer"
PADDED_RESPONSE_BYTES = 1_400
"""With its head, a body of this size fills a packet. The handshake therefore fails on a path that
drops large packets, where responses would get stuck without any sign at their receiver.
"""
ASKS_FOR_CHANGES = 1 << 63
"""Added to a generation, this asks for changes instead of moves. A receiver that does not know the
flag takes it for a generation in the future, and answers that nothing was missed.
"""

_VERSION = 1
_OFFER = Struct(f">{KEY_ID_BYTES}s{TAG_BYTES}s")
_MAX_OFFERS = 4
"""Each side may have two keys during a key rotation."""
_REQUEST = Struct(f">B{NONCE_BYTES}s")
_REQUEST_SIZES = [_REQUEST.size + offers * _OFFER.size for offers in range(1, _MAX_OFFERS + 1)]
_GENERATION = Struct(">Q")
# version, key id, connection nonce, receiver time in ms, idle timeout in seconds, tag
_RESPONSE = Struct(f">B{KEY_ID_BYTES}s{NONCE_BYTES}sQH{TAG_BYTES}s")
_PARAMETERS = Struct(f">{NONCE_BYTES}sQH")
_MAX_IDLE_SECONDS = (1 << 16) - 1


@dataclass(frozen=True, slots=True)
class HelloResult:
    """The result of a handshake.

    Attributes:
        key: the shared secret for forward tokens.
        nonce: the receiver's nonce for this connection.
        time_ms: the receiver's clock. Tokens use it, so neither wall clock has to be accurate.
        idle_timeout: seconds before the receiver closes the idle connection.
        missed_moves, missed_changes: None unless the request asked for them.
    """

    key: PairKey
    nonce: bytes
    time_ms: int
    idle_timeout: int
    missed_moves: MissedMoves | None = None
    missed_changes: MissedChanges | None = None


def hello(ring: Keyring, peer: str, nonce: bytes, generation: int | None = None) -> bytes | None:
    """Return the sender's first message in base64, or None without a key for this peer.

    The message contains the random `nonce` and a proof for each shared secret, because the sender
    does not know which keys the peer has. With a `generation`, it asks for the moves since then.
    """
    keys = [key for name in ring.offers(peer) if (key := ring.sending_key(peer, name))]
    if not keys:
        return None
    query = b"" if generation is None else _GENERATION.pack(generation)
    offers = [
        _OFFER.pack(key.key_id, key.handshake_tag(nonce, query)) for key in keys[:_MAX_OFFERS]
    ]
    return _encoded(_REQUEST.pack(_VERSION, nonce) + b"".join(offers) + query)


def accept(
    value: bytes,
    ring: Keyring,
    link_nonce: bytes,
    now_ms: int,
    idle_timeout: float,
    recent_moves: RecentMoves = NO_RECENT_MOVES,
    recent_changes: RecentChanges = NO_RECENT_CHANGES,
) -> tuple[str, bytes] | TokenFault:
    """Verify the sender's message. Return its cluster and the response, or the error.

    Args:
        value: the message as received.
        ring: the secrets shared with the known clusters.
        link_nonce: `NONCE_BYTES` random bytes for this connection.
        now_ms: this gateway's clock.
        idle_timeout: seconds before this gateway closes an idle connection.
        recent_moves, recent_changes: answer a message that has a generation.
    """
    raw = _decoded(value) or b""
    query = b""
    if len(raw) - _GENERATION.size in _REQUEST_SIZES:
        query = raw[-_GENERATION.size :]
        raw = raw[: -_GENERATION.size]
    if len(raw) not in _REQUEST_SIZES or raw[0] != _VERSION:
        return TokenFault.MALFORMED
    offers = raw[_REQUEST.size :]
    _, nonce = _REQUEST.unpack_from(raw)
    known = ((ring.receiving_key(name), tag) for name, tag in _OFFER.iter_unpack(offers))
    key, tag = next((pair for pair in known if pair[0] is not None), (None, b""))
    if key is None:
        return TokenFault.UNKNOWN_KEY
    if not key.verify_handshake(nonce, query, tag):
        return TokenFault.BAD_MAC
    parameters = _PARAMETERS.pack(
        link_nonce, now_ms, max(1, min(int(idle_timeout), _MAX_IDLE_SECONDS))
    )
    generation = int.from_bytes(query)
    if generation & ASKS_FOR_CHANGES:
        answer = recent_changes.since(generation - ASKS_FOR_CHANGES).encode()
    else:
        answer = recent_moves.since(generation).encode() if query else b""
    proof = key.handshake_tag(nonce, parameters + answer)
    return key.sender, _encoded(bytes((_VERSION,)) + key.key_id + parameters + proof + answer)


def finish(
    value: bytes, ring: Keyring, peer: str, nonce: bytes, generation: int | None = None
) -> HelloResult | TokenFault:
    """Verify the receiver's response, using the `peer`, `nonce` and `generation` of the request."""
    raw = _decoded(value)
    if raw is None or len(raw) < _RESPONSE.size or raw[0] != _VERSION:
        return TokenFault.MALFORMED
    answer = raw[_RESPONSE.size :]
    has_changes = bool((generation or 0) & ASKS_FOR_CHANGES)
    missed_moves = None if has_changes else decode_missed_moves(answer)
    missed_changes = decode_missed_changes(answer) if has_changes else None
    if answer and missed_moves is None and missed_changes is None:
        return TokenFault.MALFORMED
    _, name, link_nonce, time_ms, idle_timeout, tag = _RESPONSE.unpack_from(raw)
    key = ring.sending_key(peer, name)
    if key is None:
        return TokenFault.UNKNOWN_KEY
    parameters = _PARAMETERS.pack(link_nonce, time_ms, idle_timeout)
    if not key.verify_handshake(nonce, parameters + answer, tag):
        return TokenFault.BAD_MAC
    return HelloResult(key, link_nonce, time_ms, idle_timeout, missed_moves, missed_changes)


def _encoded(raw: bytes) -> bytes:
    return binascii.b2a_base64(raw, newline=False)


def _decoded(value: bytes) -> bytes | None:
    try:
        return binascii.a2b_base64(value, strict_mode=True)
    except binascii.Error:
        return None
