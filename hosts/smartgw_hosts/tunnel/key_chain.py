"""Lets a host that missed key rotations verify its cluster's current key.

In each rotation, the old key signs the new one. A host follows these signatures from a key that it
trusts, so they give nothing to the holder of a key that the host has already retired.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Final, Self

from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64, encode64
from smartgw_hosts.protocol.strict_json import parse_object

CHAIN_HEADER: Final = b"smartgw-key-chain"
"""With this header, the first request of a handshake returns the chain instead of a greeting."""
MAX_LINKS: Final = 64
"""The number of rotations that a host can miss."""

_CONTEXT: Final = b"smartgw/key-chain/v1"


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyLink:
    """A cluster key's signature on its successor, with all values as text."""

    old: str
    new: str
    signature: str

    @classmethod
    def sign(cls, old: Identity, new: PublicKey) -> Self:
        signature = encode64(old.sign(_CONTEXT, new.value))
        return cls(old=old.public_key.text, new=new.text, signature=signature)

    def is_valid(self) -> bool:
        """Return whether the old key has signed the new key."""
        try:
            new = PublicKey.parse(self.new)
            return PublicKey.parse(self.old).verify(_CONTEXT, new.value, decode64(self.signature))
        except ValueError:
            return False


def encode_chain(links: Iterable[KeyLink]) -> bytes:
    """Return the links, oldest first, as JSON."""
    return json.dumps({"links": [asdict(link) for link in links]}).encode()


def read_chain(data: bytes) -> list[KeyLink]:
    """Parse a chain without verifying it. Raises ValueError."""
    links = parse_object(data).get("links")
    if not isinstance(links, list) or len(links) > MAX_LINKS:
        raise ValueError(f"links: must be a list of at most {MAX_LINKS} objects")
    return [_read_link(link) for link in links]


def _read_link(link: object) -> KeyLink:
    match link:
        case {"old": str(old), "new": str(new), "signature": str(signature)}:
            return KeyLink(old=old, new=new, signature=signature)
    raise ValueError("links: each link must have the strings old, new and signature")


def leads_to(links: Iterable[KeyLink], trusted: Iterable[PublicKey], key: PublicKey) -> bool:
    """Return whether an unbroken sequence of signatures leads from a trusted key to `key`."""
    reached = {each.text for each in trusted}
    for link in links:
        if link.old in reached and link.is_valid():
            reached.add(link.new)
    return key.text in reached
