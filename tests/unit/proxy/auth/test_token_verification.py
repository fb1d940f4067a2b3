"""Signatures of every supported algorithm, and the claims that grant permissions."""

import json
from functools import cache
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from smartgw.base.errors import Reason
from smartgw.base.jwks import ALGORITHMS, InvalidKeySet, parse_keys
from smartgw.base.permissions import ALL_PERMISSIONS, UNRESTRICTED, Permission, Permissions
from smartgw.proxy.auth.jwt import (
    Caller,
    CredentialRefusal,
    Issuer,
    Role,
    authorize_consumer,
    verify_token,
)
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.consumer import CallerRefusal
from smartgw_hosts.protocol.identity import decode64, encode64

NOW = 1_000
CLAIMS = {"iss": "issuer", "aud": "gateway", "sub": "ann", "exp": NOW + 60, "role": "service"}


@cache
def private_key(family: str) -> Any:
    if family == "RSA":
        return rsa.generate_private_key(65_537, 2_048)
    if family == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    return ec.generate_private_key({"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1()}[family])


def key_for(algorithm: str) -> Any:
    return private_key("RSA" if algorithm.startswith(("RS", "PS")) else algorithm)


def jwk(algorithm: str = "EdDSA", **fields: Any) -> dict[str, Any]:
    exported = jwt.get_algorithm_by_name(algorithm).to_jwk(key_for(algorithm).public_key())
    return {**json.loads(exported), **fields}


def sign(algorithm: str = "EdDSA", kid: str | None = None, **claims: Any) -> str:
    headers = None if kid is None else {"kid": kid}
    return jwt.encode(CLAIMS | claims, jwt.Key.load(key_for(algorithm), algorithm), headers=headers)


def verify(
    token: str, *keys: object, permissions: frozenset[Permission] = ALL_PERMISSIONS
) -> Caller | CredentialRefusal:
    key_set = parse_keys(json.dumps({"keys": keys or [jwk()]}).encode())
    issuer = Issuer("issuer", "gateway", frozenset(Role), key_set, granted=permissions)
    return verify_token(token, {"issuer": issuer}, now=NOW, skew=0)


@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS))
def test_a_signature_covers_the_claims(algorithm: str) -> None:
    key = jwk(algorithm)
    genuine = sign(algorithm)
    assert isinstance(verify(genuine, key), Caller)
    signed, _, signature = genuine.rpartition(".")
    other_claims = sign(algorithm, sub="root").rpartition(".")[0]
    assert verify(f"{other_claims}.{signature}", key) is CredentialRefusal.BAD_SIGNATURE
    raw = decode64(signature)
    middle = len(raw) // 2
    # A leading zero in ECDSA's second integer would be another encoding of the same signature.
    for altered in (bytes(len(raw)), raw + b"\0", raw[:middle] + b"\0" + raw[middle:]):
        assert verify(f"{signed}.{encode64(altered)}", key) is CredentialRefusal.BAD_SIGNATURE


@pytest.mark.parametrize(
    "fields", [{"key_ops": ["encrypt"]}, {"key_ops": "verify"}, {"kty": "EC"}, {"crv": "X25519"}]
)
def test_a_key_that_is_not_for_verification_is_ignored(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidKeySet, match="no usable signing key"):
        verify(sign(), jwk(**fields))


def test_an_unknown_key_id_selects_only_a_single_key_without_an_id() -> None:
    token = sign(kid="unknown")
    assert isinstance(verify(token, jwk()), Caller)
    assert verify(token, jwk(), jwk("ES256")) is CredentialRefusal.UNKNOWN_KEY
    assert verify(token, jwk(), jwk("ES256", kid="other")) is CredentialRefusal.UNKNOWN_KEY


@pytest.mark.parametrize(
    ("claims", "permissions"),
    [
        ({}, UNRESTRICTED),
        ({"tenants": []}, Permissions(frozenset())),
        ({"tenants": ["acme"]}, Permissions(frozenset({"acme"}))),
        ({"permissions": []}, Permissions(granted=frozenset())),
        ({"permissions": ["read", "unknown"]}, Permissions(granted=frozenset({Permission.READ}))),
    ],
)
def test_claims_narrow_the_rights_of_a_service(
    claims: dict[str, Any], permissions: Permissions
) -> None:
    caller = verify(sign(**claims))
    assert isinstance(caller, Caller)
    assert caller.permissions == permissions


def test_a_token_cannot_exceed_the_rights_of_its_issuer() -> None:
    caller = verify(sign(permissions=["read", "write"]), permissions=frozenset({Permission.READ}))
    assert isinstance(caller, Caller)
    assert caller.permissions.granted == {Permission.READ}


@pytest.mark.parametrize(
    "claims",
    [
        {"tenants": "acme"},
        {"tenants": None},
        {"tenants": ["acme", 1]},
        {"permissions": "read"},
        {"may": ["read"]},
        {"iat": "yesterday"},
        {"sub": "", "sid": "session"},
    ],
)
def test_malformed_claims_are_refused(claims: dict[str, Any]) -> None:
    assert verify(sign(**claims)) is CredentialRefusal.BAD_CLAIMS


def test_a_token_for_the_api_never_opens_an_app() -> None:
    caller = verify(sign())
    assert isinstance(caller, Caller)
    assert authorize_consumer(caller, OPEN_ACCESS, optional=True) == CallerRefusal(
        Reason.UNAUTHORIZED
    )
