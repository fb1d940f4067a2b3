"""The API's operations on secrets (contract 16.17). A value goes in, and never comes out."""

import contextlib
import hmac
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret, check_secret_name, secret_key
from smartgw.base.vault import Locked, Vault, make_vault, sealed_by
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import Id, Model, Page, StoredObject, StoredPage, judged
from smartgw.control.api.operations import (
    About,
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import (
    AWAY,
    DELETED,
    REFUSED,
    Records,
)
from smartgw.control.api.responses import ApiError, parameter
from smartgw.control.api.rights import unknown
from smartgw.control.context import Context
from smartgw.state.desired import Desired
from smartgw.state.kinds import Record

_PATH: Final = "/api/v3/secrets/{secret}"


def _check_value(value: str) -> None:
    # Any secret may become the value of a header field.
    if not value.isprintable():
        raise ValueError("must be one line without control characters; encode it in base64")


class SecretWrite(Model):
    """The value of a secret."""

    value: Annotated[str, Field(min_length=1, max_length=8_000), judged(_check_value)] = Field(
        examples=["correct-horse"], repr=False
    )


class WhoseSecret(Model):
    """Whose rules can name a secret."""

    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description="By default the only tenant of the token, or else `default`.",
    )
    platform: bool = Field(default=False, description="It is for the plugins of all apps.")


class SecretResource(StoredObject):
    """A secret, without its value."""

    name: str = Field(examples=["stripe"])
    tenant: str | None = Field(examples=["acme"], description="null: the platform's.")
    sealed_by: str = Field(examples=["fe812c12f3ab4ce6"], description="The id of the vault's key.")


class SecretList(StoredPage):
    """A page of secrets."""

    secrets: list[SecretResource]


_STORED: Final = ResponseSpec(200, "Replaced, or the same as before.", SecretResource)


class SecretsApi(Endpoints, tag="tenants"):
    """Secrets of tenants and of the platform."""

    def __init__(self, gateway: Context, audit: Audit) -> None:
        self._gateway = gateway
        self._records = Records(
            durable=lambda: gateway.durable,
            audit=audit,
            kind=SECRETS,
            name="secret",
            shown=_json,
        )

    @endpoint(
        "GET",
        "/api/v3/secrets",
        ResponseSpec(200, "A page of secrets.", SecretList),
        AWAY,
        query=Page,
        about=About.TENANTS,
    )
    async def list_secrets(self, call: Call) -> Reply:
        """The names of secrets.

        No operation returns their values.
        """
        return await self._records.page(call, "secrets")

    @endpoint(
        "PUT",
        _PATH,
        _STORED,
        ResponseSpec(201, "Created.", SecretResource),
        REFUSED,
        AWAY,
        query=WhoseSecret,
        body=SecretWrite,
        versioned=True,
        about=About.TENANTS,
    )
    async def put_secret(self, call: Call) -> Reply:
        """Store a secret.

        Plugins name it as `secret:NAME`. A new value is in force everywhere within two seconds.
        """
        (tenant, name), vault = _named(call), self._vault()
        key, value = secret_key(tenant, name), call.body.value.encode()

        def sealed(before: Record | None) -> Record:
            if isinstance(before, Secret) and sealed_by(before.sealed) == vault.key_id:
                with contextlib.suppress(Locked):
                    if hmac.compare_digest(vault.open(key, before.sealed), value):
                        return before
            return Secret(tenant, name, vault.seal(key, value))

        return await self._records.change(call, key, sealed, {"secret": name})

    @endpoint(
        "POST",
        f"{_PATH}/reseal",
        _STORED,
        REFUSED,
        AWAY,
        query=WhoseSecret,
        versioned=True,
        about=About.TENANTS,
    )
    async def reseal_secret(self, call: Call) -> Reply:
        """Encrypt a secret with the vault's present key.

        Do this after a change of `vault.key_file`, while the key before is the second one.
        """
        (tenant, name), vault = _named(call), self._vault()
        key = secret_key(tenant, name)

        def sealed(before: Record | None) -> Record:
            if not isinstance(before, Secret):
                raise unknown("secret", name)
            if sealed_by(before.sealed) == vault.key_id:
                return before
            try:
                return replace(before, sealed=vault.seal(key, vault.open(key, before.sealed)))
            except Locked as error:
                raise ApiError(409, "no_key", f"secret {name} is {error}") from None

        return await self._records.change(call, key, sealed, {"secret": name}, "reseal")

    @endpoint(
        "DELETE",
        _PATH,
        DELETED,
        REFUSED,
        AWAY,
        query=WhoseSecret,
        versioned=True,
        about=About.TENANTS,
    )
    async def delete_secret(self, call: Call) -> Reply:
        """Delete a secret.

        409 `in_use` while rules name it.
        """
        tenant, name = _named(call)
        return await self._records.delete(call, secret_key(tenant, name), {"secret": name})

    def _vault(self) -> Vault:
        if (vault := make_vault(self._gateway.settings)) is None:
            message = (
                "this gateway has no key to encrypt secrets; run `smartgw keygen --vault "
                "vault.seed`, and name the file as vault.key_file at all gateways"
            )
            raise ApiError(409, "no_key", message)
        return vault


def _named(call: Call) -> tuple[str | None, str]:
    """Return the tenant and the name of the secret of a call. Raises ApiError."""
    name = parameter(check_secret_name, call.path["secret"], "secret")
    whose: WhoseSecret = call.query
    if whose.platform and whose.tenant is not None:
        raise ApiError(400, "bad_parameter", "name a tenant or the platform", parameter="tenant")
    own = call.service.rights.only_tenant or DEFAULT_TENANT
    tenant = None if whose.platform else whose.tenant or own
    call.allow(tenant, unknown("secret", name))
    return tenant, name


def _json(_: Desired, secret: Secret) -> dict[str, Any]:
    return {
        "name": secret.name,
        "tenant": secret.tenant,
        "sealed_by": sealed_by(secret.sealed),
    }
