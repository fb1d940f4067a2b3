"""Hashes passwords with scrypt (RFC 7914), in the PHC string format."""

import base64
import hashlib
import hmac
import re
from typing import Final

_COST: Final = 14
"""Base-2 logarithm of the cost: a hash takes some 40 ms and 16 MiB."""
SALT_BYTES: Final = 16
_HASH: Final = re.compile(r"\$scrypt\$ln=14,r=8,p=1\$([A-Za-z0-9+/]{22})\$([A-Za-z0-9+/]{43})\Z")
NO_PASSWORD: Final = f"$scrypt$ln={_COST},r=8,p=1${'A' * 22}${'A' * 43}"
"""A hash that no known password has."""


def hash_password(password: bytes, salt: bytes) -> str:
    """Return the hash of a password, for rules. `salt` is `SALT_BYTES` random bytes."""
    digest = _scrypt(password, salt)
    return f"$scrypt$ln={_COST},r=8,p=1${_text(salt)}${_text(digest)}"


def is_hash(text: str) -> bool:
    """Return whether a text is a hash of `hash_password`."""
    return _HASH.match(text) is not None


def matches(password: bytes, hashed: str) -> bool:
    """Return whether a password has this hash. Takes as long as hashing."""
    found = _HASH.match(hashed)
    assert found is not None
    salt, digest = (base64.b64decode(part + "=" * (-len(part) % 4)) for part in found.groups())
    return hmac.compare_digest(_scrypt(password, salt), digest)


def _scrypt(password: bytes, salt: bytes) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=1 << _COST, r=8, p=1, dklen=32)


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode().rstrip("=")
