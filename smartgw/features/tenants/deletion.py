"""What deleting a tenant does to its credentials, secrets and suspension."""

import time

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.tenants.records import DeletedTenant, Tenant, is_tenant_deleted, tenant_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.credentials import credential_of, find_credentials
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import Credential, Record, all_kinds
from smartgw.state.lookups import BY_TENANT
from smartgw_hosts.shell import shell


def credentials_of(state: ConfigState, tenant: str) -> dict[str, Credential]:
    """Return a tenant's credentials by key. Those of the default tenant are the platform's."""
    if tenant == DEFAULT_TENANT:
        return {}
    return {
        key: found
        for key, found in find_credentials(state, BY_TENANT, tenant).items()
        if tenant in found.tenants
    }


def records_of(state: ConfigState, tenant: str) -> list[str]:
    """Return the keys of the records that the next tenant of this name must not inherit."""
    if tenant == DEFAULT_TENANT:
        return []
    return [
        key
        for kind in all_kinds()
        if kind.ends_with_tenant
        for key in state.find_keys(kind.prefix, BY_TENANT, tenant)
    ]


def without_access(state: ConfigState, tenant: str) -> StateChange:
    """Return the change that marks a tenant as deleted, and removes what it still owns."""
    if tenant == DEFAULT_TENANT:
        return {}
    marker = DeletedTenant(tenant)
    owned = dict.fromkeys(records_of(state, tenant))
    return {marker.key: marker, **_without_credentials(state, tenant), **owned}


def _without_credentials(state: ConfigState, tenant: str) -> StateChange:
    """Return the change that revokes a tenant's credentials, starting with its API tokens.

    A token that also acts for other tenants loses only this one.
    """
    tokens: dict[str, Record | None] = {}
    others: dict[str, Record | None] = {}
    for key, credential in credentials_of(state, tenant).items():
        if credential.with_tenants is None:
            others[key] = credential.revoked(time.time())
        else:
            rest = tuple(other for other in credential.tenants if other != tenant)
            tokens[key] = credential.with_tenants(rest) if rest else None
    return tokens | others


def check_tenant_reuse(state: ConfigState, change: StateChange) -> None:
    """Reject an API token for a deleted tenant, because it could read that tenant's usage."""
    for credential in map(credential_of, change.values()):
        if credential is None or credential.with_tenants is None:
            continue
        for name in filter(None, credential.tenants):
            if is_tenant_deleted(state, name) and tenant_key(name) not in state.records:
                raise ChangeRefused(
                    "name_taken",
                    f"tenant {name} was deleted; choose a new name, or to reuse this one, first "
                    f"run: {shell(t'smartgw tenants create {name} --force')}",
                    {"tenant": name},
                )


def check_tenant_deletion(state: ConfigState, change: StateChange) -> None:
    """Reject a change that deletes a suspended tenant, or leaves its credentials or secrets.

    A revocation cannot be undone, so `apply` and rollbacks do not make one as a side effect.
    """
    for key, record in change.items():
        if record is not None or (tenant := state.get(key, Tenant)) is None:
            continue
        name = tenant.tenant
        if tenant.suspended:
            raise ChangeRefused(
                "in_use",
                f"deleting tenant {name} would lift its suspension; run "
                f"`{shell(t'smartgw tenants delete {name}')}` to revoke its credentials, or "
                f"`{shell(t'smartgw tenants resume {name}')}`",
            )
        owned = {*credentials_of(state, name), *records_of(state, name)}
        if owned - change.keys():
            raise ChangeRefused(
                "in_use",
                f"tenant {name} still has credentials, secrets, policies or budget groups; to "
                f"delete it with them, run: {shell(t'smartgw tenants delete {name}')}",
            )
