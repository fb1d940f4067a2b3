"""Refuses the writes of suspended tenants (contract 16.16)."""

from smartgw.features.apps.queries import is_tenant_suspended
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import ChangeRefused, authorship


def suspension_message(tenant: str) -> str:
    """Return the error message for a write by a suspended tenant."""
    return (
        f'Tenant "{tenant}" is suspended, so its tokens cannot make changes. '
        f"Ask the operator to run: smartgw tenants resume {tenant}"
    )


class TenantSuspended(ChangeRefused):
    """A change made with a tenant's token touches a record of a suspended tenant."""

    status = 403

    def __init__(self, tenant: str) -> None:
        super().__init__("not_allowed", suspension_message(tenant))


def check_tenant_suspension(desired: Desired, change: StateChange) -> None:
    """Raise TenantSuspended unless the author may change these records. The platform always may.

    The store runs this at the moment of the write, so it also covers requests that were already in
    progress, rollouts, and tokens that have other tenants too.
    """
    author = authorship()
    if author is None or author.rights.tenants is None:
        return
    for key, record in change.items():
        versions = [one for one in (desired.record(key), record) if one is not None]
        for version in versions:
            for tenant in author.rights.tenants.intersection(desired.tenants_of(version)):
                if is_tenant_suspended(desired, tenant):
                    raise TenantSuspended(tenant)
