"""Ed25519 keys: signing, verification and text forms.

Every signature covers a context, a NUL and the message, so that it is valid for one purpose only.
The module uses PyNaCl, because other libraries accept forged signatures for small-order keys.
"""

import base64
import binascii
import hashlib
import re
from dataclasses import dataclass, field
from typing import Self
from weakref import WeakValueDictionary

from nacl.bindings import (
    crypto_core_ed25519_is_valid_point,
    crypto_scalarmult,
    crypto_sign_ed25519_pk_to_curve25519,
    crypto_sign_open,
)
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey

KEY_BYTES = 32
SEED_BYTES = 32
SIGNATURE_BYTES = 64

# RFC 8410 section 7: OneAsymmetricKey version 1 for id-Ed25519, with a nested OCTET STRING.
_PKCS8 = bytes.fromhex("302e020100300506032b657004220420")
_PREFIX = "ed25519:"
_HEX = re.compile(r"[0-9A-Fa-f]{64}")
_KEYS_IN_USE: WeakValueDictionary[str, PublicKey] = WeakValueDictionary()
"""Every heartbeat has the host's key, and checking a key costs as much as checking a signature.

The references are weak, so the key of a refused message disappears with the message.
"""


class KeyRefused(ValueError):
    """An invalid or unsafe public key. The message says why."""


def encode64(data: bytes) -> str:
    """Return base64url without padding (RFC 4648 5)."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode("ascii")


def decode64(text: str) -> bytes:
    """Decode unpadded base64url. Raises ValueError unless the text is canonical.

    Python's decoder ignores invalid characters and unused bits, so one value could otherwise have
    several encodings and be mistaken for different values.
    """
    if "+" in text or "/" in text:  # Python would print a warning.
        raise ValueError("not base64url")
    try:
        data = base64.urlsafe_b64decode(text.encode("ascii") + b"=" * (-len(text) % 4))
    except UnicodeEncodeError, binascii.Error:
        raise ValueError("not base64url") from None
    if encode64(data) != text:
        raise ValueError("not canonical base64url without padding")
    return data


def valid_signature(key: bytes, signature: bytes, *parts: bytes) -> bool:
    """Return whether an Ed25519 signature of the parts is valid (RFC 8032 5.1.7). Never raises."""
    if len(key) != KEY_BYTES or len(signature) != SIGNATURE_BYTES:
        return False
    try:
        crypto_sign_open(b"".join((signature, *parts)), key)
    except BadSignatureError:
        return False
    return True


def _key_bytes(text: str) -> bytes:
    """Parse a key or raise KeyRefused."""
    if _HEX.fullmatch(text):
        return bytes.fromhex(text)
    if not text.startswith(_PREFIX):
        raise KeyRefused("public key: must be ed25519:<base64url> or 64 hex digits")
    try:
        return decode64(text.removeprefix(_PREFIX))
    except ValueError as error:
        raise KeyRefused(f"public key: {error}") from None


@dataclass(frozen=True, slots=True, weakref_slot=True, repr=False)
class PublicKey:
    """A 32-byte Ed25519 public key. The constructor rejects unsafe keys."""

    value: bytes

    def __post_init__(self) -> None:
        if not isinstance(self.value, bytes) or len(self.value) != KEY_BYTES:
            raise KeyRefused(f"public key: must be {KEY_BYTES} bytes")
        if not crypto_core_ed25519_is_valid_point(self.value):
            raise KeyRefused(
                "public key: not a canonical point of the prime-order group "
                "(off the curve, not canonical, or of small order)"
            )

    @classmethod
    def parse(cls, text: str) -> PublicKey:
        """Parse `ed25519:` with 43 characters of base64url, or 64 hex digits. Raises KeyRefused."""
        key = _KEYS_IN_USE.get(text)
        if key is None:
            key = _KEYS_IN_USE[text] = cls(_key_bytes(text))
        return key

    @property
    def text(self) -> str:
        """The canonical text form: `ed25519:` and 43 characters."""
        return _PREFIX + encode64(self.value)

    @property
    def key_id(self) -> str:
        """16 hex digits that identify the key in logs and status."""
        return hashlib.sha256(self.value).hexdigest()[:16]

    def verify(self, context: bytes, message: bytes, signature: bytes) -> bool:
        """Return whether this key signed `message` under `context`. Never raises."""
        # A NUL would make the boundary between the context and the message ambiguous.
        if not context or b"\0" in context:
            return False
        return valid_signature(self.value, signature, context, b"\0", message)

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        return f"PublicKey({self.text})"


@dataclass(frozen=True, slots=True, eq=False)
class Identity:
    """A private key. `repr` and `str` do not show it; only `pkcs8` returns it."""

    public_key: PublicKey
    _signing_key: SigningKey = field(repr=False)

    @classmethod
    def from_seed(cls, seed: bytes) -> Self:
        """Return the identity of a 32-byte seed (RFC 8032 5.1.5).

        Raises ValueError for another length.
        """
        if len(seed) != SEED_BYTES:
            raise ValueError(f"seed: must be {SEED_BYTES} bytes, got {len(seed)}")
        signing_key = SigningKey(seed)
        return cls(PublicKey(bytes(signing_key.verify_key)), signing_key)

    def sign(self, context: bytes, message: bytes) -> bytes:
        """Return the signature of `message` under `context`, a constant that ends in `/v1`.

        Raises ValueError for an empty context or one with a NUL.
        """
        if not context or b"\0" in context:
            raise ValueError("context: must not be empty or contain a NUL")
        return self._signing_key.sign(context + b"\0" + message).signature

    def shared_secret(self, peer: PublicKey) -> bytes:
        """Return a secret of 32 bytes that only this identity and the peer's can compute.

        This is X25519 (RFC 7748 6.1) with both keys converted to Curve25519. Do not use it directly
        as a key: derive one with a context and both public keys.
        """
        private = bytes(self._signing_key.to_curve25519_private_key())
        # A PublicKey is in the prime-order group, so the result is never the all-zero secret.
        return crypto_scalarmult(private, crypto_sign_ed25519_pk_to_curve25519(peer.value))

    def secret(self, purpose: bytes) -> bytes:
        """Derive a 32-byte secret that only this identity can compute.

        `purpose` is at most 16 bytes and must be unique to each use.
        """
        return hashlib.blake2b(bytes(self._signing_key), digest_size=32, person=purpose).digest()

    def pkcs8(self) -> bytes:
        """Return the private key as PKCS #8 in DER, for TLS.

        TLS 1.3 signs data that begins with 64 spaces (RFC 8446 4.4.3), which `sign` never does.
        """
        return _PKCS8 + bytes(self._signing_key)
