"""Parses a token issuer's public keys from a JWK set (RFC 7517, RFC 7518, RFC 8037).

The allowed algorithms are determined by the key's type and `alg`, never by the token. PyJWT
verifies RSA and ECDSA signatures. Keys are decoded here, because `PyJWK` accepts invalid base64 and
rejects coordinates without leading zeros.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
lazy import jwt

from smartgw_hosts.protocol.identity import PublicKey, decode64
from smartgw_hosts.protocol.strict_json import parse_object

ED25519: Final = "EdDSA"
MAX_JWKS_BYTES: Final = 65_536
MAX_NAME: Final = 256
"""The maximum length of a key id or of a name in a token, in characters."""
MIN_RSA_BITS: Final = 2_048
_MAX_RSA_BITS: Final = 8_192
"""Verifying with a larger key would stall all other requests."""
_MAX_KEYS: Final = 32

_RSA_ALGORITHMS: Final = frozenset(("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"))
_CURVES: Final[Mapping[str, tuple[str, ec.EllipticCurve]]] = {
    "P-256": ("ES256", ec.SECP256R1()),
    "P-384": ("ES384", ec.SECP384R1()),
}
ALGORITHMS: Final = frozenset((*_RSA_ALGORITHMS, "ES256", "ES384", ED25519))


class InvalidKeySet(ValueError):
    """The JWK set is invalid."""


@dataclass(frozen=True, slots=True)
class IssuerKey:
    """A public key and the algorithms allowed with it.

    `material` identifies the key itself, so that a replaced key is detected even if it keeps its
    id.
    """

    algorithms: frozenset[str]
    public_key: rsa.RSAPublicKey | ec.EllipticCurvePublicKey | Ed25519PublicKey
    material: str

    def verify(self, algorithm: str, signature: bytes, signed: bytes) -> None:
        """Verify a signature with one of `algorithms`. Raises InvalidSignature."""
        if isinstance(self.public_key, Ed25519PublicKey):
            self.public_key.verify(signature, signed)
            return
        if not jwt.get_algorithm_by_name(algorithm).verify(signed, self.public_key, signature):
            raise InvalidSignature


@dataclass(frozen=True, slots=True)
class KeySet:
    """An issuer's keys: `named` maps key ids to keys, and `unnamed` holds keys without an id."""

    named: Mapping[str, IssuerKey]
    unnamed: tuple[IssuerKey, ...]

    def find(self, kid: str | None) -> IssuerKey | None:
        """Return the key with this id.

        Without an id, return the only key, or None if there are several.
        """
        if kid is not None:
            found = self.named.get(kid)
            if found is not None or self.named or len(self.unnamed) != 1:
                return found
            return self.unnamed[0]
        keys = (*self.named.values(), *self.unnamed)
        return keys[0] if len(keys) == 1 else None


NO_KEYS: Final = KeySet({}, ())


def parse_keys(data: bytes) -> KeySet:
    """Parse a JWK set, ignoring the keys that cannot be used (RFC 7517 5).

    Those are malformed, too weak or not meant for signatures, or share an id with a different key,
    so that a token could mean either.

    Raises:
        InvalidKeySet: The set is too large, is not JSON, contains a private key, or has no usable
            key.
    """
    if len(data) > MAX_JWKS_BYTES:
        raise InvalidKeySet(f"is larger than {MAX_JWKS_BYTES} bytes")
    try:
        keys = parse_object(data).get("keys")
    except ValueError as error:
        raise InvalidKeySet(f"is not a JWK set: {error}") from None
    if not isinstance(keys, list) or not all(isinstance(key, dict) for key in keys):
        raise InvalidKeySet('is not a JWK set: expected {"keys": [...]}')
    if len(keys) > _MAX_KEYS:
        raise InvalidKeySet(f"has more than {_MAX_KEYS} keys")
    by_id: dict[str, list[IssuerKey]] = {}
    unnamed: list[IssuerKey] = []
    errors: list[str] = []
    for number, jwk in enumerate(keys, 1):
        if {"d", "k", "p", "q"} & jwk.keys():
            raise InvalidKeySet(f"key {number} is a private key; publish only public keys")
        try:
            key = _parse_key(jwk)
        except ValueError as error:
            errors.append(f"key {number}: {error}")
            continue
        kid = jwk.get("kid")
        if key is None:
            continue
        if kid is None:
            unnamed.append(key)
        elif isinstance(kid, str) and 1 <= len(kid) <= MAX_NAME:
            by_id.setdefault(kid, []).append(key)
        else:
            errors.append(f"key {number}: kid must be a string of 1 to {MAX_NAME} characters")
    named: dict[str, IssuerKey] = {}
    for kid, (first, *others) in by_id.items():
        if all(other.public_key == first.public_key for other in others):
            # An issuer may list one key once for each algorithm.
            algorithms = first.algorithms.union(*(other.algorithms for other in others))
            named[kid] = replace(first, algorithms=algorithms)
        else:
            errors.append("a key has the same kid as another key")
    if not named and not unnamed:
        reason = f" ({errors[0]})" if errors else ""
        raise InvalidKeySet(f"contains no usable signing key{reason}")
    return KeySet(named, tuple(unnamed))


def _parse_key(jwk: Mapping[str, object]) -> IssuerKey | None:
    """Parse a JWK. Return None if it is unsupported, and raise ValueError if it is malformed."""
    operations = jwk.get("key_ops", ["verify"])
    if jwk.get("use", "sig") != "sig":
        return None
    if not isinstance(operations, list) or "verify" not in operations:
        return None
    kind, curve = jwk.get("kty"), str(jwk.get("crv"))
    material = " ".join(str(jwk.get(name, "")) for name in ("n", "e", "x", "y"))
    if kind == "RSA":
        numbers = rsa.RSAPublicNumbers(_number(jwk, "e"), _number(jwk, "n"))
        if not MIN_RSA_BITS <= numbers.n.bit_length() <= _MAX_RSA_BITS:
            return None
        key = IssuerKey(_RSA_ALGORITHMS, numbers.public_key(), material)
    elif kind == "EC" and curve in _CURVES:
        algorithm, parameters = _CURVES[curve]
        point = ec.EllipticCurvePublicNumbers(_number(jwk, "x"), _number(jwk, "y"), parameters)
        key = IssuerKey(frozenset((algorithm,)), point.public_key(), material)
    elif kind == "OKP" and curve == "Ed25519":
        public_key = Ed25519PublicKey.from_public_bytes(PublicKey(_bytes(jwk, "x")).value)
        key = IssuerKey(frozenset((ED25519,)), public_key, material)
    else:
        return None
    if (declared := jwk.get("alg")) is not None:
        allowed = {ED25519 if declared == "Ed25519" else str(declared)}
        key = replace(key, algorithms=key.algorithms & allowed)
    return key if key.algorithms else None


def _bytes(jwk: Mapping[str, object], name: str) -> bytes:
    value = jwk.get(name)
    if not isinstance(value, str):
        raise ValueError(f"{name} is missing")
    # Some issuers use padding or the standard alphabet. Unlike a token, a key may have two forms.
    return decode64(value.rstrip("=").replace("+", "-").replace("/", "_"))


def _number(jwk: Mapping[str, object], name: str) -> int:
    return int.from_bytes(_bytes(jwk, name), "big")
