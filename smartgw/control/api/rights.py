"""Refuses what a service has no right to (contract 16.16)."""

from smartgw.base.rights import DEFAULT_TENANT, Right, ServiceRights
from smartgw.control.api.responses import ApiError, BadBody


def allow(
    rights: ServiceRights, right: Right, tenant: str | None, missing: ApiError | None = None
) -> None:
    """Raise ApiError unless a service may act on a thing of a tenant, or with None of the platform.

    Another tenant's thing raises `missing`, the error for one that does not exist.
    """
    if not rights.sees(tenant):
        if tenant is None:
            message = "this operation requires a platform token, but your token is tenant-scoped"
            raise ApiError(403, "not_allowed", message)
        raise missing or unknown("tenant", tenant)
    need(rights, right)


def need(rights: ServiceRights, right: Right) -> None:
    """Raise ApiError unless a service has a right."""
    if right not in rights.may:
        has = ", ".join(sorted(rights.may)) or "none"
        raise ApiError(403, "not_allowed", f"this needs the right {right}; your token has {has}")


def tenant_named(rights: ServiceRights, named: str | None) -> str | None:
    """Return the tenant of what a service writes: the one it names, or else its only one.

    None stands for `default`. Raises ApiError if that is not one of its tenants.
    """
    if named is None and not rights.sees(DEFAULT_TENANT):
        named = rights.only_tenant
        if named is None and rights.tenants:
            raise BadBody(
                ("/tenant", f"is missing; write one of {', '.join(sorted(rights.tenants))}")
            )
    if not rights.sees(named or DEFAULT_TENANT):
        raise unknown("tenant", named or DEFAULT_TENANT)
    return named


def unknown(kind: str, name: str) -> ApiError:
    """Return the error for a thing that is missing, or is another tenant's."""
    return ApiError(404, f"unknown_{kind}", f"no {kind} {name} is there")
