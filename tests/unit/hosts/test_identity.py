"""Tests which Ed25519 keys and signatures are accepted."""

import base64
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_der_private_key
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.protocol.identity import (
    Identity,
    KeyRefused,
    PublicKey,
    decode64,
    encode64,
    valid_signature,
)
from tests.support.paths import DATA_DIR

_CASES: list[dict[str, Any]] = json.loads((DATA_DIR / "ed25519.json").read_text("utf-8"))
_SEED = bytes(range(32))
_ALICE = Identity.from_seed(_SEED)
_CONTEXT = b"smartgw/test/v1"


def test_all_cases_are_loaded() -> None:
    """The cases include invalid input that other libraries accept."""
    assert len(_CASES) == 29
    assert [case["want"] for case in _CASES].count("accept") == 1


@pytest.mark.parametrize("case", _CASES, ids=lambda case: case["name"])
def test_ed25519_case(case: dict[str, Any]) -> None:
    """Small-order and non-canonical keys are refused; verification is PyNaCl's."""
    key, challenge, signature = (
        bytes.fromhex(case[name]) for name in ("publicKey", "challenge", "signature")
    )
    try:
        PublicKey(key)
        usable = True
    except KeyRefused:
        usable = False
    assert (usable and valid_signature(key, signature, challenge)) == (case["want"] == "accept")
    if "key," in case["name"] or "-byte key" in case["name"] or "curve" in case["name"]:
        assert not usable


def test_a_key_of_mixed_order_is_refused() -> None:
    """Libraries disagree on keys with a small-order component."""
    from nacl.bindings import crypto_core_ed25519_add

    order_two = bytes.fromhex("ec" + "ff" * 30 + "7f")
    mixed = crypto_core_ed25519_add(_ALICE.public_key.value, order_two)
    with pytest.raises(KeyRefused):
        PublicKey(mixed)


def test_text_forms() -> None:
    """Two text formats are accepted for the same key, and one is written."""
    key = _ALICE.public_key
    assert key.text.startswith("ed25519:")
    assert len(key.text) == len("ed25519:") + 43
    assert PublicKey.parse(key.text) == key == PublicKey.parse(key.value.hex())
    assert PublicKey.parse(key.value.hex().upper()) == key
    assert str(key) == key.text
    assert repr(key) == f"PublicKey({key.text})"
    assert len(key.key_id) == 16
    assert int(key.key_id, 16) >= 0
    assert len({key, PublicKey.parse(key.text)}) == 1


def _noncanonical(text: str) -> str:
    """Return text that a lenient decoder reads as the same 32 bytes, using the spare bits."""
    alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    return text[:-1] + alphabet[alphabet.index(text[-1]) + 1]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ed25519:",
        _ALICE.public_key.text.removeprefix("ed25519:"),
        _ALICE.public_key.text + "=",
        _ALICE.public_key.text + "\n",
        " " + _ALICE.public_key.text,
        _ALICE.public_key.text + "A",
        _ALICE.public_key.text[:-1],
        _ALICE.public_key.text[:20] + "!" + _ALICE.public_key.text[20:],
        _ALICE.public_key.text.replace("ed25519", "ED25519"),
        _noncanonical(_ALICE.public_key.text),
        "ed25519:" + base64.b64encode(b"\xfb\xff" * 16).decode().rstrip("="),
        "ed25519:" + "é" * 43,
        "ed25519:" + _ALICE.public_key.value.hex(),
        _ALICE.public_key.value.hex() + "\n",
        _ALICE.public_key.value.hex()[:-2],
        "٣" * 64,
        "\ud800" * 64,
    ],
)
def test_other_texts_are_refused(text: str) -> None:
    """A key has exactly one base64url encoding."""
    with pytest.raises(KeyRefused):
        PublicKey.parse(text)


def test_a_refused_key_cannot_be_constructed() -> None:
    """Validation happens in the constructor, so an invalid key cannot exist."""
    for value in (b"", b"\0" * 32, b"\1" + b"\0" * 31, bytearray(_ALICE.public_key.value)):
        with pytest.raises(KeyRefused):
            PublicKey(value)  # type: ignore[arg-type]


@given(st.binary(max_size=80))
def test_base64_has_one_spelling(data: bytes) -> None:
    """Decoded bytes re-encode to the same text."""
    assert decode64(encode64(data)) == data


@given(st.text(max_size=50) | st.text("AQgw-_+/=\n", max_size=50))
def test_only_canonical_base64_is_read(text: str) -> None:
    """A text that does not re-encode to itself is refused."""
    try:
        data = decode64(text)
    except ValueError:
        return
    assert encode64(data) == text


@given(st.binary(max_size=300))
def test_signature_verifies(message: bytes) -> None:
    """A signature covers the exact bytes and a context string."""
    signature = _ALICE.sign(_CONTEXT, message)
    assert len(signature) == 64
    assert _ALICE.public_key.verify(_CONTEXT, message, signature)
    assert not _ALICE.public_key.verify(b"smartgw/other/v1", message, signature)
    assert not _ALICE.public_key.verify(_CONTEXT, message + b"\0", signature)
    assert not Identity.from_seed(b"b" * 32).public_key.verify(_CONTEXT, message, signature)


@given(st.binary(), st.binary(), st.binary() | st.binary(min_size=64, max_size=64))
def test_verify_never_raises(context: bytes, message: bytes, signature: bytes) -> None:
    """A malformed signature fails verification without raising."""
    assert not _ALICE.public_key.verify(context, message, signature)


@given(st.integers(0, 511))
def test_one_flipped_bit_is_enough(bit: int) -> None:
    """Signatures are not malleable."""
    signature = int.from_bytes(_ALICE.sign(_CONTEXT, b"m"), "big") ^ (1 << bit)
    assert not _ALICE.public_key.verify(_CONTEXT, b"m", signature.to_bytes(64, "big"))


def test_a_context_cannot_be_moved_into_the_message() -> None:
    """Each message kind has its own context, so signatures cannot be reused."""
    signature = _ALICE.sign(b"a", b"b\0c")
    assert not _ALICE.public_key.verify(b"a\0b", b"c", signature)
    for context in (b"", b"a\0b"):
        with pytest.raises(ValueError, match="context"):
            _ALICE.sign(context, b"c")


def test_the_seed_is_never_shown() -> None:
    """The seed never appears in string representations."""
    for shown in (repr(_ALICE), str(_ALICE), f"{_ALICE}", repr([_ALICE])):
        assert _SEED.hex() not in shown
        assert encode64(_SEED) not in shown
        assert repr(_SEED)[2:-1] not in shown
        assert _ALICE.public_key.text in shown


@pytest.mark.parametrize("seed", [b"", b"x" * 31, b"x" * 33, b"x" * 64])
def test_a_seed_has_32_bytes(seed: bytes) -> None:
    """RFC 8032 5.1.5."""
    with pytest.raises(ValueError, match="32 bytes"):
        Identity.from_seed(seed)


def test_private_key_is_exported_in_the_standard_format() -> None:
    """TLS libraries read the identity key as RFC 8410."""
    key = load_der_private_key(_ALICE.pkcs8(), None)
    assert isinstance(key, Ed25519PrivateKey)
    assert key.public_key().public_bytes_raw() == _ALICE.public_key.value


def test_a_short_signature_cannot_borrow_bytes_from_the_message() -> None:
    signature = _ALICE.sign(b"a", b"b")
    key = _ALICE.public_key.value
    assert valid_signature(key, signature, b"a\0b")
    assert not valid_signature(key, signature[:-1], signature[-1:] + b"a\0b")


def test_base64_keeps_every_character_but_the_padding() -> None:
    data = bytes(range(256))
    for start in range(len(data)):
        for size in (1, 2, 3):
            assert decode64(encode64(data[start : start + size])) == data[start : start + size]


def test_only_two_identities_share_their_secret() -> None:
    bob, eve = Identity.from_seed(b"b" * 32), Identity.from_seed(b"e" * 32)
    secret = _ALICE.shared_secret(bob.public_key)
    assert secret == bob.shared_secret(_ALICE.public_key)
    assert secret != eve.shared_secret(_ALICE.public_key)


def test_a_derived_secret_depends_on_the_identity_and_the_purpose() -> None:
    bob = Identity.from_seed(b"b" * 32)
    secrets = {_ALICE.secret(b"one"), _ALICE.secret(b"two"), bob.secret(b"one")}
    assert [len(secret) for secret in secrets] == [32, 32, 32]
