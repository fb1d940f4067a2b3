"""Hashes passwords with scrypt (RFC 7914), in the PHC string format, and verifies bcrypt."""

import base64
import hashlib
import hmac
import re
from typing import Final

lazy import bcrypt

_COST: Final = 14
"""Base-2 logarithm of the cost. One hash takes about 40 ms and 16 MiB."""
SALT_BYTES: Final = 16
_HASH: Final = re.compile(r"\$scrypt\$ln=14,r=8,p=1\$([A-Za-z0-9+/]{22})\$([A-Za-z0-9+/]{43})\Z")
NO_PASSWORD: Final = f"$scrypt$ln={_COST},r=8,p=1${'A' * 22}${'A' * 43}"
"""A hash that matches no known password."""
MAX_BCRYPT_COST: Final = 14
"""Caddy's default, which takes about a second. Each step doubles the time."""
_MIN_BCRYPT_COST: Final = 4
# The last character of the salt encodes only two bits, and the library rejects other values.
_BCRYPT: Final = re.compile(r"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}\Z")
_BCRYPT_BYTES: Final = 72
"""bcrypt uses only this many bytes of a password, so longer passwords are truncated."""
_MIN_SAFE_LENGTH: Final = 12
MASK_PREFIX: Final = "hidden:"
"""Starts the text that stands in for a hash."""
# This also finds a hash that a message has cut short.
_HASH_IN_TEXT: Final = re.compile(
    rb"\$scrypt\$ln=14,r=8,p=1\$[A-Za-z0-9+/$]{22,66}|\$2[aby]\$[0-9]{2}\$[./A-Za-z0-9]{22,53}"
)


def password_warning(password: str) -> str:
    """Return a warning if a new password is short, or else an empty string."""
    if len(password) >= _MIN_SAFE_LENGTH:
        return ""
    return f"a short password is easy to guess; use at least {_MIN_SAFE_LENGTH} characters"


def hash_password(password: bytes, salt: bytes) -> str:
    """Return the hash of a password, for rules. `salt` is `SALT_BYTES` random bytes."""
    digest = _scrypt(password, salt)
    return f"$scrypt$ln={_COST},r=8,p=1${_unpadded_base64(salt)}${_unpadded_base64(digest)}"


def is_hash(text: str) -> bool:
    """Return whether text is a `hash_password` hash or a bcrypt hash of bounded cost."""
    is_bcrypt = _MIN_BCRYPT_COST <= _bcrypt_cost(text) <= MAX_BCRYPT_COST
    return is_bcrypt or _HASH.match(text) is not None


def mask_hashes(text: bytes) -> bytes:
    """Replace each hash in a text with a digest, so that a diff still shows which ones differ.

    A digest cannot be used to test a password, because the random salt stays hidden.
    """
    return _HASH_IN_TEXT.sub(
        lambda match: (MASK_PREFIX + hashlib.sha256(match[0]).hexdigest()[:12]).encode(), text
    )


def _bcrypt_cost(text: str) -> int:
    match = _BCRYPT.match(text)
    return 0 if match is None else int(match[1])


def verify_password(password: bytes, hashed: str) -> bool:
    """Return whether a password matches a hash. This is as slow as hashing it."""
    match = _HASH.match(hashed)
    if match is None:
        return bcrypt.checkpw(password[:_BCRYPT_BYTES], hashed.encode())
    salt, digest = (base64.b64decode(part + "=" * (-len(part) % 4)) for part in match.groups())
    return hmac.compare_digest(_scrypt(password, salt), digest)


def _scrypt(password: bytes, salt: bytes) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=1 << _COST, r=8, p=1, dklen=32)


def _unpadded_base64(data: bytes) -> str:
    return base64.b64encode(data).decode().rstrip("=")
