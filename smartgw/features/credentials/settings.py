"""The settings for signing in through OpenID Connect."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, Field, field_validator

from smartgw.settings.values import (
    FeatureSection,
    Id,
    PemCertificates,
    SecretReference,
    Section,
    Text,
    is_keys_url,
    refuse,
    unique,
)

_Permission = Literal["read", "write", "rollout", "approve", "gateways"]

_SHARED_PROVIDER: Final = re.compile(
    r"https://([^/]+\.)?(google|microsoft|microsoftonline|windows|live|ciamlogin|b2clogin)\.",
    re.IGNORECASE,
)
"""Issuers whose accounts, including the guests of one Entra tenant, are managed by others."""


class Grant(Section):
    """The permissions of the people whose claim has a certain value."""

    claim: Text = Field(
        examples=["groups"],
        description=(
            "A claim of the ID token or the UserInfo response. Use dots for nested claims. `email` "
            "counts only if the provider has verified the address. Do not use a claim that people "
            "can edit themselves, such as `name`."
        ),
    )
    value: Text = Field(
        examples=["acme-developers"],
        description="The exact value that the claim must have, or contain if it is a list.",
    )
    tenant: Id | Literal["*"] | None = Field(
        default=None,
        examples=["acme"],
        description=(
            "Restricts matching users to one tenant. With `*` or no value, they are platform "
            "operators. Once you have tenants, a new grant must set it."
        ),
    )
    permissions: Annotated[tuple[_Permission, ...], AfterValidator(unique)] = Field(
        default=("read",),
        examples=[["read", "write", "rollout"]],
        description="API permissions for matching users. A session can never have `admin`.",
    )

    @field_validator("tenant")
    @classmethod
    def _unset_for_all_tenants(cls, value: str | None) -> str | None:
        return None if value == "*" else value

    @field_validator("permissions")
    @classmethod
    def _require_read(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if "read" not in value:
            refuse("lacks read, without which the dashboard shows nothing", 'add "read"')
        return value


class OidcConfig(FeatureSection):
    """The OpenID Connect provider through which people sign in to apps and the dashboard."""

    name = "oidc"
    after = "dashboard"

    issuer: Text | None = Field(
        default=None,
        examples=["https://id.example.com"],
        description="The provider's issuer URL, from which its endpoints and keys are discovered.",
    )
    client_id: Text | None = Field(
        default=None,
        examples=["smartgw"],
        description="The ID of the client that you registered with the provider.",
    )
    client_secret: SecretReference | None = Field(
        default=None,
        examples=["secret:oidc"],
        description="The secret that authenticates the client. Omit it for a public client.",
    )
    tls_ca: PemCertificates | None = Field(
        default=None,
        examples=["@ca.pem"],
        description=(
            "PEM text of the CA certificates for verifying the provider's URLs. Defaults to the "
            "system trust store."
        ),
    )
    scopes: Annotated[tuple[Text, ...], AfterValidator(unique)] = Field(
        default=("email", "profile"),
        max_length=16,
        examples=[["email", "groups"]],
        description="Scopes to request besides `openid`. Some providers need `groups` here.",
    )
    username_claim: Text = Field(
        default="email",
        examples=["preferred_username"],
        description=(
            "The claim that identifies a user in the audit log. If it is missing, or is an "
            "unverified email address, `sub` is used."
        ),
    )
    trust_unverified_email: bool = Field(
        default=False,
        examples=[True],
        description=(
            "Treat every `email` claim as verified. Set this only if your own administrators "
            "assign all addresses. It is rejected for Google and Microsoft."
        ),
    )
    groups_claim: Text = Field(
        default="groups",
        examples=["realm_access.roles"],
        description="The claim with a person's groups, for `sign_in`. Use dots for nested claims.",
    )
    grants: tuple[Grant, ...] = Field(
        default=(),
        max_length=1000,
        description=(
            "Who may sign in to the dashboard, one `[[oidc.grants]]` table each. The first "
            "matching grant applies, and a person without one cannot sign in. Changing or "
            "removing a grant ends its sessions."
        ),
    )

    @field_validator("issuer")
    @classmethod
    def _require_https(cls, value: str | None) -> str | None:
        if value is not None and not is_keys_url(value):
            refuse("is not an https URL", 'write issuer = "https://id.example.com"')
        return value

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        if name != cls.name or "auth" not in valid:
            return
        config = valid[name]
        if not config.model_dump(exclude_defaults=True):
            return
        for key, example in (("issuer", "https://id.example.com"), ("client_id", "smartgw")):
            if not getattr(config, key):
                refuse("is required to sign in through OIDC", f"also set oidc.{key}={example}", key)
        if config.trust_unverified_email and _SHARED_PROVIDER.match(config.issuer):
            refuse(
                "would let outsiders choose their address, because this provider also serves other "
                "organizations",
                "remove it, and for Entra add the optional claims email and xms_edov",
                "trust_unverified_email",
            )
        for trusted in valid["auth"].issuer:
            is_same_client = (trusted.issuer, trusted.audience) == (config.issuer, config.client_id)
            if is_same_client and "service" in trusted.roles:
                refuse(
                    "is also the issuer's audience, so every ID token would pass as a service "
                    "token",
                    "set another audience in auth.issuer",
                    "client_id",
                )
        if config.grants and "dashboard" in valid and not valid["dashboard"].public:
            refuse("needs the public dashboard", "also set dashboard.public=true", "grants")


SECTIONS = (OidcConfig,)
