"""A token issuer for tests, with keys, a JWK set, and valid and invalid tokens."""

import base64
import hashlib
import hmac
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smartgw.settings.sections.auth import AuthConfig

NAME = "https://platform.example"
AUDIENCE = "smartgw"
API = "api.smart-app.test"


def b64(data: bytes) -> str:
    """Encode as base64url without padding."""
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def signing_key(kid: str) -> Ed25519PrivateKey:
    """Derive a deterministic key from a key ID."""
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(kid.encode()).digest())


def raw_public_key(kid: str) -> bytes:
    """Return the 32 raw bytes of the public key."""
    return signing_key(kid).public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)


def key_set(*kids: str) -> bytes:
    """Return a JWK set with these keys."""
    keys = [
        {"kty": "OKP", "crv": "Ed25519", "x": b64(raw_public_key(kid)), "kid": kid} for kid in kids
    ]
    return json.dumps({"keys": keys}).encode()


def token(role: str = "service", *, kid: str = "k1", **changes: Any) -> str:
    """Return a signed token. `changes` overrides its claims, and None removes a claim."""
    now = time.time()
    claims = {"iss": NAME, "aud": AUDIENCE, "sub": "tests", "exp": now + 600, "role": role}
    claims = {name: value for name, value in {**claims, **changes}.items() if value is not None}
    return jwt.encode(claims, jwt.Key.load(signing_key(kid), "EdDSA"), headers={"kid": kid})


def build_raw_token(
    header: Mapping[str, Any], claims: Mapping[str, Any], secret: bytes | None
) -> str:
    """Build a token with any header, signed with HMAC-SHA256, or unsigned without `secret`."""
    signed = ".".join(b64(json.dumps(part).encode()) for part in (header, claims))
    mac = b"" if secret is None else hmac.new(secret, signed.encode(), hashlib.sha256).digest()
    return f"{signed}.{b64(mac)}"


def forged_credentials() -> dict[str, list[str]]:
    """Return invalid Authorization headers, keyed by what is wrong with them."""
    claims = {"iss": NAME, "aud": AUDIENCE, "sub": "tests", "exp": 1 << 36, "role": "service"}
    public = signing_key("k1").public_key()
    pem = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    wrong_key_token = jwt.encode(
        claims, jwt.Key.load(signing_key("unlisted"), "EdDSA"), headers={"kid": "k1"}
    )
    valid_token = token()
    head, payload, _ = valid_token.split(".")
    return {
        "none": [],
        "empty": [""],
        "basic": ["Basic dGVzdHM6dGVzdHM="],
        "no token": ["Bearer"],
        "garbage": ["Bearer a.b.c"],
        "forged": [f"Bearer {wrong_key_token}"],
        "altered": [f"Bearer {head}.{payload[:-2]}AA.{valid_token.split('.')[2]}"],
        "unsigned": [f"Bearer {head}.{payload}."],
        "expired": [f"Bearer {token(exp=time.time() - 3600)}"],
        "not yet": [f"Bearer {token(nbf=time.time() + 3600)}"],
        "wrong audience": [f"Bearer {token(aud='other')}"],
        "wrong issuer": [f"Bearer {token(iss='https://evil.example')}"],
        "alg none": [f"Bearer {build_raw_token({'alg': 'none', 'kid': 'k1'}, claims, None)}x"],
        "HS256 with the public key": [
            f"Bearer {build_raw_token({'alg': 'HS256', 'kid': 'k1'}, claims, raw_public_key('k1'))}"
        ],
        "HS256 with its PEM": [
            f"Bearer {build_raw_token({'alg': 'HS256', 'kid': 'k1'}, claims, pem)}"
        ],
        "twice": [f"Bearer {valid_token}", f"Bearer {valid_token}"],
        "session": [f"Bearer {token('session')}"],
    }


def auth(*kids: str) -> AuthConfig:
    """Return auth settings that trust this issuer."""
    jwks = key_set(*(kids or ("k1",))).decode()
    return AuthConfig.model_validate(
        {"issuer": [{"issuer": NAME, "jwks": jwks, "roles": ["service", "session"]}]}
    )


def settings(folder: Path) -> dict[str, Any]:
    """Return the gateway config sections that accept this issuer's service tokens."""
    issuer = {"issuer": NAME, "jwks": key_set("k1").decode(), "roles": ["service", "session"]}
    return {
        "hostnames": [API],
        "auth": {"issuer": [issuer]},
        "log": {"access": "off", "audit": str(folder / "audit.jsonl")},
    }
