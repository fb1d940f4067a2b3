"""Tests signing and verifying forward tokens."""

import base64
import hashlib
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from hypothesis import given
from hypothesis import strategies as st

from smartgw.routing.clusters.forward_tokens import (
    MAX_AGE_MS,
    MAX_COUNTER,
    MAX_REMAINING_MS,
    NONCE_BYTES,
    ForwardToken,
    Keyring,
    PairKey,
    pair_key,
    verify,
)
from smartgw.routing.consumer import Consumer, ConsumerKind
from smartgw.routing.rules.document import HostSubset
from smartgw.telemetry.labels import TokenFault, TokenKind
from smartgw_hosts.protocol.identity import Identity
from tests.support.clients.raw_peer import altered_token, sign, token_fields
from tests.support.paths import DATA_DIR

_VECTORS: list[dict[str, Any]] = json.loads((DATA_DIR / "forwarding.json").read_text("utf-8"))
_C1, _C2, _C3, _SPARE = (Identity.from_seed(bytes([n]) * 32) for n in range(1, 5))
_NONCE = bytes(range(NONCE_BYTES))
_NOW = 1_750_000_000_000
_TOKEN = ForwardToken(
    sender="c1",
    audience="c2",
    kind=TokenKind.AFFINITY,
    client="203.0.113.9",
    scheme=b"https",
    app_id="shop",
    directory_hash="0123456789abcdef",
    time_ms=_NOW,
    remaining_ms=29_500,
    counter=7,
)
_REQUEST = (b"GET", b"shop.example", b"/a%2Fb?x=1")


def _ring(
    cluster: str, *identities: Identity, before: Keyring | None = None, **peers: Any
) -> Keyring:
    """Build a keyring, with each peer's keys given as a tuple of identities."""
    keys = {
        name: tuple(identity.public_key for identity in peer_identities)
        for name, peer_identities in peers.items()
    }
    return Keyring(cluster, identities, keys, before)


_SENDER = _ring("c1", _C1, c2=(_C2,), c3=(_C3,))
_RECEIVER = _ring("c2", _C2, c1=(_C1,), c3=(_C3,))


def _key(ring: Keyring, peer: str, index: int = 0) -> PairKey:
    key = ring.sending_key(peer, ring.offers(peer)[index])
    assert key is not None
    return key


_VALUE = sign(_key(_SENDER, "c2"), _TOKEN, *_REQUEST, _NONCE)


def _unseal(value: bytes, ring: Keyring = _RECEIVER, **changes: Any) -> ForwardToken | TokenFault:
    facts = {
        **{"method": _REQUEST[0], "authority": _REQUEST[1], "target": _REQUEST[2], "nonce": _NONCE},
        **{"last_counter": 6, "now_ms": _NOW},
    }
    return verify(value, ring, **{**facts, **changes})


_globs = st.one_of(
    st.none(),
    st.lists(st.binary(max_size=15).filter(lambda part: b"*" not in part), min_size=1, max_size=4)
    .map(tuple)
    .filter(lambda glob: glob != (b"", b"")),
)
_selectors = st.builds(HostSubset, version=_globs, region=_globs)
_exclusions = st.lists(_selectors, max_size=16).map(tuple)
_texts = st.text(st.characters(exclude_categories=("Cs", "Cc")), max_size=256)
_tokens = st.builds(
    ForwardToken,
    sender=st.just("c1"),
    audience=st.just("c2"),
    kind=st.sampled_from([TokenKind.AFFINITY, TokenKind.FAILOVER]),
    client=st.one_of(
        st.ip_addresses(v=4).map(str),
        st.ip_addresses(v=6).map(str).filter(lambda text: "::ffff:" not in text),
    ),
    scheme=st.sampled_from((b"http", b"https")),
    app_id=st.text(st.characters(exclude_categories=("Cs", "Cc")), min_size=1, max_size=64),
    directory_hash=st.binary(min_size=8, max_size=8).map(bytes.hex),
    time_ms=st.integers(_NOW - MAX_AGE_MS, _NOW + MAX_AGE_MS),
    remaining_ms=st.integers(0, MAX_REMAINING_MS),
    counter=st.integers(7, MAX_COUNTER),
    hosts=st.one_of(st.none(), st.builds(HostSubset, _globs, _globs, _exclusions)),
    consumer=st.one_of(
        st.none(), st.builds(Consumer, st.sampled_from(ConsumerKind), _texts, _texts, _texts)
    ),
    inside=st.booleans(),
)


# ---- an independent implementation of the specification ----


def _u_coordinate(key: bytes) -> bytes:
    """RFC 7748 4.1: u = (1 + y) / (1 - y) mod 2^255 - 19."""
    p = (1 << 255) - 19
    y = int.from_bytes(key, "little") & ((1 << 255) - 1)
    return ((1 + y) * pow(1 - y, -1, p) % p).to_bytes(32, "little")


def _lengths(*fields: bytes) -> bytes:
    return b"".join(len(field).to_bytes(4, "big") for field in fields) + b"".join(fields)


def reference_values(vector: dict[str, Any]) -> dict[str, str]:
    """Compute a vector from docs/internals/forward-tokens.md with a different crypto library."""
    seeds = [bytes.fromhex(vector[name]) for name in ("sender_seed", "receiver_seed")]
    keys = [Identity.from_seed(seed).public_key.value for seed in seeds]
    scalar = hashlib.sha512(seeds[0]).digest()[:32]
    shared = X25519PrivateKey.from_private_bytes(scalar).exchange(
        X25519PublicKey.from_public_bytes(_u_coordinate(keys[1]))
    )
    pair = b"smartgw/forward-key/v1" + _lengths(
        vector["sender"].encode(), keys[0], vector["receiver"].encode(), keys[1]
    )
    secret = hashlib.blake2b(pair, key=shared, digest_size=32).digest()
    key_id = hashlib.blake2b(pair, digest_size=8).digest()
    client = bytes.fromhex(vector["client_bytes"])
    app, audience = vector["app_id"].encode(), vector["receiver"].encode()
    chosen = [text.encode() for text in vector.get("hosts", ())]
    no_owner_epoch = b"\0"
    caller_bytes = b"\0"
    if (caller := vector.get("caller")) is not None:
        texts = [caller[name].encode() for name in ("name", "issuer", "role")]
        kind = ("key", "token", "session").index(caller["kind"]) + 1
        caller_bytes = bytes([kind + 128 * caller["inside"]])
        caller_bytes += b"".join(len(text).to_bytes(2, "big") + text for text in texts)
    fields = b"".join(
        (
            *(bytes([1]), key_id),
            *(bytes([("affinity", "failover").index(vector["kind"]) + 1]),),
            *(bytes([("http", "https").index(vector["scheme"]) + 1]),),
            *(bytes.fromhex(vector["directory_hash"]), vector["time_ms"].to_bytes(8, "big")),
            *(vector["remaining_ms"].to_bytes(4, "big"), vector["counter"].to_bytes(8, "big")),
            *(bytes([len(client)]), client, bytes([len(audience)]), audience),
            *(len(app).to_bytes(2, "big"), app, no_owner_epoch, caller_bytes),
            *(bytes([len(text)]) + text for text in chosen),
        )
    )
    nonce = bytes.fromhex(vector["nonce"])
    covered = _lengths(*(vector[n].encode() for n in ("method", "authority", "target")), nonce)

    def tag(data: bytes, use: bytes) -> bytes:
        return hashlib.blake2b(data, key=secret, digest_size=16, person=use).digest()

    proof = tag(_lengths(bytes.fromhex(vector["sender_nonce"]), nonce, b"", b""), b"smartgw-peer")
    value = base64.b64encode(fields + tag(covered + fields, b"smartgw-forward"))
    return {"key_id": key_id.hex(), "link_tag": proof.hex(), "value": value.decode()}


@pytest.mark.parametrize("vector", _VECTORS, ids=lambda vector: vector["name"])
def test_a_vector(vector: dict[str, Any]) -> None:
    """The header, key and tag match docs/internals/forward-tokens.md."""
    assert {name: vector[name] for name in ("key_id", "link_tag", "value")} == reference_values(
        vector
    )
    ends = vector["sender"], vector["receiver"]
    seeds = [bytes.fromhex(vector[name]) for name in ("sender_seed", "receiver_seed")]
    sender_identity, receiver_identity = (Identity.from_seed(seed) for seed in seeds)
    key = pair_key(*ends, sender_identity, receiver_identity.public_key, sending=True)
    names = ("client", "app_id", "directory_hash", "time_ms", "remaining_ms", "counter")
    version, region = [
        None if text == "*" else tuple(text.encode().split(b"*"))
        for text in vector.get("hosts", "**")
    ]
    caller = vector.get("caller")
    token = ForwardToken(
        *ends,
        TokenKind(vector["kind"]),
        scheme=vector["scheme"].encode(),
        hosts=HostSubset(version, region) if "hosts" in vector else None,
        consumer=None
        if caller is None
        else Consumer(
            ConsumerKind(caller["kind"]), caller["name"], caller["issuer"], caller["role"]
        ),
        inside=caller is not None and caller["inside"],
        **{name: vector[name] for name in names},
    )
    nonce = bytes.fromhex(vector["nonce"])
    request = (vector["method"].encode(), vector["authority"].encode(), vector["target"].encode())
    value = vector["value"].encode()
    assert key.key_id.hex() == vector["key_id"]
    assert sign(key, token, *request, nonce) == value
    assert (
        key.handshake_tag(bytes.fromhex(vector["sender_nonce"]), nonce).hex() == vector["link_tag"]
    )
    ring = Keyring(ends[1], [receiver_identity], {ends[0]: [sender_identity.public_key]})
    before = vector["counter"] - 1
    assert token_fields(
        verify(value, ring, *request, nonce, before, vector["time_ms"])
    ) == token_fields(token)


# ---- tokens ----


@given(_tokens)
def test_token_round_trips(token: ForwardToken) -> None:
    """The receiver decodes every field that the sender encoded."""
    assert token_fields(
        _unseal(sign(_key(_SENDER, "c2"), token, *_REQUEST, _NONCE))
    ) == token_fields(token)


@given(_tokens, st.data())
def test_a_changed_bit_is_refused(token: ForwardToken, data: st.DataObject) -> None:
    """Every bit of the token is authenticated."""
    raw = bytearray(base64.b64decode(sign(_key(_SENDER, "c2"), token, *_REQUEST, _NONCE)))
    index = data.draw(st.integers(0, len(raw) * 8 - 1))
    raw[index // 8] ^= 1 << index % 8
    assert isinstance(_unseal(base64.b64encode(raw)), TokenFault)


def test_each_single_bit_is_refused() -> None:
    """Any flipped bit is rejected, and the reason reveals only how far parsing got."""
    raw = base64.b64decode(_VALUE)
    errors = []
    for index in range(len(raw) * 8):
        changed = bytearray(raw)
        changed[index // 8] ^= 1 << index % 8
        errors.append(_unseal(base64.b64encode(changed)))
    assert set(errors) == {TokenFault.MALFORMED, TokenFault.UNKNOWN_KEY, TokenFault.BAD_MAC}


@given(st.sampled_from(("method", "authority", "target", "nonce")), st.data())
def test_token_is_bound_to_its_request(name: str, data: st.DataObject) -> None:
    """The method, authority, target and connection nonce are all covered."""
    value = dict(zip(("method", "authority", "target", "nonce"), (*_REQUEST, _NONCE), strict=True))[
        name
    ]
    changed = bytearray(value)
    index = data.draw(st.integers(0, len(value) * 8 - 1))
    changed[index // 8] ^= 1 << index % 8
    bound: dict[str, Any] = {name: bytes(changed)}
    assert _unseal(_VALUE, **bound) is TokenFault.BAD_MAC


def test_bytes_cannot_move_from_one_bound_field_to_the_next() -> None:
    """Bound fields are length-delimited."""
    assert _unseal(_VALUE, method=b"GETs", authority=b"hop.example") is TokenFault.BAD_MAC
    assert _unseal(_VALUE, authority=b"shop.example/a", target=b"%2Fb?x=1") is TokenFault.BAD_MAC


@given(st.binary(max_size=700))
def test_verification_never_raises(value: bytes) -> None:
    """Any header value produces a result instead of an exception."""
    assert isinstance(_unseal(value), TokenFault)


@given(st.binary(max_size=330))
def test_nothing_well_formed_passes_without_the_key(fields: bytes) -> None:
    """Knowing the key ID is not enough to forge a token."""
    raw = b"\x01" + _key(_SENDER, "c2").key_id + fields
    assert isinstance(_unseal(base64.b64encode(raw)), TokenFault)


@pytest.mark.parametrize(
    "value",
    [
        *(_VALUE + b"=", b" " + _VALUE, _VALUE + b"\n", _VALUE[:-4]),
        *(base64.urlsafe_b64encode(base64.b64decode(_VALUE)) + b"-", b"", b"A" * 5_000),
        b":" + _VALUE + b":",
    ],
)
def test_token_has_one_encoding(value: bytes) -> None:
    """Alternative encodings are rejected, so a token is unambiguous."""
    assert _unseal(value) in (TokenFault.MALFORMED, TokenFault.BAD_MAC)


def test_spare_bits_must_be_zero() -> None:
    """Unused bits in the last base64 character must be zero."""
    alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
    value = sign(_key(_SENDER, "c2"), altered_token(_TOKEN, app_id="shop2"), *_REQUEST, _NONCE)
    if not value.endswith(b"="):
        value = sign(_key(_SENDER, "c2"), altered_token(_TOKEN, app_id="shop23"), *_REQUEST, _NONCE)
    body = value.rstrip(b"=")
    other = alphabet[alphabet.index(body[-1]) ^ 1]
    variant = body[:-1] + bytes([other]) + value[len(body) :]
    assert base64.b64decode(variant) == base64.b64decode(value)
    assert isinstance(_unseal(value), ForwardToken)
    assert _unseal(variant) is TokenFault.MALFORMED
    assert _unseal(body) is TokenFault.MALFORMED


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"now_ms": _NOW + MAX_AGE_MS + 1}, TokenFault.STALE),
        ({"now_ms": _NOW - MAX_AGE_MS - 1}, TokenFault.STALE),
        ({"now_ms": _NOW + 61_000}, TokenFault.STALE),
        ({"last_counter": 7}, TokenFault.REPLAYED),
        ({"last_counter": 8}, TokenFault.REPLAYED),
        ({"nonce": b""}, TokenFault.NO_PEER_CONNECTION),
        ({"nonce": b"x" * NONCE_BYTES}, TokenFault.BAD_MAC),
        ({"ring": _ring("c3", _C3, c1=(_C1,))}, TokenFault.UNKNOWN_KEY),
        ({"ring": _ring("c2", _C2, c3=(_C3,))}, TokenFault.UNKNOWN_KEY),
        ({"ring": _ring("c2", _SPARE, c1=(_C1,))}, TokenFault.UNKNOWN_KEY),
    ],
)
def test_rejection_has_a_reason(changes: dict[str, Any], error: TokenFault) -> None:
    """The tag, audience, time and counter checks each have their own reason."""
    assert _unseal(_VALUE, **changes) is error


def test_token_is_single_use() -> None:
    """Reusing a token on the same connection is always a replay."""
    assert token_fields(_unseal(_VALUE, last_counter=6)) == token_fields(_TOKEN)
    assert _unseal(_VALUE, last_counter=7, now_ms=_NOW + 1_000) is TokenFault.REPLAYED
    assert _unseal(_VALUE, last_counter=7, now_ms=_NOW + 61_000) is TokenFault.STALE


def test_time_limits_are_inclusive() -> None:
    """Exactly 30 s early or late is accepted."""
    for now in (_NOW - MAX_AGE_MS, _NOW + MAX_AGE_MS):
        assert token_fields(_unseal(_VALUE, now_ms=now)) == token_fields(_TOKEN)


def test_wrong_audience_is_rejected_despite_a_valid_tag() -> None:
    """The audience is checked separately."""
    as_c9 = pair_key("c1", "c9", _C1, _C2.public_key, sending=True)
    value = sign(as_c9, altered_token(_TOKEN, audience="c9"), *_REQUEST, _NONCE)

    class WrongKeyring(Keyring):
        def receiving_key(self, name: bytes) -> PairKey | None:
            return as_c9 if name == as_c9.key_id else None

    ring = WrongKeyring("c2", [_C2], {"c1": [_C1.public_key]})
    assert _unseal(value, ring) is TokenFault.WRONG_AUDIENCE


@pytest.mark.parametrize(
    "token",
    [
        altered_token(_TOKEN, sender="c3"),
        altered_token(_TOKEN, audience="c3"),
        altered_token(_TOKEN, counter=0),
        altered_token(_TOKEN, counter=MAX_COUNTER + 1),
        altered_token(_TOKEN, remaining_ms=-1),
        altered_token(_TOKEN, remaining_ms=MAX_REMAINING_MS + 1),
        altered_token(_TOKEN, client="unix"),
        altered_token(_TOKEN, directory_hash="xyz"),
    ],
)
def test_out_of_range_token_is_not_signed(token: ForwardToken) -> None:
    """The sender detects its own errors before a peer rejects them."""
    with pytest.raises(ValueError, match=r"."):
        sign(_key(_SENDER, "c2"), token, *_REQUEST, _NONCE)


def test_an_address_has_one_form() -> None:
    """An IPv4-mapped address counts as the IPv4 one that it holds."""
    value = sign(
        _key(_SENDER, "c2"), altered_token(_TOKEN, client="::ffff:203.0.113.9"), *_REQUEST, _NONCE
    )
    assert value == _VALUE
    value = sign(
        _key(_SENDER, "c2"), altered_token(_TOKEN, client="2001:DB8:0::1"), *_REQUEST, _NONCE
    )
    token = _unseal(value)
    assert isinstance(token, ForwardToken)
    assert token.client == "2001:db8::1"


# ---- keys ----


def test_both_ends_have_the_same_key_and_each_direction_its_own() -> None:
    """Both clusters derive each direction's key from their identities alone."""
    outbound = _key(_SENDER, "c2")
    at_receiver = _RECEIVER.receiving_key(outbound.key_id)
    assert at_receiver is not None
    assert at_receiver.token_tag(b"x") == outbound.token_tag(b"x")
    inbound = _key(_RECEIVER, "c1")
    assert inbound.key_id != outbound.key_id
    assert inbound.token_tag(b"x") != outbound.token_tag(b"x")


def test_token_cannot_be_reflected_to_its_sender() -> None:
    """Token cannot be reflected to its sender."""
    assert _unseal(_VALUE, _SENDER) is TokenFault.UNKNOWN_KEY


def test_a_key_is_bound_to_the_ids() -> None:
    """The same identities under different cluster IDs derive a different key."""
    identity = pair_key("c1", "c2", _C1, _C2.public_key, sending=True)
    other = pair_key("c", "1c2", _C1, _C2.public_key, sending=True)
    assert identity.key_id != other.key_id
    assert identity.token_tag(b"x") != other.token_tag(b"x")


def test_connection_proof_covers_both_nonces() -> None:
    """The receiver proves that it is the intended cluster."""
    key = _key(_SENDER, "c2")
    receiver = _RECEIVER.receiving_key(key.key_id)
    assert receiver is not None
    tag = receiver.handshake_tag(b"s" * 16, _NONCE)
    assert key.verify_handshake(b"s" * 16, _NONCE, tag)
    assert not key.verify_handshake(b"t" * 16, _NONCE, tag)
    assert not key.verify_handshake(b"s" * 16, b"t" * 16, tag)
    assert not key.verify_handshake(b"s" * 16, _NONCE, tag[:-1])
    assert not key.verify_handshake(b"s" * 16, _NONCE, b"")
    assert not _key(_SENDER, "c3").verify_handshake(b"s" * 16, _NONCE, tag)


def test_keys_are_replaced_without_a_gap() -> None:
    """A cluster may have two keys, so the two ends can rotate independently."""
    old, new = _C1, _SPARE
    for listed in ((old, new), (new, old)):
        receiver = _ring("c2", _C2, c1=listed)
        for identities in (old, new):
            value = sign(_key(_ring("c1", identities, c2=(_C2,)), "c2"), _TOKEN, *_REQUEST, _NONCE)
            assert token_fields(_unseal(value, receiver)) == token_fields(_TOKEN)
    sender = _ring("c1", _C1, c2=(_C2, _SPARE))
    assert len(sender.offers("c2")) == 2
    for held_keys in ((_C2,), (_SPARE,), (_C2, _SPARE)):
        receiver = _ring("c2", *held_keys, c1=(_C1,))
        known = [name for name in sender.offers("c2") if receiver.receiving_key(name)]
        assert len(known) == len(held_keys)
        key = sender.sending_key("c2", known[0])
        assert key is not None
        assert token_fields(
            _unseal(sign(key, _TOKEN, *_REQUEST, _NONCE), receiver)
        ) == token_fields(_TOKEN)


def test_a_removed_cluster_is_refused_at_once() -> None:
    """A cluster's tokens are invalid as soon as the list omits it."""
    assert token_fields(_unseal(_VALUE)) == token_fields(_TOKEN)
    after = _ring("c2", _C2, before=_RECEIVER, c3=(_C3,))
    assert _unseal(_VALUE, after) is TokenFault.UNKNOWN_KEY
    assert after.offers("c1") == ()
    replaced = _ring("c2", _C2, before=_RECEIVER, c1=(_SPARE,))
    assert _unseal(_VALUE, replaced) is TokenFault.UNKNOWN_KEY


def test_new_list_reuses_derived_keys() -> None:
    """Frequent list changes do not repeat key derivation."""
    key = _key(_SENDER, "c2")
    after = _ring("c1", _C1, before=_SENDER, c2=(_C2,))
    assert after.sending_key("c2", key.key_id) is key
    assert after.sending_key("c3", key.key_id) is None


@given(_tokens)
def test_another_cluster_cannot_pose_as_a_sibling(token: ForwardToken) -> None:
    """It could otherwise evade the receiver's rate limit."""
    token.kind = TokenKind.SIBLING
    value = sign(_key(_SENDER, "c2"), token, *_REQUEST, _NONCE)
    assert _unseal(value) is TokenFault.WRONG_AUDIENCE


def test_no_key_shows_its_secret() -> None:
    """Secrets never appear in logs or errors."""
    assert repr(_key(_SENDER, "c2")).count("secret") == 0


@given(_tokens, st.integers(0, (1 << 32) - 1))
def test_ownership_epoch_is_carried(token: ForwardToken, owner_epoch: int) -> None:
    """The directory hash is authenticated with all other fields."""
    token.owner_epoch = owner_epoch
    value = sign(_key(_SENDER, "c2"), token, *_REQUEST, _NONCE)
    assert base64.b64decode(value)[0] == 1
    assert token_fields(_unseal(value)) == token_fields(token)
