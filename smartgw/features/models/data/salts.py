"""Derives the salts that isolate tenants' prompt and media caches, and adds them to calls."""

import hmac
import json
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import OPTION_GROUPS, fold
from smartgw.features.models.data.operations import CallFormat, EventStyle
from smartgw_hosts.protocol.headers import SALT_LENGTH_HEADER
from smartgw_hosts.protocol.identity import Identity, encode64

_PURPOSE: Final = b"smartgw-salt-key"
_PERSON: Final = b"smartgw-salt"
_FOLDED_NAME: Final = fold("cache_salt")


@lru_cache(maxsize=512)
def salts_of(identity: Identity, app_id: str) -> tuple[str, str]:
    """Return a catalog's prompt salt and media salt.

    They are derived from the cluster's secret key in `identity`, so nobody else can compute them.
    """
    key = identity.secret(_PURPOSE)
    return _salt(key, b"kv", app_id.encode()), _salt(key, b"media", app_id.encode())


def _salt(key: bytes, *parts: bytes) -> str:
    text = b"".join([len(part).to_bytes(4, "big") + part for part in parts])
    return encode64(blake2b(text, digest_size=32, key=key, person=_PERSON).digest())


def salted_media_id(media_salt: str, owner: Sequence[str], media_id: bytes) -> str:
    """Return the ID that servers get in place of a client's media ID.

    Servers ignore the header with the media salt, so the ID itself must differ between callers.

    Args:
        owner: The result of `owner_of`. It includes the tenant, because a catalog's ID and salts
            can pass to another tenant.
    """
    message = b"%b\0%b" % (json.dumps(owner).encode(), media_id)
    return encode64(hmac.digest(media_salt.encode(), message, "sha256"))


def takes_salt(call_format: CallFormat) -> bool:
    """Return whether some engine reads `cache_salt` in calls of this format."""
    return call_format.name != "moderations" and call_format.style is not EventStyle.OLLAMA


def remove_client_salts(body: HeldBody) -> None:
    """Remove the client's salts from a body, however they are spelled.

    Raises:
        BadCall: an object such as `extra_body` contains a salt. Another proxy behind the gateway
            might merge that object into the top level, where it would replace the gateway's salt.
    """
    body.remove([name for name in body.names if _is_salt(name)])
    for group in OPTION_GROUPS:
        value = body.value(group)
        if isinstance(value, dict) and any(map(_is_salt, value)):
            detail = f"`{group}` must not contain `cache_salt`, which the gateway sets"
            raise BadCall(detail, f"/{group}/cache_salt")


def with_salt(parts: list[bytes], salt: str) -> tuple[list[bytes], bytes]:
    """Insert `cache_salt` as the first field of a JSON object that has at least one other field.

    Only the host knows whether its server accepts the field. The fixed position lets the host
    overwrite the field with spaces, without parsing the body or changing its length.

    Returns:
        The body, and the header line that gives the host the length of the inserted text.
    """
    inserted = b'"cache_salt": "%b", ' % salt.encode()
    index = next(index for index, part in enumerate(parts) if b"{" in part)
    rest = parts[index].partition(b"{")[2]
    salted = [b"{" + inserted + rest, *parts[index + 1 :]]
    return salted, b"%b: %d" % (SALT_LENGTH_HEADER, len(inserted))


def _is_salt(name: str) -> bool:
    return fold(name) == _FOLDED_NAME
