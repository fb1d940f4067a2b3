"""Tests JWT validation claim by claim, and JWK set parsing."""

import base64
import hashlib
import hmac
import json
from collections.abc import Mapping
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed448 import Ed448PrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.jwks import InvalidKeySet, parse_keys
from smartgw.proxy.auth import jwt as tokens
from smartgw.proxy.auth.jwt import (
    Caller,
    CredentialRefusal,
    Issuer,
    Role,
    extract_bearer_token,
    verify_token,
)

NOW = 1_800_000_000.0
SKEW = 30.0
KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
OTHER_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
ISSUER = "https://id.example"
AUDIENCE = "smartgw"
CLAIMS = {"iss": ISSUER, "aud": AUDIENCE, "sub": "deploy", "exp": NOW + 60, "role": "service"}


def raw(key: Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)


def b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def jwk(key: Ed25519PrivateKey = KEY, **overrides: object) -> dict[str, object]:
    return {"kty": "OKP", "crv": "Ed25519", "x": b64(raw(key)), "kid": "k1", **overrides}


def jwks(*keys: Mapping[str, object]) -> bytes:
    return json.dumps({"keys": keys}).encode()


def issuers(*roles: Role, keys: bytes = jwks(jwk())) -> dict[str, Issuer]:
    granted = frozenset(roles or (Role.SERVICE, Role.SESSION))
    return {ISSUER: Issuer(ISSUER, AUDIENCE, granted, parse_keys(keys))}


def token(
    claims: Mapping[str, Any] | None = None,
    *,
    key: Ed25519PrivateKey = KEY,
    header: Mapping[str, Any] | None = None,
    without: str = "",
    **changes: Any,
) -> str:
    payload = {**(claims or CLAIMS), **changes}
    payload.pop(without, None)
    return jwt.encode(payload, jwt.Key.load(key, "EdDSA"), headers={"kid": "k1", **(header or {})})


def raw_token(header: Mapping[str, Any], claims: Mapping[str, Any], signature: bytes = b"") -> str:
    """Build a token with an arbitrary header."""
    parts = [b64(json.dumps(part).encode()) for part in (header, claims)]
    return ".".join([*parts, b64(signature)])


def verdict(
    text: str | CredentialRefusal, roles: tuple[Role, ...] = ()
) -> Caller | CredentialRefusal:
    return verify_token(text, issuers(*roles), now=NOW, skew=SKEW)


def test_valid_token_is_accepted() -> None:
    """Service tokens are EdDSA JWTs from configured issuers."""
    assert verdict(token()) == Caller(Role.SERVICE, ISSUER, "deploy", "deploy")
    assert verdict(token(aud=["other", AUDIENCE])) == verdict(token())
    # Without a key ID, the only key is used.
    assert isinstance(verdict(jwt.encode(CLAIMS, jwt.Key.load(KEY, "EdDSA"))), Caller)


def test_session_is_identified_by_issuer_and_sid_or_sub() -> None:
    """A session is (issuer, `sid` or `sub`), never a token's id."""
    caller = verdict(token(role="session", sid="s-1", jti="t-1"))
    assert caller == Caller(Role.SESSION, ISSUER, "deploy", "s-1")
    caller = verdict(token(role="session", jti="t-2"))
    assert caller == Caller(Role.SESSION, ISSUER, "deploy", "deploy")


def test_the_role_is_one_that_the_issuer_may_grant() -> None:
    """An issuer that may grant only sessions cannot issue service tokens."""
    session_only = (Role.SESSION,)
    assert verdict(token(role="service"), session_only) is CredentialRefusal.ROLE_NOT_GRANTED
    named = verdict(token(without="role"), session_only)
    assert isinstance(named, Caller)
    assert named.role is Role.SESSION
    assert verdict(token(without="role")) is CredentialRefusal.ROLE_NOT_GRANTED
    for role in ("admin", "SERVICE", ["service"], {"service": 1}, None, 1, True, ""):
        assert verdict(token(role=role)) is CredentialRefusal.ROLE_NOT_GRANTED


@pytest.mark.parametrize("role", ["authenticated", "service_role", "SERVICE", ["service"], None])
def test_a_providers_own_role_claim_makes_a_session_but_never_a_service(role: object) -> None:
    caller = verdict(token(role=role), (Role.SESSION,))
    assert isinstance(caller, Caller)
    assert caller.role is Role.SESSION
    assert verdict(token(role=role), (Role.SERVICE,)) is CredentialRefusal.ROLE_NOT_GRANTED


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"iss": "https://evil.example"}, CredentialRefusal.UNKNOWN_ISSUER),
        ({"iss": ISSUER + "/"}, CredentialRefusal.UNKNOWN_ISSUER),
        ({"aud": "other"}, CredentialRefusal.WRONG_AUDIENCE),
        ({"aud": []}, CredentialRefusal.WRONG_AUDIENCE),
        ({"aud": "smartgw2"}, CredentialRefusal.WRONG_AUDIENCE),
        ({"aud": None}, CredentialRefusal.BAD_CLAIMS),
        ({"aud": {"smartgw": 1}}, CredentialRefusal.BAD_CLAIMS),
        ({"aud": [AUDIENCE, 1]}, CredentialRefusal.BAD_CLAIMS),
        ({"aud": [AUDIENCE] * 33}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": NOW - SKEW}, CredentialRefusal.EXPIRED),
        ({"exp": 0}, CredentialRefusal.EXPIRED),
        ({"exp": -1}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": str(NOW + 60)}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": True}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": None}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": 1e40}, CredentialRefusal.BAD_CLAIMS),
        ({"exp": 1 << 70}, CredentialRefusal.BAD_CLAIMS),
        ({"nbf": NOW + SKEW + 1}, CredentialRefusal.NOT_YET_VALID),
        ({"nbf": "soon"}, CredentialRefusal.BAD_CLAIMS),
        ({"nbf": None}, CredentialRefusal.BAD_CLAIMS),
        ({"iat": NOW + SKEW + 1}, CredentialRefusal.NOT_YET_VALID),
        ({"sub": ""}, CredentialRefusal.BAD_CLAIMS),
        ({"sub": "x" * 257}, CredentialRefusal.BAD_CLAIMS),
        ({"sub": "a\nb"}, CredentialRefusal.BAD_CLAIMS),
        ({"sid": ""}, CredentialRefusal.BAD_CLAIMS),
        ({"sid": None}, CredentialRefusal.BAD_CLAIMS),
        ({"sid": 7}, CredentialRefusal.BAD_CLAIMS),
    ],
)
def test_claims_are_validated_strictly(changes: dict[str, Any], refusal: CredentialRefusal) -> None:
    """Audience, issuer and expiry are checked."""
    assert verdict(token(**changes)) is refusal


@pytest.mark.parametrize("name", ["exp", "sub", "aud"])
def test_required_claims(name: str) -> None:
    """A token must have an expiry, a subject and an audience."""
    assert verdict(token(without=name)) is CredentialRefusal.BAD_CLAIMS


def test_clocks_may_differ_by_the_skew() -> None:
    """Times are checked with exactly the configured clock skew."""
    assert isinstance(verdict(token(exp=NOW - SKEW + 1)), Caller)
    assert isinstance(verdict(token(nbf=NOW + SKEW, iat=NOW + SKEW)), Caller)


def test_other_algorithms_are_rejected() -> None:
    """`none`, HS256 with the public key, Ed448 and a false `alg` are all rejected."""
    claims = dict(CLAIMS)
    header = {"alg": "none", "kid": "k1"}
    for alg in ("none", "None", "NONE", "", "eddsa", "Ed25519", "ES256", None, 1, ["EdDSA"]):
        for signature in (b"", KEY.sign(b"x")):
            text = raw_token({**header, "alg": alg}, claims, signature)
            assert verdict(text) in (CredentialRefusal.WRONG_ALGORITHM, CredentialRefusal.MALFORMED)
    # HMAC with the public key as the secret, both raw and as PEM.
    pem = KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    for secret in (raw(KEY), pem, jwks(jwk())):
        for alg in ("HS256", "EdDSA"):
            signed = raw_token({"alg": alg, "kid": "k1"}, claims).rstrip(".")
            mac = hmac.new(secret, signed.encode(), hashlib.sha256).digest()
            assert not isinstance(verdict(f"{signed}.{b64(mac)}"), Caller)
    other = jwt.encode(
        claims, jwt.Key.load(Ed448PrivateKey.generate(), "EdDSA"), headers={"kid": "k1"}
    )
    assert verdict(other) is CredentialRefusal.BAD_SIGNATURE


def test_key_embedded_in_the_token_is_ignored() -> None:
    """Keys come from the issuer's set alone, never from the token."""
    header = {
        "jwk": jwk(OTHER_KEY),
        "jku": "https://evil.example/jwks",
        "x5u": "https://evil.example",
    }
    assert verdict(token(key=OTHER_KEY, header=header)) is CredentialRefusal.BAD_SIGNATURE
    assert verdict(token(header={"kid": "k2"})) is CredentialRefusal.UNKNOWN_KEY
    assert verdict(token(key=OTHER_KEY)) is CredentialRefusal.BAD_SIGNATURE


@pytest.mark.parametrize(
    "header",
    [{"crit": ["exp"], "exp": 1}, {"b64": True}, {"typ": "logout+jwt"}, {"typ": 1}, {"kid": None}],
)
def test_critical_extensions_and_other_token_types_are_rejected(header: dict[str, Any]) -> None:
    """Critical extensions and other token types are rejected."""
    full = {"alg": "EdDSA", "kid": "k1", **header}
    signed = raw_token(full, CLAIMS).rstrip(".")
    text = f"{signed}.{b64(KEY.sign(signed.encode()))}"
    assert verdict(text) is CredentialRefusal.MALFORMED


def test_ambiguous_token_is_rejected() -> None:
    """Ambiguous token is rejected."""
    good = token()
    head, payload, signature = good.split(".")
    duplicate_claim = b'{"iss":"https://id.example","iss":"https://evil.example"}'
    for text in (
        f"{head}.{payload}",
        f"{good}.",
        f"{head}.{payload}.{signature}=",
        f"{head}.{payload}.{signature[:-1]}{chr(ord(signature[-1]) + 1)}",
        f"{head}.{b64(duplicate_claim)}.{signature}",
        f"{head}.{b64(b'[]')}.{signature}",
        f"{head}.{b64(b'[' * 2000)}.{signature}",
        f"{b64(b'[1]')}.{payload}.{signature}",
    ):
        assert verdict(text) in (CredentialRefusal.MALFORMED, CredentialRefusal.BAD_SIGNATURE), text


@pytest.mark.parametrize(
    "header_values",
    [
        ["Bearer a.b"],
        ["Bearer  a.b.c"],
        ["bearer a.b.c "],
        ["Basic a.b.c"],
        ["a.b.c"],
        ["Bearer a.b.c", "Bearer a.b.c"],
        ["Bearer a.b.c, Bearer a.b.c"],
        [f"Bearer a.b.{'c' * 16_400}"],
        ["Bearer a.b.ü"],
        [""],
    ],
)
def test_a_request_has_one_bearer_token(header_values: list[str]) -> None:
    """Exactly one well-formed Authorization header of bounded length is required."""
    assert extract_bearer_token(header_values) is CredentialRefusal.MALFORMED


def test_bearer_scheme_is_case_insensitive() -> None:
    """The scheme's name is compared without case (RFC 9110 11.1)."""
    assert extract_bearer_token(["bEARER a.b.c"]) == "a.b.c"
    assert extract_bearer_token([]) is CredentialRefusal.MISSING
    assert verdict(CredentialRefusal.MISSING) is CredentialRefusal.MISSING


@given(st.text(max_size=200) | st.binary(max_size=200).map(b64))
def test_verification_never_raises(text: str) -> None:
    """Any input produces a verdict."""
    for candidate in (text, f"{text}.{text}.{text}", token()[: len(text)]):
        assert isinstance(verdict(candidate), CredentialRefusal)


def test_every_verdict_costs_one_signature(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every input verifies exactly one signature, so that timing reveals nothing."""
    verified: list[str] = []
    real = tokens._verify_signature

    def counting_verify(text: str, algorithm: str, key: Any) -> bytes | None:
        verified.append(text)
        return real(text, algorithm, key)

    monkeypatch.setattr(tokens, "_verify_signature", counting_verify)
    candidates: list[str | CredentialRefusal] = [
        *(token(), token(exp=0), token(key=OTHER_KEY), token(header={"kid": "k2"})),
        *(token(iss="x"), token(role="session"), "a.b.c", "", CredentialRefusal.MISSING),
        raw_token({"alg": "none"}, CLAIMS),
    ]
    for text in candidates:
        verdict(text)
    assert len(verified) == len(candidates)
    assert real(tokens._DECOY_TOKEN, "EdDSA", tokens._DECOY_KEY) is None


# ---- key sets ----


def test_unsupported_keys_are_skipped() -> None:
    """A key set may include other keys, such as encryption keys."""
    rsa = {"kty": "RSA", "kid": "r", "n": "AQAB", "e": "AQAB"}
    found = parse_keys(
        jwks(
            rsa,
            jwk(kid="a"),
            jwk(OTHER_KEY, kid="b", use="enc"),
            jwk(OTHER_KEY, kid="c", alg="ES256"),
        )
    )
    assert set(found.named) == {"a"}


@pytest.mark.parametrize(
    "others",
    [
        [jwk(OTHER_KEY, kid="b", x="AAAA")],
        [jwk(OTHER_KEY, kid="b", x=b64(bytes(32)))],
        [jwk(OTHER_KEY, kid=1)],
        [jwk(kid="b"), jwk(OTHER_KEY, kid="b"), jwk(kid="b")],
        [jwk()],
    ],
)
def test_an_unusable_key_does_not_disable_the_others(others: list[dict[str, object]]) -> None:
    keys = jwks(*others, jwk())
    assert set(parse_keys(keys).named) == {"k1"}
    assert isinstance(verify_token(token(), issuers(keys=keys), now=NOW, skew=SKEW), Caller)


@pytest.mark.parametrize("encode", [base64.urlsafe_b64encode, base64.b64encode])
def test_a_key_may_have_padding(encode: Any) -> None:
    known = issuers(keys=jwks(jwk(x=encode(raw(KEY)).decode())))
    assert isinstance(verify_token(token(), known, now=NOW, skew=SKEW), Caller)


def test_a_token_may_have_as_many_groups_as_entra_sends() -> None:
    groups = [f"{number:08x}-0000-4000-8000-000000000000" for number in range(200)]
    text = token(roles=groups, other_claims="x" * 2_000)
    caller = verify_token(extract_bearer_token([f"Bearer {text}"]), issuers(), now=NOW, skew=SKEW)
    assert isinstance(caller, Caller)
    assert caller.roles == set(groups)
    too_long = token(padding="x" * tokens.MAX_TOKEN_BYTES)
    assert verify_token(too_long, issuers(), now=NOW, skew=SKEW) is CredentialRefusal.MALFORMED


def test_both_keys_work_during_rotation() -> None:
    """An issuer rotates its keys by having both for a while."""
    known = issuers(keys=jwks(jwk(kid="old"), jwk(OTHER_KEY, kid="new")))
    for key, kid in ((KEY, "old"), (OTHER_KEY, "new")):
        text = token(key=key, header={"kid": kid})
        assert isinstance(verify_token(text, known, now=NOW, skew=SKEW), Caller)
    # With two keys, a token must have a key ID.
    without_kid = jwt.encode(CLAIMS, jwt.Key.load(KEY, "EdDSA"))
    assert verify_token(without_kid, known, now=NOW, skew=SKEW) is CredentialRefusal.UNKNOWN_KEY


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "not a JWK set"),
        (b"[]", "not a JWK set"),
        (b'{"keys": {}}', "not a JWK set"),
        (b'{"keys": [1]}', "not a JWK set"),
        (b'{"keys": [], "keys": []}', "duplicate field"),
        (b'{"keys": []}', "no usable signing key"),
        (b" " * 65_537, "larger"),
        (jwks(*([jwk()] * 33)), "more than 32"),
        (jwks(jwk(), jwk(OTHER_KEY)), "the same kid as another key"),
        (jwks(jwk(d="AAAA")), "private"),
        (jwks({"kty": "oct", "k": "AAAA"}), "private"),
        (jwks(jwk(x=b64(bytes(32)))), "prime-order"),
        (jwks(jwk(x=b64(b"\1" + bytes(31)))), "prime-order"),
        (jwks(jwk(x=b64(raw(KEY)) + "!")), "base64"),
        (jwks(jwk(x="AAAA")), "32 bytes"),
        (jwks(jwk(x=None)), "missing"),
        (jwks(jwk(kid="")), "kid must be"),
        (jwks(jwk(kid=1)), "kid must be"),
    ],
)
def test_invalid_key_set_is_rejected(data: bytes, message: str) -> None:
    """The error says why the only key is unusable, and weak keys are never accepted."""
    with pytest.raises(InvalidKeySet, match=message):
        parse_keys(data)
