"""The sign-in settings, ID tokens, grants and the limits on sessions."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.base.jwks import parse_keys
from smartgw.control.api.responses import ApiError
from smartgw.features.credentials.settings import Grant, OidcConfig
from smartgw.features.credentials.tokens import sessions_api
from smartgw.features.credentials.tokens.oidc import (
    InvalidSignIn,
    ProviderError,
    code_challenge,
    parse_metadata,
    verify_id_token,
)
from smartgw.features.credentials.tokens.records import ApiToken, generate_token, verify_api_token
from smartgw.features.credentials.tokens.sessions import (
    MAX_SESSIONS,
    MAX_SESSIONS_PER_PERSON,
    SESSION_SECONDS,
    Claims,
    find_grant,
    grant_id,
    new_session,
    sessions_to_delete,
)
from smartgw.proxy.auth.jwt import Caller, CredentialRefusal
from smartgw.settings.load import ConfigError
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import is_restored
from tests.support.api.issuer import build_raw_token, key_set, raw_public_key
from tests.support.samples.settings import combined_settings
from tests.support.services.oidc import CLIENT_ID, VERIFIER, id_token

ISSUER = "https://id.example"
GRANT = Grant(claim="groups", value="acme", tenant="acme")
CONFIG = OidcConfig(client_id=CLIENT_ID, grants=(GRANT,))
SETTINGS = {
    "hostnames": ["api.smart-app.example"],
    "proxy.trusted_proxies": ["10.0.0.1/32"],
    "dashboard.public": True,
    "oidc.issuer": ISSUER,
    "oidc.client_id": CLIENT_ID,
    "oidc.grants": [{"claim": "groups", "value": "acme", "tenant": "acme"}],
}


def grants_with(*permissions: str) -> list[dict[str, Any]]:
    return [{"claim": "groups", "value": "ops", "permissions": permissions}]


def test_a_provider_needs_neither_grants_nor_the_dashboard() -> None:
    settings = combined_settings({**SETTINGS, "dashboard.public": False, "oidc.grants": []})
    assert settings.section(OidcConfig).issuer == ISSUER


def test_complete_settings_are_accepted() -> None:
    assert combined_settings(SETTINGS).section(OidcConfig).grants == (GRANT,)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("hostnames", None, "needs a hostname"),
        ("proxy.trusted_proxies", None, "needs HTTPS"),
        ("auth.control_on_hostnames", False, "needs the control API"),
        ("dashboard.public", None, "needs the public dashboard"),
        ("oidc.issuer", None, "oidc.issuer: is required"),
        ("oidc.issuer", "http://id.example", "https URL"),
        ("oidc.client_id", None, "oidc.client_id: is required"),
        ("auth.issuer", [{"issuer": ISSUER, "roles": ["service"]}], "every ID token"),
        ("oidc.grants", grants_with("read", "admin"), "permissions"),
        ("oidc.grants", grants_with("write"), "lacks read"),
        ("oidc.tls_ca", "text", "PEM certificates"),
    ],
)
def test_settings_that_cannot_work_are_rejected(name: str, value: object, error: str) -> None:
    changed = {**SETTINGS, name: value}
    with pytest.raises(ConfigError, match=error):
        combined_settings({key: item for key, item in changed.items() if item is not None})


def verify(token: str) -> Claims:
    keys = parse_keys(key_set("k1"))
    return verify_id_token(
        token, keys, CONFIG, issuer=ISSUER, nonce=code_challenge(VERIFIER), skew=30
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"iss": "https://evil.example"},
        {"aud": "another-client"},
        {"aud": [CLIENT_ID, "another-client"]},
        {"azp": "another-client"},
        {"exp": 1},
        {"exp": None},
        {"nbf": 1 << 36},
        {"nonce": None},
        {"nonce": code_challenge("another verifier")},
        {"sub": None},
        {"sub": "line\nbreak"},
        {"kid": "k2"},
    ],
    ids=str,
)
def test_id_tokens_with_a_wrong_claim_are_rejected(changes: dict[str, Any]) -> None:
    assert verify(id_token(ISSUER, aud=[CLIENT_ID, "api"], azp=CLIENT_ID))["sub"] == "ann"
    with pytest.raises(InvalidSignIn):
        verify(id_token(ISSUER, **changes))


def test_forged_id_tokens_are_rejected() -> None:
    valid = id_token(ISSUER)
    claims = verify(valid)
    for token in (
        f"{id_token(ISSUER, sub='root').rpartition('.')[0]}.{valid.rpartition('.')[2]}",
        build_raw_token({"alg": "none", "kid": "k1"}, claims, None),
        build_raw_token({"alg": "HS256", "kid": "k1"}, claims, raw_public_key("k1")),
        build_raw_token({"alg": "EdDSA", "kid": ["k1"]}, claims, None),
        "nonsense",
    ):
        with pytest.raises(InvalidSignIn):
            verify(token)


@pytest.mark.parametrize("verified", [True, "true", False, "false", None])
def test_only_verified_email_addresses_count(verified: object) -> None:
    claims = verify(id_token(ISSUER, email="ann@example.com", email_verified=verified))
    assert ("email" in claims) == (verified in (True, "true"))


@pytest.mark.parametrize(
    "changes",
    [
        {"issuer": f"{ISSUER}/"},
        {"issuer": "https://login.microsoftonline.com/{tenantid}/v2.0"},
        {"authorization_endpoint": "javascript:alert(1)"},
        {"token_endpoint": "http://id.example/token"},
        {"jwks_uri": None},
    ],
    ids=str,
)
def test_unsafe_discovery_documents_are_rejected(changes: dict[str, Any]) -> None:
    document = dict.fromkeys(
        ("issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"), ISSUER
    )
    assert parse_metadata(document, ISSUER).userinfo_endpoint is None
    with pytest.raises(ProviderError):
        parse_metadata(document | changes, ISSUER)


def test_the_first_grant_with_an_exact_match_applies() -> None:
    nested = Grant(claim="realm.roles", value="ops")
    grants = (GRANT, nested)
    assert find_grant(grants, {"groups": ["x", "acme"], "realm": {"roles": ["ops"]}}) is GRANT
    assert find_grant(grants, {"groups": "acme"}) is GRANT
    assert find_grant(grants, {"realm": {"roles": ["ops"]}}) is nested
    for groups in ("acme-2", "not acme", ["ACME"], {"acme": True}, [["acme"]], None):
        assert find_grant(grants, {"groups": groups, "realm": "ops"}) is None


def test_a_session_ends_after_its_lifetime_or_with_its_grant() -> None:
    session, token = new_session(ISSUER, CONFIG, GRANT, {"sub": "ann"}, now=0.0)
    state, _ = ConfigState().with_change({session.key: session})
    grants = frozenset([session.grant])
    assert isinstance(verify_api_token(state, token, grants, SESSION_SECONDS - 1), Caller)
    assert verify_api_token(state, token, grants, SESSION_SECONDS) is CredentialRefusal.EXPIRED
    assert verify_api_token(state, token, frozenset(), 0.0) is CredentialRefusal.ROLE_NOT_GRANTED
    forged = generate_token(session.full_name)
    assert verify_api_token(state, forged, grants, 0.0) is CredentialRefusal.UNKNOWN_KEY
    assert not is_restored(session.key)


def test_the_id_of_a_grant_covers_all_its_fields_and_its_provider() -> None:
    changed = [GRANT.model_copy(update={field: "other"}) for field in Grant.model_fields]
    ids = [grant_id(ISSUER, CONFIG, grant) for grant in changed]
    ids += [grant_id("other", CONFIG, GRANT), grant_id(ISSUER, OidcConfig(client_id="x"), GRANT)]
    assert grant_id(ISSUER, CONFIG, GRANT) not in ids


def make_session(person: str, tenant: str | None, expires: float) -> ApiToken:
    session, _ = new_session(ISSUER, CONFIG, GRANT, {"sub": person}, now=0.0)
    return replace(session, tenants=(tenant,) if tenant else (), expires=expires)


def test_a_sign_in_deletes_expired_sessions_and_the_persons_oldest() -> None:
    expired = make_session("bob", "acme", expires=5)
    own = [make_session("ann", "acme", expires=20 + age) for age in range(MAX_SESSIONS_PER_PERSON)]
    assert sessions_to_delete([*own, expired], "ann", now=10) == [expired, own[0]]
    assert sessions_to_delete(own[1:], "ann", now=10) == []
    assert sessions_to_delete(own, "bob", now=10) == []


def test_a_tenant_cannot_push_out_other_sessions() -> None:
    operator = make_session("ann", None, expires=20)
    crowd = [make_session(f"p{age}", "acme", expires=30 + age) for age in range(MAX_SESSIONS - 1)]
    assert sessions_to_delete([operator, *crowd], "bob", now=10) == [crowd[0]]


def test_attempts_are_limited_by_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_api, "MAX_CONCURRENT_ATTEMPTS", 2)
    limiter = sessions_api.AttemptLimiter(per_minute=1)
    with limiter.attempt("192.0.2.1"):
        with pytest.raises(ApiError, match="too many"), limiter.attempt("192.0.2.1"):
            pass
        with (
            limiter.attempt("192.0.2.2"),
            pytest.raises(ApiError, match="too many"),
            limiter.attempt("192.0.2.3"),
        ):
            pass
    with limiter.attempt("192.0.2.4"):
        pass
