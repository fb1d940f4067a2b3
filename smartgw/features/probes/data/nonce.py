"""Decides which nonces a gateway answers at the path of probes (contract 16.18).

A gateway tells its nonce to the others in its report. It also signs it with its cluster's key, so
that one which is cut off from the bus answers too. That is the one that a probe must find.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.protocol.identity import SIGNATURE_BYTES, Identity, PublicKey

PATH: Final = "/.well-known/smartgw/edge/"
CHANCE_BYTES: Final = 16
_CONTEXT: Final = b"smartgw/probe/v1"
_END_BYTES: Final = 5
_SIGNED: Final = _END_BYTES + CHANCE_BYTES


@dataclass(frozen=True, slots=True)
class ProbedGateway:
    """What a process tells a probe, and how it knows one: by a nonce it has heard, or by a key."""

    name: str
    generation: int
    nonces: frozenset[str]
    keys: tuple[PublicKey, ...]

    def awaits(self, nonce: str, now: float) -> bool:
        """Return whether a gateway waits for the answer to a nonce. `now` is in Unix seconds."""
        return now < end_of(nonce) and (nonce in self.nonces or _is_signed(nonce, self.keys))


def make_nonce(end: float, chance: bytes, identity: Identity | None) -> str:
    """Return a nonce that is good until `end`, in Unix seconds."""
    data = int(end).to_bytes(_END_BYTES, "big") + chance
    return (data if identity is None else data + identity.sign(_CONTEXT, data)).hex()


def end_of(nonce: str) -> int:
    """Return when a nonce ends, or 0 if it is none."""
    try:
        return int.from_bytes(bytes.fromhex(nonce)[:_END_BYTES], "big")
    except ValueError:
        return 0


def _is_signed(nonce: str, keys: Iterable[PublicKey]) -> bool:
    whole = bytes.fromhex(nonce)
    data, signature = whole[:_SIGNED], whole[_SIGNED:]
    return len(signature) == SIGNATURE_BYTES and any(
        key.verify(_CONTEXT, data, signature) for key in keys
    )
