"""Signed ids that bind a stored response to its owner and its home (contract 13.24).

An id is `resp_` followed by base64url of: the id of the signing key, the home, the model, the
host's own id, and a MAC over all of these and the owner. Any gateway can read the home and route
by it. Only the home's cluster has to verify the MAC, so clusters need no common key.
"""

import hmac
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from smartgw_hosts.protocol.identity import decode64, encode64

MAX_UPSTREAM_ID: Final = 1_024
"""Maximum length of a host's own id, in bytes."""
TAG_BYTES: Final = 4
NO_CLUSTER: Final = bytes(TAG_BYTES)
"""The cluster tag of a URL upstream, which every cluster reaches directly."""

_PREFIX: Final = "resp_"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("!B2s4s4s4s16sH")
_MAC_BYTES: Final = 16
_MAX_TEXT: Final = 2_048


def tag_of(name: str) -> bytes:
    """Return the short hash that stands for a cluster, an app or a deployment in an id."""
    return blake2b(name.encode(), digest_size=TAG_BYTES, person=b"smartgw-home").digest()


@dataclass(frozen=True, slots=True)
class Home:
    """The host that stores a response.

    Attributes:
        cluster, app, deployment: see `tag_of`.
        host: the host's token, as in the cookie of sticky sessions.
        model: the model's name in the catalog, empty for other apps.
    """

    cluster: bytes
    app: bytes
    deployment: bytes
    host: bytes
    model: str


@dataclass(frozen=True, slots=True)
class ResponseId:
    """A parsed id. Nothing in it is trustworthy until `ResponseKeys.verify` has accepted it."""

    key_id: bytes
    home: Home
    upstream_id: str
    payload: bytes
    mac: bytes


def parse_id(text: str) -> ResponseId | None:
    """Parse an id that a gateway has issued. Return None for any other text."""
    if not text.startswith(_PREFIX) or len(text) > _MAX_TEXT:
        return None
    try:
        data = decode64(text.removeprefix(_PREFIX))
        payload = data[:-_MAC_BYTES]
        version, key_id, cluster, app, deployment, host, size = _HEADER.unpack_from(payload)
        names = payload[_HEADER.size :]
        model = names[:size].decode()
        upstream_id = names[size:].decode()
    except (ValueError, struct.error):
        return None
    if version != _VERSION or not upstream_id:
        return None
    home = Home(cluster=cluster, app=app, deployment=deployment, host=host, model=model)
    return ResponseId(key_id, home, upstream_id, payload, data[-_MAC_BYTES:])


class ResponseKeys:
    """Signs ids with the first of its secrets, and verifies them with any."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        self._keys = [
            (blake2b(key=secret, digest_size=2, person=b"smartgw-key-id").digest(), secret)
            for secret in secrets
        ]

    def sign(self, owner: Sequence[str], home: Home, upstream_id: str) -> str:
        """Return the id that `owner` gets in place of the host's own."""
        key_id, secret = self._keys[0]
        model = home.model.encode()
        header = _HEADER.pack(
            _VERSION, key_id, home.cluster, home.app, home.deployment, home.host, len(model)
        )
        payload = header + model + upstream_id.encode()
        return _PREFIX + encode64(payload + _mac(secret, owner, payload))

    def verify(self, owner: Sequence[str], parsed: ResponseId) -> bool:
        """Return whether an id is unaltered and was issued to `owner`."""
        return any(
            hmac.compare_digest(_mac(secret, owner, parsed.payload), parsed.mac)
            for _, secret in self._keys
        )

    def knows(self, key_id: bytes) -> bool:
        """Return whether this gateway has the key that an id names."""
        return any(known == key_id for known, _ in self._keys)


def _mac(secret: bytes, owner: Sequence[str], payload: bytes) -> bytes:
    parts = [*(part.encode() for part in owner), payload]
    text = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
    return blake2b(text, key=secret, digest_size=_MAC_BYTES, person=b"smartgw-response").digest()
