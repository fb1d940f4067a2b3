"""The records of API tokens, and their verification (contract 10.5).

A token is a fixed prefix, 256 random bits in hex, an underscore and its name. Only its digest is
stored.
"""

import hmac
import secrets
from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Final

from smartgw.base.codec import Codec, UnixSeconds, as_tuple
from smartgw.base.rights import Right, ServiceRights
from smartgw.control.api.authentication import API_TOKEN_ISSUER, API_TOKEN_PREFIX
from smartgw.control.api.models import Id
from smartgw.features.hosts.records import Digest
from smartgw.proxy.auth.jwt import Caller, Refusal, Role
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Kind

MAX_TOKENS: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken:
    """An API token, without its secret.

    Attributes:
        digest: The hex SHA-256 of the whole token.
        permissions: The values of its `Right`s. Unknown values grant nothing.
        scope: The only tenant that the token can access, or None for a platform token.
        expires: When it expires, in Unix seconds.
        created_by: The subject of the caller that created it.
    """

    name: Id
    digest: Digest
    permissions: Annotated[tuple[str, ...], as_tuple(list[str])]
    scope: Id | None
    expires: UnixSeconds
    created_by: str

    @property
    def caller(self) -> Caller:
        rights = ServiceRights(
            tenants=None if self.scope is None else frozenset([self.scope]),
            may=frozenset(right for right in Right if right in self.permissions),
        )
        # The prefix keeps a token from posing as the operator or as a person in the history.
        subject = f"token:{self.name}"
        return Caller(
            Role.SERVICE, API_TOKEN_ISSUER, subject, subject, ends=self.expires, rights=rights
        )


def token_key(name: str) -> str:
    return f"api_tokens.{name}"


def generate_token(name: str) -> str:
    return f"{API_TOKEN_PREFIX}{secrets.token_hex(32)}_{name}"


def digest_of(token: str) -> str:
    return sha256(token.encode()).hexdigest()


def verify_api_token(state: ConfigState, token: str, now: float) -> Caller | Refusal:
    """Return the caller that a token identifies, or the reason for rejecting it."""
    name = token.removeprefix(API_TOKEN_PREFIX).partition("_")[2]
    record = state.get(token_key(name), ApiToken)
    if record is None or not hmac.compare_digest(record.digest, digest_of(token)):
        return Refusal.UNKNOWN_KEY
    return record.caller if now < record.expires else Refusal.EXPIRED


_CODEC: Final = Codec(ApiToken)
# Even tenant-scoped tokens are platform records, so they stay out of remote gateways' bundles.
API_TOKENS: Final = Kind(
    prefix="api_tokens",
    model=ApiToken,
    key=lambda token: token_key(token.name),
    read=_CODEC.load,
    write=_CODEC.dump,
    describe="API token {}".format,
    listed=lambda _: True,
)
