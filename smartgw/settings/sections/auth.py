"""The `[auth]` section of the settings."""

from typing import Annotated, Literal

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    FieldName,
    KeysUrl,
    Networks,
    PemCertificates,
    Section,
    Text,
    Wait,
    is_keys_url,
    refuse,
    unique,
)
lazy from smartgw.base.jwks import InvalidKeySet, parse_keys


def _key_set(value: str) -> str:
    try:
        parse_keys(value.encode())
    except InvalidKeySet as error:
        refuse(str(error), "use the JSON text of a JWK set with public keys")
    return value


class IssuerConfig(Section):
    """A trusted token issuer."""

    issuer: Text = Field(
        examples=["https://id.example"],
        description="The exact value of the `iss` claim in this issuer's tokens.",
    )
    audience: Text = Field(
        default="smartgw",
        description=(
            "The required `aud` claim. Use a value specific to the gateway so that tokens issued "
            "for other services are rejected."
        ),
    )
    jwks: Annotated[str, AfterValidator(_key_set)] | None = Field(
        default=None,
        examples=["@issuer.jwks.json"],
        description=(
            "The issuer's public keys, as the JSON text of a JWK set. `smartgw debug dev-tokens "
            "init` creates one."
        ),
    )
    jwks_url: KeysUrl | None = Field(
        default=None,
        validate_default=True,
        examples=["https://id.example/.well-known/jwks.json"],
        description=(
            "URL of the issuer's JWK set, as an alternative to `jwks`. It is fetched at "
            "startup, every five minutes, and when a token has an unknown key (at most every ten "
            "seconds). If a fetch fails, the previous keys remain valid. If neither setting is "
            "given, the URL is discovered from the issuer's `/.well-known/openid-configuration`."
        ),
    )
    roles: Annotated[
        tuple[Literal["service", "session", "caller"], ...], AfterValidator(unique)
    ] = Field(
        default=("session",),
        min_length=1,
        description=(
            'Roles that this issuer\'s tokens may have: "service" has full control, "session" is '
            'a signed-in user, and "caller" can only call apps. A token states its role in the '
            '`role` claim, which is optional for "caller" and for an issuer with a single role.'
        ),
    )
    permissions: tuple[
        Literal["read", "write", "rollout", "approve", "gateways", "domains", "admin"], ...
    ] = Field(
        default=("read", "write", "rollout", "approve", "gateways"),
        description=(
            "Upper bound on the API permissions of this issuer's service tokens, regardless of "
            'their claims. Add "admin" to let them manage API tokens and machines.'
        ),
    )
    role_claim: Text = Field(
        default="roles",
        examples=["realm_access.roles"],
        description=(
            "The claim that holds a caller's roles, which apps refer to in `callers`. Its value "
            "is a list or a space-separated string. Use dots for nested claims."
        ),
    )
    cookie: FieldName | None = Field(
        default=None,
        examples=["session"],
        description=(
            "Name of a cookie that carries this issuer's tokens in browsers. The cookie is "
            "accepted for GET requests and for requests from the app's own pages."
        ),
    )

    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying the issuer's URLs. Defaults to the "
            "system trust store."
        ),
    )

    @field_validator("jwks_url")
    @classmethod
    def _check_single_source(cls, value: str | None, info: ValidationInfo) -> str | None:
        if "jwks" not in info.data:
            return value  # the invalid key set is reported instead
        keys = info.data["jwks"]
        issuer = info.data.get("issuer", "")
        if value is not None and keys is not None:
            refuse(
                "cannot be combined with jwks",
                'write one of the two: jwks = "@issuer.jwks.json"',
            )
        if value is None and keys is None and not is_keys_url(issuer):
            refuse(
                (
                    "is required unless jwks is set or issuer is an https URL that supports "
                    "discovery"
                ),
                'write jwks = "@issuer.jwks.json"',
            )
        return value


class AuthConfig(Section):
    """API authentication."""

    max_clock_skew: Wait = Field(
        default=30.0,
        le=300.0,
        description=(
            "Maximum clock difference in seconds between token issuers and the gateway. Expired "
            "tokens are accepted for this long."
        ),
    )
    control_on_hostnames: bool = Field(
        default=True,
        description=(
            "Serve the control API on the gateway's public `hostnames`. If false, it is "
            "available only on the internal listener."
        ),
    )
    trusted_terminators: Networks = Field(
        default=(),
        examples=[["127.0.0.1/32"]],
        description=(
            "Networks of proxies that terminate TLS in front of the internal listener and "
            "forward remote gateways' client certificates in the `Client-Cert` header. Any "
            "client in these networks can claim any certificate."
        ),
    )
    issuer: tuple[IssuerConfig, ...] = Field(
        default=(),
        max_length=16,
        description=(
            "Trusted token issuers, one `[[auth.issuer]]` table each. API tokens and the local "
            "operator token work without an issuer."
        ),
    )

    @field_validator("issuer")
    @classmethod
    def _check_unique_issuers(cls, value: tuple[IssuerConfig, ...]) -> tuple[IssuerConfig, ...]:
        unique(tuple(each.issuer for each in value))
        return value
