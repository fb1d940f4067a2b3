"""The providers in the single sign-on guide, with ID tokens as their documentation describes."""

import re
from typing import Any

import pytest

from smartgw.base.jwks import parse_keys
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.credentials.tokens.oidc import code_challenge, verify_id_token
from smartgw.features.sign_in.api import _with_identity
from smartgw.features.sign_in.data.sessions import explain_denial
from smartgw.features.sign_in.data.tickets import Ticket
from smartgw.proxy.plugins.plugin import PluginSettings
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.settings.load import ConfigError
from tests.support.api.issuer import key_set
from tests.support.guides.reader import Guide
from tests.support.samples.settings import combined_settings
from tests.support.services.oidc import CLIENT_ID, VERIFIER, id_token

ANN = "ann@example.com"
GROUP_ID = "07dd8a60-bf6d-4e17-8844-230b77145381"
DOMAIN = {"domains": ["example.com"]}
VERIFIED = {"email": ANN, "email_verified": True}
UNVERIFIED = {"email": ANN, "email_verified": False}
NO_ADDRESS = (
    'This page requires an email address at "example.com". '
    "Your identity provider sent no verified address."
)


def configure(provider: str, **settings: object) -> OidcConfig:
    row = re.search(rf"{provider} \| `(https://.+?)`", Guide("access/single-sign-on.md").text)
    assert row is not None
    oidc = {"issuer": row[1], "client_id": CLIENT_ID, **settings}
    values: dict[str, Any] = {
        "hostnames": ["api.smart-app.example"],
        "proxy.trusted_proxies": ["10.0.0.1/32"],
        **{f"oidc.{name}": value for name, value in oidc.items()},
    }
    return combined_settings(values).section(OidcConfig)


def outcome(config: OidcConfig, policy: dict[str, list[str]], claims: dict[str, Any]) -> str:
    """Return the name of a visitor who is admitted, or else the reason for the denial."""
    assert config.issuer is not None
    verified = verify_id_token(
        id_token(config.issuer, **claims),
        parse_keys(key_set("k1")),
        config,
        issuer=config.issuer,
        nonce=code_challenge(VERIFIER),
        skew=30,
    )
    ticket = _with_identity(Ticket(expires=0, audience=[], wanted="*"), verified, "groups")
    rule = SignInPlugin(PluginSettings("sign_in", policy, "", "", frozenset(), reveal=None))
    is_admitted = rule.allows(ticket.email, frozenset(ticket.groups))
    return ticket.user if is_admitted else explain_denial(rule, ticket)


def test_entra() -> None:
    entra = configure("Entra")
    member = {"email": ANN, "preferred_username": ANN, "xms_edov": True}
    by_group = {"groups": [GROUP_ID]}
    assert outcome(entra, DOMAIN, member) == ANN
    assert outcome(entra, by_group, member | by_group) == ANN
    for flag in (False, "0", None):
        assert outcome(entra, DOMAIN, member | {"xms_edov": flag}) == NO_ADDRESS
    overage = member | {"_claim_names": {"groups": "src1"}}
    assert outcome(entra, by_group, overage).endswith("because you are in too many for a token.")


def test_google() -> None:
    google = configure("Google")
    assert outcome(google, DOMAIN, VERIFIED | {"hd": "example.com"}) == ANN
    assert outcome(google, DOMAIN, VERIFIED) == NO_ADDRESS
    assert outcome(google, DOMAIN, UNVERIFIED | {"hd": "example.com"}) == NO_ADDRESS
    gmail = "ann@gmail.com"
    assert outcome(google, {"emails": [gmail]}, VERIFIED | {"email": gmail}) == gmail
    assert outcome(google, {"groups": ["staff"]}, VERIFIED).endswith("sent no groups.")


def test_keycloak() -> None:
    keycloak = configure("Keycloak")
    member = UNVERIFIED | {"groups": ["/staff"]}
    assert outcome(keycloak, {"groups": ["/staff"]}, member) == "sub:ann"
    assert outcome(keycloak, {"groups": ["staff"]}, member) == (
        'This page requires membership in "staff". Your identity provider sent only other groups.'
    )
    assert outcome(keycloak, DOMAIN, VERIFIED) == ANN
    assert outcome(keycloak, DOMAIN, member | {"xms_edov": True}) == NO_ADDRESS
    assert outcome(configure("Keycloak", trust_unverified_email=True), DOMAIN, member) == ANN


@pytest.mark.parametrize("provider", ["Entra", "Google"])
def test_unverified_addresses_of_a_shared_provider_cannot_be_trusted(provider: str) -> None:
    with pytest.raises(ConfigError, match="would let outsiders choose their address"):
        configure(provider, trust_unverified_email=True)


def test_a_denial_names_nobody_else() -> None:
    policy = {"emails": ["bob@secret.example"], "groups": list("abcde")}
    assert outcome(configure("Keycloak"), policy, VERIFIED) == (
        'This page requires a listed email address, or membership in "a" or "b" or "c" or 2 more. '
        f"Your identity provider sent the address {ANN}, and no groups."
    )
