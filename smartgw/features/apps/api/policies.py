"""API endpoints for policies. As with rules, the audit log records only a digest."""

import os
import time
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import MAX_PAGE, Id, Model, Page, StoredObject, page_of
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, Records, store_of
from smartgw.control.api.responses import parameter, unknown
from smartgw.control.context import Context
from smartgw.features.apps.api.rules import canonical_json, read_body
from smartgw.features.apps.policies import policy_users
from smartgw.features.apps.records import POLICIES, Policy, policy_key
from smartgw.proxy import app_rules
from smartgw.proxy.plugins.scrypt import SALT_BYTES, hash_password, password_warning
from smartgw.routing.rules.mistakes import refuse_new_mistakes
from smartgw.routing.rules.plugin_entry import check_policy_name
from smartgw.state.config_state import ConfigState
from smartgw.state.parts import MAX_PART_BYTES
from smartgw.state.tenant_queue import TenantExecutor

_PATH: Final = "/api/v3/policies/{policy}"


class PolicyQuery(Model):
    """Query parameters that select the owner of a policy."""

    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description="The policy's tenant. Defaults to the token's only tenant, or else `default`.",
    )


class PolicyWrite(Model):
    """The content of a policy."""

    plugins: list[dict[str, Any]] = Field(
        examples=[[{"ip_filter": {"allow": ["10.0.0.0/8"]}}]],
        description="1 to 50 plugins, in the same format as in an app's rules.",
    )


class PolicySummary(StoredObject):
    """A policy, without its plugins."""

    name: str = Field(examples=["staff"])
    tenant: str = Field(examples=["acme"])
    digest: str = Field(examples=["9f86d081884c7d65"], description="A digest of the plugins.")


class NamedPolicy(PolicySummary, PolicyWrite):
    """A named list of plugins."""


class PolicyDetails(NamedPolicy):
    """A policy and its uses."""

    used_by: list[str] = Field(
        examples=[["app wiki"]], description=f"Up to {MAX_PAGE:,} apps and invitations."
    )


class NewPassword(Model):
    """A password to hash."""

    password: str = Field(min_length=1, max_length=256, examples=["correct-horse"], repr=False)


class PasswordHash(Model):
    """The hash of a password."""

    hash: str = Field(examples=["$scrypt$ln=14,r=8,p=1$..."])
    advice: str | None = Field(examples=[None], description="Why the password is weak, if it is.")


class PoliciesApi(Endpoints, tag="apps"):
    """Endpoints for named lists of plugins."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records = Records(context, kind=POLICIES, name="policy", shown=_summary)
        self._reader = Records(context, kind=POLICIES, name="policy", shown=_with_plugins)
        self._executor = TenantExecutor()

    @endpoint(
        "GET",
        "/api/v3/policies",
        page_of(NamedPolicy, "policies"),
        query=Page,
        scope=OperationScope.TENANTS,
    )
    async def list_policies(self, call: ApiRequest) -> Reply:
        """List policies.

        Policies are sorted by tenant and name.
        """
        return self._reader.page(call, "policies")

    @endpoint(
        "GET", _PATH, PolicyDetails, query=PolicyQuery, versioned=True, scope=OperationScope.TENANTS
    )
    async def read_policy(self, call: ApiRequest) -> Reply:
        """Get a policy.

        Returns its plugins as they were submitted, and the apps and invitations that use it.
        """
        tenant, name = _tenant_and_name(call)
        key = policy_key(tenant, name)
        reply = self._reader.read(call, key, name, cacheable=False)
        state = store_of(self._context).state
        users = await self._executor.run(
            call.tenants, lambda: sorted(policy_users(state, key, time.time()))
        )
        return replace(reply, body={**reply.body, "used_by": users[:MAX_PAGE]})

    @endpoint(
        "PUT",
        _PATH,
        ResponseSpec(200, "Replaced or unchanged.", PolicySummary),
        ResponseSpec(201, "Created.", PolicySummary),
        query=PolicyQuery,
        versioned=True,
        scope=OperationScope.TENANTS,
        takes=("application/json", "application/toml"),
        takes_model=PolicyWrite,
        previews=True,
    )
    async def put_policy(self, call: ApiRequest) -> Reply:
        """Create or replace a policy.

        Accepts JSON or TOML. The change reaches every app that uses the policy, on every gateway.
        """
        tenant, name = _tenant_and_name(call)
        stored = store_of(self._context).state.get(policy_key(tenant, name), Policy)

        def read(value: object) -> Policy:
            policy = policy_of(tenant, name, value)
            refuse_new_mistakes(value, None if stored is None else stored.content)
            return policy

        _, policy = await self._executor.run(call.tenants, read_body, call, read)
        return await self._records.put(call, policy, {"policy": name})

    @endpoint(
        "DELETE", _PATH, DELETED, query=PolicyQuery, versioned=True, scope=OperationScope.TENANTS
    )
    async def delete_policy(self, call: ApiRequest) -> Reply:
        """Delete a policy.

        Fails with 409 `in_use` if an app, a route or an invitation still names the policy.
        """
        tenant, name = _tenant_and_name(call)
        return await self._records.delete(call, policy_key(tenant, name), {"policy": name})

    @endpoint(
        "POST",
        "/api/v3/password-hashes",
        PasswordHash,
        scope=OperationScope.TENANTS,
        stateless=True,
    )
    async def create_password_hash(self, call: ApiRequest, body: NewPassword) -> Reply:
        """Hash a password.

        Returns a hash for the `users` of `sign_in` or `basic_auth`. Nothing is stored.
        """
        hashed = await self._executor.run(
            call.tenants, hash_password, body.password.encode(), os.urandom(SALT_BYTES)
        )
        return Reply({"hash": hashed, "advice": password_warning(body.password) or None})


def policy_of(tenant: str, name: str, value: object) -> Policy:
    """Build a policy from a request body. Raises RulesRefused or BadBody."""
    app_rules.check_policy(value)
    return Policy(tenant, name, canonical_json(value, MAX_PART_BYTES))


def _tenant_and_name(call: ApiRequest) -> tuple[str, str]:
    name = parameter(check_policy_name, call.path["policy"], "policy")
    tenant = call.query.tenant or call.service.permissions.only_tenant or DEFAULT_TENANT
    call.allow(tenant, unknown("policy", name))
    return tenant, name


def _summary(_: ConfigState, policy: Policy) -> dict[str, Any]:
    return {
        "name": policy.name,
        "tenant": policy.tenant,
        "digest": sha256(policy.content).hexdigest()[:16],
    }


def _with_plugins(state: ConfigState, policy: Policy) -> dict[str, Any]:
    return {**_summary(state, policy), "plugins": policy.plugins}
