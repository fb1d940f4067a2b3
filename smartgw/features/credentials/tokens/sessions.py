"""The sessions of people who signed in through OpenID Connect."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

from smartgw.base.creator import Creator
from smartgw.base.jwks import MAX_NAME
from smartgw.control.api.revocation import BATCH_SIZE
from smartgw.features.credentials.settings import Grant, OidcConfig
from smartgw.features.credentials.tokens.records import (
    ApiToken,
    TokenRole,
    digest_of,
    generate_id,
    generate_token,
    tokens_in,
)
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.settings import SETTINGS_KEY, SharedSettings

SESSION_SECONDS: Final = 8 * 3600.0
MAX_SESSIONS: Final = 2000
MAX_SESSIONS_PER_PERSON: Final = 10
"""Each browser tab has its own session."""
_MAX_EXPIRED_PER_SIGN_IN: Final = 10

type Claims = Mapping[str, Any]


def grant_id(issuer: str, config: OidcConfig, grant: Grant) -> str:
    """Return an ID that changes with the grant and the provider, which ends their sessions."""
    provider = [issuer, config.client_id, config.trust_unverified_email]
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
    issuer: str, config: OidcConfig, grant: Grant, claims: Claims, now: float
) -> tuple[ApiToken, str]:
    """Return the record and the secret of a new session."""
    name = generate_id()
    secret = generate_token(TokenRole.SESSION.full_name(name))
    session = ApiToken(
        id=name,
        name=name,
        role=TokenRole.SESSION,
        digest=digest_of(secret),
        person=claims["sub"],
        creator=Creator(subject_of(config, claims)),
        grant=grant_id(issuer, config, grant),
        permissions=grant.permissions,
        tenants=() if grant.tenant is None else (grant.tenant,),
        expires=now + SESSION_SECONDS,
    )
    return session, secret


def sessions_to_delete(sessions: Iterable[ApiToken], person: str, now: float) -> list[ApiToken]:
    """Return the sessions to delete before a person gets another one.

    When the table is full, the tenant with the most sessions loses its oldest, so that no tenant
    can lock out the operators or another tenant.
    """
    by_age = sorted(sessions, key=lambda session: session.ends)
    expired = [session for session in by_age if session.ends <= now]
    live = by_age[len(expired) :]
    own = [session for session in live if session.person == person]
    evicted = own[: 1 - MAX_SESSIONS_PER_PERSON]
    remaining = [session for session in live if session not in evicted]
    while len(remaining) >= MAX_SESSIONS:
        ((largest, _),) = Counter(session.tenants for session in remaining).most_common(1)
        oldest = next(session for session in remaining if session.tenants == largest)
        remaining.remove(oldest)
        evicted.append(oldest)
    return expired[:_MAX_EXPIRED_PER_SIGN_IN] + evicted


def grant_ids(config: OidcConfig) -> frozenset[str]:
    """Return the IDs of the grants in these settings."""
    if config.issuer is None:
        return frozenset()
    return frozenset(grant_id(config.issuer, config, grant) for grant in config.grants)


def sessions_ended_by(state: ConfigState, change: StateChange) -> StateChange:
    """Return deletions for the sessions whose grant a change of the settings removes.

    Such sessions are rejected anyway, but restoring the grant must not bring them back. Those that
    do not fit in this change are deleted by the next one.
    """
    if SETTINGS_KEY not in change:
        return {}
    before, after = (
        _stored_grant_ids(state.record(SETTINGS_KEY)),
        _stored_grant_ids(change[SETTINGS_KEY]),
    )
    sessions = list(tokens_in(state, TokenRole.SESSION))
    restored = after - before
    revived = [session.key for session in sessions if session.grant in restored]
    ended = [session.key for session in sessions if session.grant not in after]
    return dict.fromkeys(revived + ended[: max(0, BATCH_SIZE - len(revived))])


def _stored_grant_ids(record: object) -> frozenset[str]:
    values = record.values if isinstance(record, SharedSettings) else {}
    oidc = {
        "issuer": values.get("oidc.issuer"),
        "client_id": values.get("oidc.client_id"),
        "grants": values.get("oidc.grants", []),
    }
    try:
        return grant_ids(OidcConfig.model_validate(oidc))
    except ValueError:
        return frozenset()
