"""Salts that keep the caches of tenants apart on shared hosts (contract 13.19)."""

import base64
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from smartgw_hosts.protocol.identity import Identity

_PURPOSE: Final = b"smartgw-salt-key"
_PERSON: Final = b"smartgw-salt"


@lru_cache(maxsize=1_024)
def salts_of(identity: Identity, app_id: str) -> tuple[str, str]:
    """Return the salts of a catalogue for prompts and for media.

    `identity` is the cluster's, so nobody else can compute them.
    """
    key = identity.secret(_PURPOSE)
    return _salt(key, b"kv", app_id.encode()), _salt(key, b"media", app_id.encode())


def _salt(key: bytes, *parts: bytes) -> str:
    text = b"".join([len(part).to_bytes(4, "big") + part for part in parts])
    digest = blake2b(text, digest_size=32, key=key, person=_PERSON).digest()
    return base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
