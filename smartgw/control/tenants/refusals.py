"""Refuses the changes of a tenant that is suspended or over a quota."""

from functools import partial

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.tenants.quotas import QUOTAS, Quota, exceeded_message
from smartgw.control.tenants.records import Tenant
from smartgw.state.interface import ChangeRefused, Intent


class QuotaExceeded(ChangeRefused):
    """Raised when a change would take a tenant over a quota. `needed` is the new usage."""

    status = 403

    def __init__(self, tenant: Tenant, quota: Quota, *, usage: int, needed: int) -> None:
        limit = tenant.limit(quota)
        message = partial(
            exceeded_message, tenant.tenant, quota, limit=limit, usage=usage, needed=needed
        )
        self.operator_message = message(for_operator=True)
        super().__init__(
            "not_entitled",
            message(),
            {"tenant": tenant.tenant, "quota": quota, "limit": limit, "usage": usage},
        )


def enforced_quotas(tenant: Tenant, intent: Intent) -> set[Quota]:
    """Return the quotas of a tenant that apply to a change."""
    author = intent.author
    if author is not None and not author.permissions.can_access(None):
        # The default tenant is the platform, so it has only the quotas that the operator has set.
        is_platform = author.permissions.is_controller and tenant.tenant == DEFAULT_TENANT
        if not is_platform:
            return set(Quota)
    return {
        quota
        for quota, spec in QUOTAS.items()
        if tenant.override(quota) is not None
        or (spec.protects_traffic and tenant.tenant != DEFAULT_TENANT)
        # A new app without an author was announced by a host.
        or (quota is Quota.APPS and author is None and tenant.tenant != DEFAULT_TENANT)
    }


def suspension_message(tenant: str) -> str:
    """Return the error message for a write by a suspended tenant."""
    return (
        f'Tenant "{tenant}" is suspended, so its tokens cannot make changes. To have it '
        "resumed, contact support."
    )


class TenantSuspended(ChangeRefused):
    """Raised when a tenant token is used to change a suspended tenant's records."""

    status = 403

    def __init__(self, tenant: str) -> None:
        super().__init__("not_allowed", suspension_message(tenant))
