"""NKeys, and the `.creds` files with which clients authenticate to NATS in its JWT mode."""

import base64
import binascii
import re
from dataclasses import dataclass, field
from typing import Literal, Self

from nacl.signing import SigningKey

_SEED_PREFIX = 18 << 3  # "S" in base32
_JWT = re.compile(r"^eyJ[\w-]+\.[\w-]+\.[\w-]+(?=\s*$)", re.MULTILINE | re.ASCII)
_USER_SEED = re.compile(r"^SU[A-Z2-7]{56}(?=\s*$)", re.MULTILINE)
_USER_KEY = re.compile(r"U[A-Z2-7]{55}")
_ACCOUNT_KEY = re.compile(r"A[A-D][A-Z2-7]{54}")


def _prefix(kind: str) -> int:
    return (ord(kind) - ord("A")) << 3


def _encode(raw: bytes) -> str:
    checksum = binascii.crc_hqx(raw, 0).to_bytes(2, "little")
    return base64.b32encode(raw + checksum).decode().rstrip("=")


def _decode(text: str) -> bytes | None:
    """Return the bytes of an encoded key, or None if the checksum is wrong."""
    raw = base64.b32decode(text + "=" * (-len(text) % 8))[:-2]
    return raw if _encode(raw) == text else None


def encode_public_key(kind: Literal["O", "A", "U"], key: bytes) -> str:
    """Return the NKey form of an Ed25519 public key."""
    return _encode(bytes([_prefix(kind)]) + key)


def is_user_key(text: str) -> bool:
    """Return whether `text` is the public NKey of a user."""
    return _USER_KEY.fullmatch(text) is not None and _decode(text) is not None


def is_account_key(text: str) -> bool:
    """Return whether `text` is the public NKey of an account."""
    return _ACCOUNT_KEY.fullmatch(text) is not None and _decode(text) is not None


@dataclass(frozen=True, slots=True)
class NKey:
    """An Ed25519 private key of a NATS operator (O), account (A) or user (U)."""

    kind: Literal["O", "A", "U"]
    seed: bytes = field(repr=False)

    @classmethod
    def find_user(cls, text: str) -> Self:
        """Return the user's key whose seed is a line of `text`. Raises ValueError."""
        match = _USER_SEED.search(text)
        if (seed := _decode(match[0]) if match else None) is None:
            raise ValueError("expected a NATS user seed (SU...)")
        return cls("U", seed[2:])

    @property
    def public_key(self) -> str:
        return encode_public_key(self.kind, bytes(SigningKey(self.seed).verify_key))

    @property
    def encoded_seed(self) -> str:
        kind = _prefix(self.kind)
        prefix = bytes([_SEED_PREFIX | kind >> 5, (kind & 31) << 3])
        return _encode(prefix + self.seed)

    def sign(self, message: bytes) -> bytes:
        return SigningKey(self.seed).sign(message).signature


@dataclass(frozen=True, slots=True)
class NatsCredentials:
    """A user JWT and the key that it was issued for."""

    jwt: str = field(repr=False)
    key: NKey

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a `.creds` file. Raises ValueError with a message that never includes `text`."""
        if (jwt := _JWT.search(text)) is None:
            raise ValueError("expected NATS credentials with a user JWT and a user seed (SU...)")
        return cls(jwt[0], NKey.find_user(text))

    @property
    def text(self) -> str:
        """The content of a `.creds` file, including the private key."""
        return (
            f"-----BEGIN NATS USER JWT-----\n{self.jwt}\n------END NATS USER JWT------\n\n"
            f"-----BEGIN USER NKEY SEED-----\n{self.key.encoded_seed}\n"
            "------END USER NKEY SEED------\n"
        )

    def sign(self, nonce: str) -> bytes:
        """Answer the server's challenge."""
        return base64.urlsafe_b64encode(self.key.sign(nonce.encode())).rstrip(b"=")
