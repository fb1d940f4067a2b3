"""Loads or creates the NKey seed file of a NATS user."""

import os
from pathlib import Path

from smartgw_hosts.files import open_atomic
from smartgw_hosts.nats_client.credentials import NKey
from smartgw_hosts.text import read_text


def user_key(path: Path) -> str:
    """Return the public key (U...) for the seed in a file, which is created if it is missing.

    Raises OSError or ValueError.
    """
    if not path.exists():
        seed = NKey("U", os.urandom(32)).encoded_seed
        with open_atomic(path, random_name=True, overwrite=False) as file:
            file.write(f"{seed}\n".encode())
    return NKey.find_user(read_text(path)).public_key
