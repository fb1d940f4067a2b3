"""Decides which tenant's remote gateways may hold a certificate's private key."""

from collections.abc import Iterable

from smartgw.base.reserved_names import Reserved
from smartgw.control.tenants.records import tenant_in
from smartgw.features.apps.queries import app_names, app_of_claim, app_tenant
from smartgw.features.apps.records import App
from smartgw.state.config_state import ConfigState


def tenant_of_name(state: ConfigState, reserved: Reserved, name: str) -> str | None:
    """Return the tenant that verified a name or was given it by the operator, or None.

    Names under a base domain belong to the platform. A hostname that a tenant can add without proof
    does not count, because the tenant could otherwise claim a name just to obtain the key of a
    certificate that is still stored for it.
    """
    claimants = state.claimants(name)
    if not claimants or reserved.has_hostname(name):
        return None
    app = state.get(claimants[0], App)
    if app is None:
        return app_tenant(state, app_of_claim(claimants[0]))
    if name not in app_names(state, app)[1] or unproven_tenants(state, [app.effective_tenant]):
        return None
    return app.effective_tenant


def unproven_tenants(state: ConfigState, tenants: Iterable[str]) -> frozenset[str]:
    """Return those of the tenants that can add a hostname without proof."""
    return frozenset(tenant for tenant in tenants if tenant_in(state, tenant).hostnames)


def tenants_of_names(
    state: ConfigState, reserved: Reserved, names: Iterable[str], *, uploader: str = ""
) -> frozenset[str] | None:
    """Return the tenants that own a certificate's names, or None if no remote gateway may have it.

    Every name must belong to a tenant.

    Args:
        uploader: The tenant that uploaded the certificate, which must own every name. Otherwise its
            private key would go to a name's next owner, or be served for another tenant's name.
    """
    tenants = set()
    for name in names:
        if (tenant := tenant_of_name(state, reserved, name)) is None:
            return None
        if uploader not in ("", tenant):
            return None
        tenants.add(tenant)
    return frozenset(tenants) or None
