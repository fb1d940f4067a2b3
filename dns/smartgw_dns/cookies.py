"""DNS cookies, which prove a client's address (RFC 7873, RFC 9018).

The hash is a keyed BLAKE2s instead of SipHash. All processes with the same secret accept each
other's cookies.
"""

import hashlib
import hmac

CLIENT_BYTES = 8
SERVER_BYTES = 16
_VERSION = b"\x01\0\0\0"
_HASH_BYTES = 8
# RFC 9018 4.3: accept cookies up to an hour old or five minutes in the future. Every response
# carries a fresh cookie.
_MAX_AGE_SECONDS, _MAX_SKEW_SECONDS = 3_600, 300


def server_cookie(secret: bytes, client: bytes, address: bytes, now: int) -> bytes:
    """Return the server cookie for a client cookie.

    Args:
        secret: 32 bytes.
        client: the client cookie, 8 bytes.
        address: the client's IP address, as text or packed, always in the same form.
        now: Unix seconds.
    """
    stamp = (now & 0xFFFFFFFF).to_bytes(4, "big")
    return _VERSION + stamp + _hash(secret, client, address, _VERSION + stamp)


def is_valid_cookie(secret: bytes, cookie: bytes, address: bytes, now: int) -> bool:
    """Return whether a full (client and server) cookie was recently issued to this address."""
    if len(cookie) != CLIENT_BYTES + SERVER_BYTES:
        return False
    client, head, digest = cookie[:8], cookie[8:16], cookie[16:]
    age = (now - int.from_bytes(head[4:], "big") + (1 << 31)) % (1 << 32) - (1 << 31)
    is_current = head[:4] == _VERSION and -_MAX_SKEW_SECONDS <= age <= _MAX_AGE_SECONDS
    return is_current and hmac.compare_digest(digest, _hash(secret, client, address, head))


def _hash(secret: bytes, client: bytes, address: bytes, head: bytes) -> bytes:
    data = client + head + address
    return hashlib.blake2s(data, key=secret, digest_size=_HASH_BYTES, person=b"dnscooki").digest()
