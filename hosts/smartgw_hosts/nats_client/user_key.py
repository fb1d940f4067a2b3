"""Loads or creates the NKey seed file of a NATS user."""

import os
from pathlib import Path

import nkeys


def user_key(path: Path) -> str:
    """Return the public key (U...) for the seed in a file, which is created if it is missing.

    Raises OSError.
    """
    if not path.exists():
        seed: bytes = nkeys.encode_seed(os.urandom(32), nkeys.PREFIX_BYTE_USER)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(seed + b"\n")
    public: bytes = nkeys.from_seed(bytearray(path.read_bytes().strip())).public_key
    return public.decode()
