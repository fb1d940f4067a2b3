"""Parsing and validation of the token issuer tables."""

from typing import Any

import pytest

from smartgw.settings.load import ConfigError
from tests.support.api.issuer import key_set
from tests.support.samples.settings import combined_settings

JWKS = key_set("k1").decode()


def test_an_issuer_has_keys_or_a_url() -> None:
    issuers = [
        {"issuer": "https://platform.example", "jwks": JWKS, "roles": ["service", "session"]},
        {"issuer": "https://id.example", "audience": "apps", "jwks_url": "https://id.example/jwks"},
    ]
    first, second = combined_settings({"auth.issuer": issuers}).auth.issuer
    assert (first.jwks, first.audience) == (JWKS, "smartgw")
    assert first.roles == ("service", "session")
    assert (second.jwks_url, second.audience) == ("https://id.example/jwks", "apps")
    assert second.roles == ("session",)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"jwks": "keys.json"}, "auth.issuer.jwks: is not a JWK set"),
        ({"jwks_url": "ftp://id.example/"}, "auth.issuer.jwks_url: 'ftp://id.example/' is not"),
        ({"jwks_url": "http://id.example/"}, 'write "https://id.example/"'),
        ({"jwks_url": "https://u:p@id.example/"}, "is not a URL"),
        ({"roles": ["admin"]}, "auth.issuer.roles: 'admin' is not an allowed value"),
        ({"roles": []}, "auth.issuer.roles: is empty"),
        ({"jwk_url": "https://id.example/"}, "did you mean auth.issuer.jwks_url"),
        ({}, "auth.issuer.jwks_url: is required unless jwks is set"),
        ({"issuer": "a", "jwks": JWKS}, "is listed twice"),
        ({"jwks": JWKS, "jwks_url": "https://id.example/"}, "cannot be combined with jwks"),
    ],
)
def test_invalid_issuers_are_rejected(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        combined_settings(
            {"auth.issuer": [{"issuer": "a", "jwks": JWKS}, {"issuer": "b"} | fields]}
        )
    assert message in str(caught.value)
