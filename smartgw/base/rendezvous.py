"""Rendezvous hashing, by which gateways divide work without talking to each other."""

from hashlib import blake2b


def rank(key: str, gateway: str) -> float:
    """Return a gateway's place in [0, 1) for a piece of work. Every version must agree on it."""
    digest = blake2b(f"{gateway}\0{key}".encode(), digest_size=4).digest()
    return int.from_bytes(digest, "big") / 2**32
