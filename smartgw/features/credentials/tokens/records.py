"""The record of API tokens, dashboard sessions and remote gateways.

A token is a fixed prefix, 256 random bits in hex, an underscore and its full name. Only its digest
is stored.
"""

import hmac
import math
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.codec import OPTIONAL, UnixSeconds
from smartgw.base.creator import OPERATOR
from smartgw.base.permissions import Permission, Permissions
from smartgw.control.api.authentication import API_TOKEN_ISSUER, API_TOKEN_PREFIX, SESSION_ISSUER
from smartgw.control.api.models import Id
from smartgw.features.hosts.records import StoredPublicKey
from smartgw.proxy.auth.jwt import Caller, CredentialRefusal, Role
from smartgw.state.config_state import ConfigState
from smartgw.state.credentials import Digest, StoredCreator
from smartgw.state.kinds import Credential
from smartgw.state.lookups import Lookup
from smartgw_hosts.protocol.identity import PublicKey

API_TOKENS: Final = "api_tokens"
MAX_TOKENS: Final = 1000
"""The limit on the platform's API tokens, and on those of each tenant."""
ACTS_FOR: Final = Lookup()
"""API tokens by each of their tenants, and those of the platform under the empty name."""
MAX_TENANTS: Final = 100
DEFAULT_TTL: Final = 90 * 86_400
ROTATION_SECONDS: Final = 86_400
BY_ROLE: Final = Lookup()
"""Tokens by their `TokenRole`."""


class TokenRole(StrEnum):
    """Who holds a token. Each role has its own namespace."""

    SERVICE = "service"
    SESSION = "session"
    GATEWAY = "gateway"

    def full_name(self, name: str) -> str:
        """Return a name that is unique among all tokens, such as `gateway.edge-1`."""
        return name if self is TokenRole.SERVICE else f"{self}.{name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken:
    """An API token, without its secret. Times are Unix seconds.

    Attributes:
        id: Random, so that a later token with the same name inherits nothing.
        digest: The hex SHA-256 of the whole token.
        permissions: The values of its `Permission`s. Unknown values grant nothing.
        tenants: The sorted tenants that it can access, or empty for a platform token.
        apps: The sorted apps that it is limited to, or empty if it has no such limit.
        created: When the token was issued, which tells a short-lived token from an old one.
        expires: None for a remote gateway, which could not renew its token.
        creator: For a session, the person who signed in.
        person: The `sub` claim of a session's person, which never changes.
        grant: The `grant_id` of the grant that admitted a session's person.
        previous_digest: The digest of the previous secret, during a rotation.
        previous_expires: When the previous secret expires.
        cert_sha256: The hash of the client certificate that a remote gateway must present.
        public_key: A remote gateway's own key, which is pinned when the token is first used.
    """

    id: Id
    name: Id
    role: TokenRole = TokenRole.SERVICE
    digest: Digest
    permissions: tuple[str, ...] = ()
    tenants: Annotated[tuple[Id, ...], Field(max_length=MAX_TENANTS)] = ()
    apps: Annotated[tuple[str, ...], OPTIONAL] = ()
    created: Annotated[UnixSeconds, OPTIONAL] = 0.0
    expires: UnixSeconds | None = None
    creator: StoredCreator = OPERATOR
    person: Annotated[str, OPTIONAL] = ""
    grant: Annotated[str, OPTIONAL] = ""
    previous_digest: Annotated[Digest | None, OPTIONAL] = None
    previous_expires: Annotated[int, Field(ge=0, lt=1 << 37), OPTIONAL] = 0
    cert_sha256: Annotated[Digest | None, OPTIONAL] = None
    public_key: Annotated[StoredPublicKey | None, OPTIONAL] = None

    @property
    def full_name(self) -> str:
        return self.role.full_name(self.name)

    @property
    def key(self) -> str:
        return token_key(self.full_name)

    @property
    def ends(self) -> float:
        """When the token expires, or infinity."""
        return math.inf if self.expires is None else self.expires

    @property
    def credential(self) -> Credential:
        return Credential(
            kind="API token",
            id=self.id,
            name=self.full_name,
            creator=self.creator,
            expires=self.expires,
            tenants=self.tenants,
            digests=(self.digest,)
            if self.previous_digest is None
            else (self.digest, self.previous_digest),
            with_tenants=lambda tenants: replace(self, tenants=tenants),
        )

    @property
    def caller(self) -> Caller:
        permissions = Permissions(
            tenants=frozenset(self.tenants) or None,
            granted=frozenset(
                permission for permission in Permission if permission in self.permissions
            ),
            apps=frozenset(self.apps) or None,
        )
        is_session = self.role is TokenRole.SESSION
        # The prefix keeps a token from posing as the operator or as a person in the history.
        subject = self.creator.name if is_session else f"token:{self.full_name}"
        return Caller(
            Role.SERVICE,
            issuer=SESSION_ISSUER if is_session else API_TOKEN_ISSUER,
            subject=subject,
            session_id=self.name if is_session else subject,
            ends=self.ends,
            permissions=permissions,
            tokens=(self.id, *self.creator.tokens),
        )

    def accepts(self, digest: str, now: float) -> bool:
        """Return whether a digest belongs to the current secret, or to one that is rotating out."""
        is_old = now < self.previous_expires and hmac.compare_digest(
            digest, self.previous_digest or ""
        )
        return is_old or hmac.compare_digest(digest, self.digest)

    def rotated(self, digest: str, now: float) -> ApiToken:
        """Return a copy with a new secret, which replaces the unused one of a pending rotation."""
        if now < self.previous_expires:
            return replace(self, digest=digest)
        return replace(
            self,
            digest=digest,
            previous_digest=self.digest,
            previous_expires=int(now) + ROTATION_SECONDS,
        )

    def used(self, digest: str, public_key: PublicKey | None) -> ApiToken:
        """Return a remote gateway's record after it has presented a token and a key.

        The first use of a new token revokes the previous token and replaces the pinned key.
        Otherwise a pinned key stays, so a token that is stolen later cannot decrypt anything.
        """
        if self.previous_digest is not None and digest == self.digest:
            return replace(self, previous_digest=None, previous_expires=0, public_key=public_key)
        return replace(self, public_key=self.public_key or public_key)


def token_key(full_name: str) -> str:
    return f"{API_TOKENS}.{full_name}"


def gateway_key(gateway: str) -> str:
    """Return the record key of a remote gateway."""
    return token_key(TokenRole.GATEWAY.full_name(gateway))


def tokens_in(state: ConfigState, role: TokenRole) -> Iterator[ApiToken]:
    """Yield the tokens that have a role, in arbitrary order."""
    return state.find(ApiToken, BY_ROLE, role)


def generate_id() -> str:
    return secrets.token_hex(10)


def generate_token(full_name: str) -> str:
    return f"{API_TOKEN_PREFIX}{secrets.token_hex(32)}_{full_name}"


def digest_of(token: str) -> str:
    return sha256(token.encode(errors="replace")).hexdigest()


def verify_api_token(
    state: ConfigState, token: str, grant_ids: frozenset[str], now: float
) -> Caller | CredentialRefusal:
    """Return the service or person that a token identifies, or the reason for rejecting it."""
    name = token.removeprefix(API_TOKEN_PREFIX).partition("_")[2]
    record = state.get(token_key(name), ApiToken)
    if record is None or not record.accepts(digest_of(token), now):
        return CredentialRefusal.UNKNOWN_KEY
    if record.role is TokenRole.GATEWAY:
        return CredentialRefusal.NOT_A_SERVICE
    if record.role is TokenRole.SESSION and record.grant not in grant_ids:
        return CredentialRefusal.ROLE_NOT_GRANTED
    return record.caller if now < record.ends else CredentialRefusal.EXPIRED
