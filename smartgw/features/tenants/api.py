"""The API for tenants and their secrets. Secret values are write-only."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from itertools import groupby
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base import slices
from smartgw.base.encryption import sealed_by
from smartgw.base.permissions import DEFAULT_TENANT, Permission
from smartgw.base.secrets import SECRETS, Secret, check_secret_name, secret_key
from smartgw.control.api.models import (
    Id,
    Model,
    Page,
    StoredObject,
    checked_by,
    page_of,
    request_model,
)
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import (
    DELETED,
    Records,
    loaded_store,
    require_encryptor,
    store_of,
)
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    bad_parameter,
    newer_version,
    parameter,
    unknown,
)
from smartgw.control.api.revocation import commit_in_batches, revoked_effect
from smartgw.control.context import Context
from smartgw.control.tenants.quotas import QUOTAS, Quota
from smartgw.control.tenants.records import TENANTS, Tenant, tenant_in, tenant_key
from smartgw.features.hosts.records import reserved_hosts
from smartgw.features.tenants.admission import TenantAdmission
from smartgw.features.tenants.deletion import credentials_of, records_of, without_access
from smartgw.features.tenants.ledger import Ledger, PendingChanges, Reservations
from smartgw.features.tenants.records import TENANT_CODEC
from smartgw.state.config_state import ConfigState, StateChange, is_newer
from smartgw.state.effects import Effect, name_some
from smartgw.state.kinds import Record, kind_of
from smartgw.state.settings import stored_settings
from smartgw_hosts.protocol.ids import check_id

_SECRET_PATH: Final = "/api/v3/secrets/{secret}"


def _check_value(value: str) -> None:
    # Any secret may be used as a header value.
    if not value.isprintable():
        raise ValueError(
            "must be a single line without control characters; base64-encode other values"
        )


class SecretWrite(Model):
    """The value of a secret."""

    value: Annotated[str, Field(min_length=1, max_length=8_000), checked_by(_check_value)] = Field(
        examples=["correct-horse"], repr=False
    )


class SecretOwnerQuery(Model):
    """Query parameters that select the owner of a secret."""

    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description=(
            "The tenant that owns the secret. Defaults to the token's only tenant, or else "
            "`default`."
        ),
    )
    platform: bool = Field(
        default=False,
        description="Whether the secret belongs to the platform, for use by global plugins.",
    )


class SecretResource(StoredObject):
    """A secret, without its value."""

    name: str = Field(examples=["stripe"])
    tenant: str | None = Field(
        examples=["acme"], description="The owning tenant, or null for a platform secret."
    )
    encryption_key_id: str = Field(
        examples=["fe812c12f3ab4ce6"], description="The ID of the key that encrypted the secret."
    )


_STORED_RESPONSE: Final = ResponseSpec(200, "Replaced or unchanged.", SecretResource)


class SecretsApi(Endpoints, tag="tenants"):
    """Secrets of tenants and of the platform."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway
        self._records = Records(gateway, kind=SECRETS, name="secret", shown=_secret_json)

    @endpoint(
        "GET",
        "/api/v3/secrets",
        page_of(SecretResource, "secrets"),
        query=Page,
        scope=OperationScope.TENANTS,
    )
    async def list_secrets(self, call: ApiRequest) -> Reply:
        """List secrets.

        Returns names only. Secret values can never be read through the API.
        """
        return self._records.page(call, "secrets")

    @endpoint(
        "PUT",
        _SECRET_PATH,
        _STORED_RESPONSE,
        ResponseSpec(201, "Created.", SecretResource),
        query=SecretOwnerQuery,
        versioned=True,
        scope=OperationScope.TENANTS,
    )
    async def put_secret(self, call: ApiRequest, body: SecretWrite) -> Reply:
        """Create or replace a secret.

        Plugins reference it as `secret:NAME`. A new value takes effect on every gateway within two
        seconds.
        """
        tenant, name = _secret_from_request(call)
        encryptor = require_encryptor(self._gateway.settings)
        key, value = secret_key(tenant, name), body.value.encode()

        def encrypt_secret(before: Record | None) -> Record:
            # An unchanged record skips the permission check, which would confirm a guessed value.
            store = self._gateway.store
            in_settings = store is not None and key in stored_settings(store.state).secret_keys
            may_compare = not in_settings or Permission.ADMIN in call.service.permissions.granted
            previous = before.sealed if may_compare and isinstance(before, Secret) else ""
            return Secret(tenant, name, encryptor.seal_if_changed(key, value, previous))

        return await self._records.change(call, key, encrypt_secret, {"secret": name})

    @endpoint(
        "DELETE",
        _SECRET_PATH,
        DELETED,
        query=SecretOwnerQuery,
        versioned=True,
        scope=OperationScope.TENANTS,
    )
    async def delete_secret(self, call: ApiRequest) -> Reply:
        """Delete a secret.

        Fails with 409 `in_use` if rules or policies still reference the secret.
        """
        tenant, name = _secret_from_request(call)
        return await self._records.delete(call, secret_key(tenant, name), {"secret": name})


def _secret_from_request(call: ApiRequest) -> tuple[str | None, str]:
    """Return the tenant and secret name from a request. Raises ApiError."""
    name = parameter(check_secret_name, call.path["secret"], "secret")
    query: SecretOwnerQuery = call.query
    if query.platform and query.tenant is not None:
        raise bad_parameter("tenant", "specify either tenant or platform, but not both")
    default_tenant = call.service.permissions.only_tenant or DEFAULT_TENANT
    tenant = None if query.platform else query.tenant or default_tenant
    call.allow(tenant, unknown("secret", name))
    return tenant, name


def _secret_json(_: ConfigState, secret: Secret) -> dict[str, Any]:
    return {
        "name": secret.name,
        "tenant": secret.tenant,
        "encryption_key_id": sealed_by(secret.sealed),
    }


_TENANT_PATH: Final = "/api/v3/tenants/{tenant}"


class TenantWrite(request_model(Tenant)):  # type: ignore[misc]
    """A tenant's quotas and entitlements."""


class QuotaUsage(Model):
    """A tenant's quota and its current usage."""

    name: str = Field(examples=["checked_urls"])
    counts: str = Field(examples=["upstream URLs with a health check"])
    limit: int = Field(examples=[100])
    usage: int = Field(examples=[4])
    is_default: bool = Field(
        description="Whether the limit is the default rather than set by the operator."
    )


class TenantQuotas(Model):
    """All quotas of a tenant."""

    tenant: str = Field(examples=["acme"])
    quotas: list[QuotaUsage]


class TenantResource(TenantWrite, StoredObject):
    """A tenant's stored settings."""

    tenant: str = Field(examples=["acme"])


class TenantsApi(Endpoints, tag="tenants"):
    """Endpoints for tenants and their quotas."""

    def __init__(
        self,
        context: Context,
        admission: TenantAdmission,
        ledger: Ledger,
        containers: Counter[str],
        pending_changes: PendingChanges,
        count_rollouts: Callable[[ConfigState, str], int],
    ) -> None:
        self._pending_changes = pending_changes
        self._count_rollouts = count_rollouts
        self._containers = containers
        self._context = context
        self._admission = admission
        self._ledger = ledger
        self._records = Records(context, kind=TENANTS, name="tenant", shown=tenant_json)

    @endpoint(
        "GET",
        "/api/v3/tenants",
        page_of(TenantResource, "tenants"),
        query=Page,
        scope=OperationScope.TENANTS,
    )
    async def list_tenants(self, call: ApiRequest) -> Reply:
        """List tenants.

        Only tenants that have a record are listed. All others have the default quotas.
        """
        return self._records.page(call, "tenants")

    @endpoint("GET", _TENANT_PATH, TenantResource, versioned=True, scope=OperationScope.TENANTS)
    async def read_tenant(self, call: ApiRequest) -> Reply:
        """Get a tenant.

        Returns the tenant's quotas and entitlements as applied on this gateway.
        """
        name = _tenant_id(call)
        return self._records.read(call, tenant_key(name), name)

    @endpoint("GET", f"{_TENANT_PATH}/quotas", TenantQuotas, scope=OperationScope.TENANTS)
    async def read_quotas(self, call: ApiRequest) -> Reply:
        """Get a tenant's quotas and usage.

        Also works for a tenant without a record. API requests and containers are counted only on
        this gateway.
        """
        name = _tenant_id(call)
        call.allow(name)
        await slices.run(self._ledger.catch_up(loaded_store(self._context).state))
        desired = loaded_store(self._context).state
        tenant = tenant_in(desired, name)
        reservations = Reservations(self._ledger, self._pending_changes, desired, {})
        usage = self._ledger.usage(desired, name, reservations.of(name))
        usage.update(self._admission.usage(name))
        usage[Quota.HOSTS] = reserved_hosts(desired, name, time.time()) + self._containers[name]
        usage[Quota.ROLLOUTS] = self._count_rollouts(desired, name)
        quotas = [
            QuotaUsage(
                name=quota,
                counts=spec.counts,
                limit=tenant.limit(quota),
                usage=usage[quota],
                is_default=tenant.override(quota) is None,
            )
            for quota, spec in QUOTAS.items()
        ]
        return Reply(TenantQuotas(tenant=name, quotas=quotas))

    @endpoint(
        "PUT",
        _TENANT_PATH,
        ResponseSpec(200, "Replaced or unchanged.", TenantResource),
        ResponseSpec(201, "Created.", TenantResource),
        ResponseSpec(409, "A deleted tenant had this name, and `force` is not set."),
        versioned=True,
        previews=True,
    )
    async def put_tenant(self, call: ApiRequest, body: TenantWrite) -> Reply:
        """Set a tenant's quotas and entitlements.

        Writes that exceed these limits fail with 403 `not_entitled`. Existing resources are not
        affected.
        """
        tenant = tenant_of(_tenant_id(call), body)

        def build_record(current: Record | None) -> Tenant:
            suspended = body.suspended
            if suspended is None:
                suspended = isinstance(current, Tenant) and current.suspended
            return replace(tenant, suspended=suspended)

        return await self._records.change(call, tenant.key, build_record, {"tenant": tenant.tenant})

    @endpoint("DELETE", _TENANT_PATH, DELETED, versioned=True, previews=True)
    async def delete_tenant(self, call: ApiRequest) -> Reply:
        """Delete a tenant.

        Revokes its API keys and API tokens, including sessions and remote gateways, and deletes its
        secrets, policies and budget groups. JWTs and sign-in grants cannot act for it until it is
        created again. A suspended tenant stays listed as suspended. Fails with 409 `in_use` if it
        still has apps.
        """
        name = _tenant_id(call)
        store = store_of(self._context)
        await slices.run(self._ledger.catch_up(store.state))
        commits = await commit_in_batches(
            store, partial(self._plan_deletion, call, name), call.intent
        )
        state = commits[0].before
        revoked = sorted(map(str, credentials_of(state, name).values()))
        before = {**tenant_json(state, tenant_in(state, name)), "credentials": revoked}
        await self._context.audit.record(call, "tenant.delete", {"tenant": name}, before, None)
        return Reply(None, 204)

    def _plan_deletion(self, call: ApiRequest, name: str, state: ConfigState) -> StateChange:
        key, credentials = tenant_key(name), credentials_of(state, name)
        if is_newer(state.records.get(key)):
            raise newer_version("the tenant")
        self._records.check_conditions(call, state.stored(key))
        records = records_of(state, name)
        if key not in state.records and not (credentials or records):
            raise unknown("tenant", name)
        if count := self._ledger.usage(state, name)[Quota.APPS]:
            message = f"tenant {name} is needed by its apps ({count:,}); delete or move them first"
            raise ApiError(409, "in_use", message)
        if credentials:
            reason = f"the credentials of tenant {name} are revoked"
            call.intent.warn(state, revoked_effect(key, reason, credentials.values()))
        for kind, keys in groupby(records, kind_of):
            names = name_some(other.removeprefix(f"{kind}.{name}.") for other in keys)
            message = f"the {kind.replace('-', ' ')} of tenant {name} are deleted: {names}"
            call.intent.warn(state, Effect(key, "removed", message))
        remains = None
        if tenant_in(state, name).suspended:
            remains = Tenant(name, suspended=True)
            message = f"tenant {name} stays listed as suspended, so that nobody can act for it"
            call.intent.warn(state, Effect(key, "notice", message))
        return state.effective_change({**without_access(state, name), key: remains})


def tenant_of(name: str, body: TenantWrite) -> Tenant:
    """Return the record for a request body. Raises BadBody."""
    if body.suspended and name == DEFAULT_TENANT:
        fix = "suspend its apps individually instead"
        raise BadBody(
            (
                "/suspended",
                f'tenant "default" belongs to the platform and cannot be suspended; {fix}',
            )
        )
    plugins = body.plugins and sorted({*body.plugins})
    normalized = {"tenant": name, "plugins": plugins, "suspended": bool(body.suspended)}
    return TENANT_CODEC.load(body.model_dump() | normalized)


def _tenant_id(call: ApiRequest) -> str:
    return parameter(partial(check_id, "tenant"), call.path["tenant"], "tenant")


def tenant_json(_: ConfigState, tenant: Tenant) -> dict[str, Any]:
    return {
        **asdict(tenant),
        "quotas": dict(tenant.quotas),
    }
