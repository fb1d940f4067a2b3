"""Decides which API tokens a platform's backend can manage without the admin permission.

These are the tokens of its customers. Each is limited to tenants, and has only permissions that the
backend already has for every tenant, so creating or revoking one gives the backend no new power.
"""

from typing import Final

from smartgw.base.permissions import Permission
from smartgw.control.api.responses import forbidden
from smartgw.features.credentials.tokens.records import ApiToken, TokenRole
from smartgw.proxy.auth.jwt import Caller

CUSTOMER_PERMISSIONS: Final = frozenset((Permission.READ, Permission.WRITE, Permission.DOMAINS))
"""`rollout` and `approve` are left out, or one caller could approve its own rollout."""


def is_admin(caller: Caller) -> bool:
    return Permission.ADMIN in caller.permissions.granted


def can_manage(caller: Caller, token: ApiToken) -> bool:
    """Return whether a platform caller may see, create, replace and revoke a token."""
    return is_admin(caller) or (
        token.role is TokenRole.SERVICE
        and bool(token.tenants)
        and CUSTOMER_PERMISSIONS.issuperset(token.permissions)
    )


def check_can_create(caller: Caller, token: ApiToken) -> None:
    """Raise ApiError unless a caller may create this token."""
    if not can_manage(caller, token):
        raise forbidden(
            "without the admin permission, you can create only a token that is limited to tenants "
            "or apps, with the permissions read, write or domains; add --tenant or --app"
        )
