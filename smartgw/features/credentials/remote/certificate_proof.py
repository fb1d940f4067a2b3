"""Lets a remote gateway prove that it holds its client certificate.

Listeners do not request client certificates during the TLS handshake. Instead, each request carries
a short-lived JWT signed with the certificate's key. The JWT has the certificate in `x5c` and the
digest of the gateway's token in `sub`.
"""

import base64
from hashlib import sha256
from typing import Any, Final

lazy import jwt
lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
lazy from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

PROOF_HEADER: Final = "Smartgw-Certificate"
SKEW_SECONDS: Final = 300
_TYPE: Final = "smartgw-certificate+jwt"
_ALGORITHM_BY_CURVE: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}


class CertificateProver:
    """Signs proofs with a PEM certificate and key. Raises ValueError if either is missing."""

    def __init__(self, pem: bytes) -> None:
        certificate = x509.load_pem_x509_certificate(pem)
        der = certificate.public_bytes(Encoding.DER)
        self._jwt_header = {"typ": _TYPE, "x5c": [base64.b64encode(der).decode()]}
        self._algorithm = _algorithm(certificate.public_key())
        self._key: Any = load_pem_private_key(pem, None)

    def proof(self, token_digest: str, now: float) -> str:
        """Return the `PROOF_HEADER` value for a request with this token."""
        claims = {"sub": token_digest, "iat": int(now)}
        key = jwt.Key.load(self._key, self._algorithm)
        return jwt.encode(claims, key, headers=self._jwt_header)


def verify_certificate_proof(proof: str, pinned: str, token_digest: str, now: float) -> bool:
    """Return whether a proof is recent and signed by the certificate with digest `pinned`."""
    try:
        header = jwt.get_unverified_header(proof)
        der = base64.b64decode(header["x5c"][0], validate=True)
        if header["typ"] != _TYPE or sha256(der).hexdigest() != pinned:
            return False
        key: Any = x509.load_der_x509_certificate(der).public_key()
        claims = jwt.decode(
            proof, jwt.Key.load(key, _algorithm(key)), options={"verify_iat": False}
        )
        fresh = now - SKEW_SECONDS <= claims["iat"] <= now + SKEW_SECONDS
        return bool(fresh and claims["sub"] == token_digest)
    except jwt.PyJWTError, x509.InvalidVersion, UnsupportedAlgorithm:
        return False
    except LookupError, RecursionError, TypeError, ValueError:
        return False  # malformed proof


def _algorithm(key: object) -> str:
    """Choose the algorithm from the key, never from the JWT header. Raises ValueError."""
    if isinstance(key, ed25519.Ed25519PublicKey):
        return "EdDSA"
    if isinstance(key, rsa.RSAPublicKey):
        return "PS256"
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _ALGORITHM_BY_CURVE:
        return _ALGORITHM_BY_CURVE[key.curve.name]
    raise ValueError("the key must be Ed25519, RSA, P-256, P-384 or P-521")
