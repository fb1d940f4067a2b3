"""The sessions of people who signed in through OpenID Connect (contract 10.7).

A session's token has the prefix of an API token, so that the proxy hides it from apps and logs.
Only its digest is stored.
"""

import hmac
import json
import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final

from smartgw.base.codec import Codec, UnixSeconds, as_tuple
from smartgw.base.jwks import MAX_NAME
from smartgw.base.rights import Right, ServiceRights
from smartgw.control.api.authentication import API_TOKEN_PREFIX, SESSION_ISSUER
from smartgw.control.api.models import Id
from smartgw.features.hosts.records import Digest
from smartgw.features.tokens.records import digest_of
from smartgw.features.tokens.settings import Grant, OidcConfig
from smartgw.proxy.auth.jwt import Caller, Refusal, Role
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Kind

SESSION_PREFIX: Final = f"{API_TOKEN_PREFIX}session"
SESSION_SECONDS: Final = 8 * 3600.0
MAX_SESSIONS: Final = 2000
MAX_SESSIONS_PER_PERSON: Final = 10
"""Each browser tab has its own session."""
_MAX_EXPIRED_PER_SIGN_IN: Final = 10

Claims = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """A session, without its token.

    Attributes:
        id: The start of `digest`.
        digest: The hex SHA-256 of the token.
        person: The provider's `sub` claim, which never changes.
        subject: The name in the audit log, such as `user:ann@example.com`.
        grant: The `grant_id` of the grant that admitted the person.
        scope: The only tenant that the session can access, or None for the platform.
        expires: When it expires, in Unix seconds.
    """

    id: Id
    digest: Digest
    person: str
    subject: str
    grant: str
    permissions: Annotated[tuple[str, ...], as_tuple(list[str])]
    scope: Id | None
    expires: UnixSeconds

    @property
    def caller(self) -> Caller:
        rights = ServiceRights(
            tenants=None if self.scope is None else frozenset([self.scope]),
            may=frozenset(right for right in Right if right in self.permissions) - {Right.ADMIN},
        )
        return Caller(
            Role.SERVICE, SESSION_ISSUER, self.subject, self.id, ends=self.expires, rights=rights
        )


def session_key(session_id: str) -> str:
    return f"sessions.{session_id}"


def generate_session_token() -> str:
    return f"{SESSION_PREFIX}{secrets.token_hex(32)}"


def _session_id(token: str) -> str:
    return digest_of(token)[:20]


def grant_id(config: OidcConfig, grant: Grant) -> str:
    """Return an ID that changes with the grant and the provider, which ends their sessions."""
    provider = [config.issuer, config.client_id]
    rule = [grant.claim, grant.value, grant.tenant, sorted(grant.permissions)]
    return digest_of(json.dumps([provider, rule]))[:20]


def claim_value(claims: Claims, name: str) -> object:
    """Return a claim, or None. Dots select nested fields, unless a claim has the whole name."""
    if name in claims:
        return claims[name]
    value: object = claims
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def find_grant(grants: Iterable[Grant], claims: Claims) -> Grant | None:
    """Return the first grant that matches a person's claims."""
    for grant in grants:
        value = claim_value(claims, grant.claim)
        if grant.value in (value if isinstance(value, list) else [value]):
            return grant
    return None


def subject_of(config: OidcConfig, claims: Claims) -> str:
    """Return a person's name for the audit log."""
    name = claim_value(claims, config.username_claim)
    if not isinstance(name, str) or not name or not name.isprintable():
        name = claims["sub"]
    # The prefix keeps a person from posing as the operator or as a token.
    return f"user:{name}"[:MAX_NAME]


def new_session(
    config: OidcConfig, grant: Grant, claims: Claims, token: str, now: float
) -> Session:
    return Session(
        id=_session_id(token),
        digest=digest_of(token),
        person=claims["sub"],
        subject=subject_of(config, claims),
        grant=grant_id(config, grant),
        permissions=grant.permissions,
        scope=grant.tenant,
        expires=now + SESSION_SECONDS,
    )


def sessions_to_delete(sessions: Iterable[Session], person: str, now: float) -> list[Session]:
    """Return the sessions to delete before a person gets another one.

    When the table is full, the tenant with the most sessions loses its oldest, so that no tenant
    can lock out the operators or another tenant.
    """
    by_age = sorted(sessions, key=lambda session: session.expires)
    expired = [session for session in by_age if session.expires <= now]
    live = by_age[len(expired) :]
    own = [session for session in live if session.person == person]
    evicted = own[: 1 - MAX_SESSIONS_PER_PERSON]
    remaining = [session for session in live if session not in evicted]
    while len(remaining) >= MAX_SESSIONS:
        ((largest, _),) = Counter(session.scope for session in remaining).most_common(1)
        oldest = next(session for session in remaining if session.scope == largest)
        remaining.remove(oldest)
        evicted.append(oldest)
    return expired[:_MAX_EXPIRED_PER_SIGN_IN] + evicted


def verify_session(
    state: ConfigState, token: str, grant_ids: Collection[str], now: float
) -> Caller | Refusal:
    """Return the caller that a session's token identifies, or the reason for rejecting it."""
    session = state.get(session_key(_session_id(token)), Session)
    if session is None or not hmac.compare_digest(session.digest, digest_of(token)):
        return Refusal.UNKNOWN_KEY
    if session.grant not in grant_ids:
        return Refusal.ROLE_NOT_GRANTED
    return session.caller if now < session.expires else Refusal.EXPIRED


_CODEC: Final = Codec(Session)
# Neither a rollback nor a restore may bring back a session that has ended.
SESSIONS: Final = Kind(
    prefix="sessions",
    model=Session,
    key=lambda session: session_key(session.id),
    read=_CODEC.load,
    write=_CODEC.dump,
    describe="dashboard session {}".format,
    listed=lambda _: True,
    history="none",
    versioned=False,
    is_restored=False,
)
