"""The demo's token issuer (contract 12.2)."""

import time
from pathlib import Path

from smartgw.base.os.scratch import write_private
from smartgw.commands.demo.cluster import fresh_key, issuer_keys
from smartgw.proxy.auth.jwt import Role, key_set, mint
from smartgw_hosts import keyfile

TTL = 30 * 86_400.0
"""Seconds; as long as a demo may be left running."""


def write_issuer(folder: Path) -> dict[str, str]:
    """Write a new key and its public key set. Return tokens for demo.json."""
    seed = folder / "issuer.seed"
    fresh_key(seed)
    identity = keyfile.load(seed)
    write_private(issuer_keys(folder), key_set([identity.public_key]))
    now = time.time()
    return {
        role.value: mint(identity, role, f"demo-{role.value}", now=now, ttl=TTL) for role in Role
    }
