"""Verifies bearer tokens for the API and for apps.

A token is a signed JWT with a valid issuer, audience and validity period. The payload is not
trusted until the signature is verified.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_der_private_key
lazy import jwt

from smartgw.base.creator import Creator
from smartgw.base.errors import Reason
from smartgw.base.jwks import ALGORITHMS, ED25519, MAX_NAME, IssuerKey, KeySet, parse_keys
from smartgw.base.permissions import (
    ALL_PERMISSIONS,
    UNRESTRICTED,
    Permission,
    Permissions,
    permissions_from_claims,
)
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.consumer import (
    NO_ROLE,
    WRONG_KIND,
    CallerRefusal,
    Consumer,
    ConsumerKind,
    rule_for,
)
from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64, encode64
from smartgw_hosts.protocol.strict_json import parse_object

MAX_TOKEN_BYTES: Final = 16_384
"""The default limit of one header. With its maximum of 200 groups, an Entra token has 12 KiB."""
_MAX_AUDIENCES: Final = 32
_MAX_JSON_VALUES: Final = 512
"""Maximum number of JSON values in the header and in the claims."""
# RFC 8725 3.11: other token types, such as logout tokens, are not credentials.
_TOKEN_TYPES: Final = frozenset(("jwt", "at+jwt", "application/at+jwt"))
_BEARER = re.compile(r"[Bb][Ee][Aa][Rr][Ee][Rr] ([A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+)")
# A decoy is verified when there is no real signature to check, so that response timing reveals
# nothing.
_DECOY_KEY = parse_keys(
    b'{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}'
).unnamed[0]
_DECOY_TOKEN = f"eyJhbGciOiJFZERTQSJ9.{'QUFB' * 60}.{'A' * 85}Q"


class Role(StrEnum):
    """The type of caller. The API accepts only services and sessions."""

    SERVICE = "service"
    SESSION = "session"
    CALLER = "caller"


class CredentialRefusal(StrEnum):
    """Why a credential was rejected. Shown to operators but not to callers."""

    MISSING = "missing"
    MALFORMED = "malformed"
    WRONG_ALGORITHM = "wrong_algorithm"
    UNKNOWN_ISSUER = "unknown_issuer"
    UNKNOWN_KEY = "unknown_key"
    BAD_SIGNATURE = "bad_signature"
    WRONG_AUDIENCE = "wrong_audience"
    EXPIRED = "expired"
    NOT_YET_VALID = "not_yet_valid"
    BAD_CLAIMS = "bad_claims"
    ROLE_NOT_GRANTED = "role_not_granted"
    NOT_A_SERVICE = "not_a_service"
    DELETED_TENANT = "deleted_tenant"


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller.

    Attributes:
        issuer: the token's issuer, or "operator".
        subject: the token's subject, 1 to 256 characters.
        session_id: the token's `sid`, or else its subject. Limits and quotas identify a session by
            issuer and session ID.
        roles: the app roles granted by the issuer.
        ends: when the token expires, in Unix seconds, including the allowed clock skew.
        permissions: a service's API permissions.
        tokens: the IDs of the caller's API token and its ancestors, or empty if it has none.
    """

    role: Role
    issuer: str
    subject: str
    session_id: str
    roles: frozenset[str] = field(default=frozenset(), compare=False)
    ends: float = field(default=math.inf, compare=False)
    permissions: Permissions = field(default=UNRESTRICTED, compare=False)
    tokens: tuple[str, ...] = field(default=(), compare=False)

    @property
    def creator(self) -> Creator:
        """What a credential that this caller creates records about it."""
        return Creator(self.subject, self.tokens)


@dataclass(frozen=True, slots=True)
class Issuer:
    """A trusted token issuer.

    Attributes:
        name, audience: required values of `iss` and `aud`.
        roles: the roles that the issuer may grant. If there is only one, tokens may omit it.
        role_claim: the claim that holds the caller's app roles. Dots select nested fields.
        granted: the maximum API permissions of the issuer's service tokens.
    """

    name: str
    audience: str
    roles: frozenset[Role]
    keys: KeySet
    role_claim: str = "roles"
    granted: frozenset[Permission] = ALL_PERMISSIONS


def extract_bearer_token(header_values: Sequence[str]) -> str | CredentialRefusal:
    """Extract the bearer token from Authorization headers (RFC 6750 2.1), or a refusal."""
    if not header_values:
        return CredentialRefusal.MISSING
    match = _BEARER.fullmatch(header_values[0])
    if len(header_values) > 1 or match is None or len(match[1]) > MAX_TOKEN_BYTES:
        return CredentialRefusal.MALFORMED
    return match[1]


@dataclass(frozen=True, slots=True)
class UnverifiedClaims:
    """The fields of an unverified token that are used to select the verification key."""

    issuer: str
    kid: str | None
    algorithm: str


def peek_claims(token: str) -> UnverifiedClaims | CredentialRefusal:
    """Return a token's unverified issuer and key id, or the reason for rejecting it."""
    try:
        if len(token) > MAX_TOKEN_BYTES:
            return CredentialRefusal.MALFORMED
        header_part, payload_part, _ = token.split(".")
        header = parse_object(decode64(header_part), _MAX_JSON_VALUES)
        payload = parse_object(decode64(payload_part), _MAX_JSON_VALUES)
    except ValueError:
        return CredentialRefusal.MALFORMED
    algorithm = header.get("alg")
    if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
        return CredentialRefusal.WRONG_ALGORITHM
    kid, kind = header.get("kid", ""), header.get("typ", "JWT")
    issuer = payload.get("iss")
    if not isinstance(kid, str) or not isinstance(kind, str) or not isinstance(issuer, str):
        return CredentialRefusal.MALFORMED
    if kind.lower() not in _TOKEN_TYPES or {"crit", "b64"} & header.keys():
        return CredentialRefusal.MALFORMED
    return UnverifiedClaims(issuer, kid or None, algorithm)


def claimed_consumer(token: str, has_sessions: Mapping[str, bool]) -> str | None:
    """Return the `Consumer.text` that a token claims, without verifying it, or None.

    `has_sessions` maps each known issuer to whether it may issue session tokens.
    """
    unverified = peek_claims(token)
    if isinstance(unverified, CredentialRefusal) or unverified.issuer not in has_sessions:
        return None
    claims = parse_object(decode64(token.split(".")[1]))
    name = (has_sessions[unverified.issuer] and claims.get("sid")) or claims.get("sub")
    return f"{unverified.issuer} {name}"


def verify_token(
    token: str | CredentialRefusal, issuers: Mapping[str, Issuer], *, now: float, skew: float
) -> Caller | CredentialRefusal:
    """Verify a token and return its caller, or the reason for rejecting it.

    `now` is in Unix seconds and `skew` in seconds. Exactly one signature is verified for any input,
    to keep timing uniform.
    """
    unverified = token if isinstance(token, CredentialRefusal) else peek_claims(token)
    issuer = key = None
    refusal = unverified if isinstance(unverified, CredentialRefusal) else None
    if isinstance(unverified, UnverifiedClaims):
        issuer = issuers.get(unverified.issuer)
        key = None if issuer is None else issuer.keys.find(unverified.kid)
        if issuer is None:
            refusal = CredentialRefusal.UNKNOWN_ISSUER
        elif key is None:
            refusal = CredentialRefusal.UNKNOWN_KEY
        elif unverified.algorithm not in key.algorithms:
            refusal = CredentialRefusal.WRONG_ALGORITHM
    if (
        refusal is not None
        or key is None
        or issuer is None
        or not isinstance(unverified, UnverifiedClaims)
    ):
        _verify_signature(_DECOY_TOKEN, ED25519, _DECOY_KEY)
        return refusal or CredentialRefusal.MALFORMED
    payload = _verify_signature(str(token), unverified.algorithm, key)
    if payload is None:
        return CredentialRefusal.BAD_SIGNATURE
    return _validate_claims(parse_object(payload), issuer, now, skew)


def to_caller_refusal(refusal: CredentialRefusal) -> CallerRefusal:
    """Return the error shown to an app's caller. Only expiry is reported specifically."""
    expired = refusal is CredentialRefusal.EXPIRED
    return CallerRefusal(Reason.CREDENTIAL_EXPIRED if expired else Reason.UNAUTHORIZED)


def authorize_consumer(
    caller: Caller, access: AppAccessConfig, *, optional: bool
) -> Consumer | CallerRefusal:
    """Return the consumer for a verified token, or why the app rejects it.

    `optional` is true if the app is public or the caller needs no credential.
    """
    if caller.role is Role.SERVICE:
        return CallerRefusal(Reason.UNAUTHORIZED)  # service tokens are API-only
    if caller.role is Role.SESSION:
        return to_consumer(caller) if access.sessions or optional else WRONG_KIND
    rule = rule_for(access.issuers, caller.issuer, caller.subject, caller.roles)
    if rule is None and not optional:
        return NO_ROLE if access.issuers else WRONG_KIND
    return to_consumer(caller, role="" if rule is None else rule.role)


def to_consumer(caller: Caller, role: str = "") -> Consumer:
    """Return the consumer that a verified token identifies, without authorizing it."""
    if caller.role is Role.SESSION:
        return Consumer(ConsumerKind.SESSION, caller.session_id, caller.issuer, groups=caller.roles)
    return Consumer(
        kind=ConsumerKind.TOKEN,
        name=caller.subject,
        issuer=caller.issuer,
        role=role,
        groups=caller.roles,
    )


def _verify_signature(token: str, algorithm: str, key: IssuerKey) -> bytes | None:
    """Return the payload if `key` has signed it (RFC 7515 5.2), else None."""
    signed, _, signature = token.rpartition(".")
    try:
        key.verify(algorithm, decode64(signature), signed.encode("ascii"))
        return decode64(signed.partition(".")[2])
    except InvalidSignature, ValueError:
        return None


def _validate_claims(
    claims: Mapping[str, Any], issuer: Issuer, now: float, skew: float
) -> Caller | CredentialRefusal:
    audience = claims.get("aud")
    audiences = audience if isinstance(audience, list) else [audience]
    if not all(isinstance(entry, str) for entry in audiences) or len(audiences) > _MAX_AUDIENCES:
        return CredentialRefusal.BAD_CLAIMS
    expires = _numeric_date(claims.get("exp"))
    not_before, issued = (_numeric_date(claims.get(name, 0)) for name in ("nbf", "iat"))
    subject, session_id = claims.get("sub"), claims.get("sid", claims.get("sub"))
    if expires is None or not_before is None or issued is None:
        return CredentialRefusal.BAD_CLAIMS
    if not _is_name(subject) or not _is_name(session_id):
        return CredentialRefusal.BAD_CLAIMS
    if issuer.audience not in audiences:
        return CredentialRefusal.WRONG_AUDIENCE
    if now >= expires + skew:
        return CredentialRefusal.EXPIRED
    if now < max(not_before, issued) - skew:
        return CredentialRefusal.NOT_YET_VALID
    role = _role(claims, issuer.roles)
    if role is None:
        return CredentialRefusal.ROLE_NOT_GRANTED
    try:
        permissions = (
            permissions_from_claims(claims, issuer.granted)
            if role is Role.SERVICE
            else UNRESTRICTED
        )
    except ValueError:
        return CredentialRefusal.BAD_CLAIMS
    return Caller(
        role,
        issuer=issuer.name,
        subject=str(subject),
        session_id=str(session_id),
        roles=_app_roles(claims, issuer.role_claim),
        ends=expires + skew,
        permissions=permissions,
    )


def _role(claims: Mapping[str, Any], granted: frozenset[Role]) -> Role | None:
    default = next(iter(granted)) if len(granted) == 1 else None
    claimed_role = claims.get("role", default)
    if isinstance(claimed_role, str) and claimed_role in granted:
        return Role(claimed_role)
    # Third-party issuers may omit this claim or use it for other purposes. Such a token never
    # becomes a service.
    is_our_role = claimed_role in tuple(Role)
    if default is Role.SESSION and not is_our_role:
        return Role.SESSION
    return Role.CALLER if Role.CALLER in granted else None


def _app_roles(claims: Mapping[str, Any], name: str) -> frozenset[str]:
    """Return the roles in a claim, which is a list or a space-separated string."""
    value: object = claims.get(name)
    if value is None:
        value = claims
        for part in name.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
    words = value.split(" ") if isinstance(value, str) else value
    if not isinstance(words, list):
        return frozenset()
    return frozenset(word for word in words if isinstance(word, str) and word)


def _numeric_date(value: object) -> float | None:
    """Return a NumericDate (RFC 7519 2), or None if it is out of range."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if 0 <= value < 1 << 40 else None  # NaN fails both comparisons


def _is_name(value: object) -> bool:
    return isinstance(value, str) and 1 <= len(value) <= MAX_NAME and value.isprintable()


ISSUER: Final = "smartgw-development"
AUDIENCE: Final = "smartgw"


def key_set(keys: Sequence[PublicKey]) -> str:
    """Return public keys as a JWK set (RFC 7517, RFC 8037)."""
    jwks = [
        {
            "kty": "OKP",
            "crv": "Ed25519",
            "use": "sig",
            "alg": ED25519,
            "kid": key.key_id,
            "x": encode64(key.value),
        }
        for key in keys
    ]
    return json.dumps({"keys": jwks}, indent=2) + "\n"


def mint(
    identity: Identity,
    role: Role,
    subject: str,
    *,
    now: float,
    ttl: float,
    issuer: str = ISSUER,
    audience: str = AUDIENCE,
    session_id: str | None = None,
    permissions: Permissions = UNRESTRICTED,
) -> str:
    """Return a signed token that is valid from `now` (Unix seconds) for `ttl` seconds."""
    key = load_der_private_key(identity.pkcs8(), None)
    assert isinstance(key, Ed25519PrivateKey)
    claims: dict[str, object] = {
        "iss": issuer,
        "aud": audience,
        "sub": subject,
        "role": role.value,
        "iat": int(now),
        "exp": int(now + ttl),
    }
    if session_id is not None:
        claims["sid"] = session_id
    if permissions.tenants is not None:
        claims["tenants"] = sorted(permissions.tenants)
    if permissions.granted != ALL_PERMISSIONS:
        claims["permissions"] = sorted(permissions.granted)
    headers = {"kid": identity.public_key.key_id}
    return jwt.encode(claims, jwt.Key.load(key, ED25519), headers=headers)
