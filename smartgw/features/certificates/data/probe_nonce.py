"""Decides which probe nonces a gateway answers.

A gateway publishes its nonce in its heartbeat. It also signs the nonce with the cluster key, so
that gateways disconnected from NATS can verify it. Those are the gateways that a probe most needs
to detect.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from smartgw.routing.wellknown import PROBE_PATH
from smartgw_hosts.protocol.identity import SIGNATURE_BYTES, Identity, PublicKey

PATH: Final = PROBE_PATH.decode()
NONCE_RANDOM_BYTES: Final = 16
_CONTEXT: Final = b"smartgw/probe/v1"
_ANSWER_CONTEXT: Final = b"smartgw/probe-answer/v1"
_EXPIRY_BYTES: Final = 5
_SIGNED_BYTES: Final = _EXPIRY_BYTES + NONCE_RANDOM_BYTES


@dataclass(frozen=True, slots=True)
class ProbedGateway:
    """The identity that a process reports to probes, and the nonces and keys it accepts."""

    name: str
    generation: int
    nonces: frozenset[str]
    keys: tuple[PublicKey, ...]

    def accepts(self, nonce: str, now: float) -> bool:
        """Return whether a nonce is unexpired and known or signed. `now` is in Unix seconds."""
        return now < nonce_expiry(nonce) and (nonce in self.nonces or _is_signed(nonce, self.keys))


def make_nonce(expires_at: float, random_bytes: bytes, identity: Identity | None) -> str:
    """Return a nonce that is valid until `expires_at`, in Unix seconds."""
    data = int(expires_at).to_bytes(_EXPIRY_BYTES, "big") + random_bytes
    return (data if identity is None else data + identity.sign(_CONTEXT, data)).hex()


def nonce_expiry(nonce: str) -> int:
    """Return a nonce's expiry time, or 0 if the nonce is malformed."""
    try:
        return int.from_bytes(bytes.fromhex(nonce)[:_EXPIRY_BYTES], "big")
    except ValueError:
        return 0


def sign_answer(nonce: str, hostname: str, identity: Identity) -> str:
    """Return a signature in hex which shows that a probe of this hostname reached a gateway."""
    return identity.sign(_ANSWER_CONTEXT, f"{nonce}/{hostname}".encode()).hex()


def verify_answer(signature: str, nonce: str, hostname: str, keys: Iterable[PublicKey]) -> bool:
    """Return whether an untrusted signature is the result of `sign_answer` for one of the keys."""
    try:
        raw = bytes.fromhex(signature)
    except ValueError:
        return False
    return len(raw) == SIGNATURE_BYTES and any(
        key.verify(_ANSWER_CONTEXT, f"{nonce}/{hostname}".encode(), raw) for key in keys
    )


def _is_signed(nonce: str, keys: Iterable[PublicKey]) -> bool:
    raw = bytes.fromhex(nonce)
    data, signature = raw[:_SIGNED_BYTES], raw[_SIGNED_BYTES:]
    return len(signature) == SIGNATURE_BYTES and any(
        key.verify(_CONTEXT, data, signature) for key in keys
    )
