"""Decides which API tokens a platform's backend can manage without the admin permission.

These are the tokens of its customers. Each is limited to tenants, and has only permissions that the
backend already has for every tenant, so creating or revoking one gives the backend no new power.
"""

from typing import Final

from smartgw.base.permissions import Permission
from smartgw.control.api.responses import forbidden
from smartgw.features.credentials.tokens.records import DEFAULT_TTL, ApiToken, TokenRole, token_key
from smartgw.proxy.auth.jwt import Caller
from smartgw.state.config_state import ConfigState

CUSTOMER_PERMISSIONS: Final = frozenset((Permission.READ, Permission.WRITE, Permission.DOMAINS))
"""`rollout` and `approve` are left out, or one caller could approve its own rollout."""


def is_admin(caller: Caller) -> bool:
    return Permission.ADMIN in caller.permissions.granted


def can_manage(caller: Caller, token: ApiToken) -> bool:
    """Return whether a platform caller may see, create, replace and revoke a token."""
    return is_admin(caller) or _is_for_customer(token)


def _is_for_customer(token: ApiToken) -> bool:
    return (
        token.role is TokenRole.SERVICE
        and bool(token.tenants)
        and CUSTOMER_PERMISSIONS.issuperset(token.permissions)
    )


def latest_expiry(state: ConfigState, caller: Caller, token: ApiToken) -> float:
    """Return the Unix time by which a caller's new token must expire.

    Customers' tokens must not all end on the day that the backend's does. They cannot create
    tokens themselves, and a short-lived caller passes on only its own short lifetime.
    """
    own = state.get(token_key(caller.subject.removeprefix("token:")), ApiToken)
    if own is None or caller.tokens[:1] != (own.id,) or own.role is not TokenRole.SERVICE:
        return caller.ends
    if not own.created or not _is_for_customer(token):
        return caller.ends
    return max(caller.ends, token.created + min(own.ends - own.created, DEFAULT_TTL))


def check_can_create(caller: Caller, token: ApiToken) -> None:
    """Raise ApiError unless a caller may create this token."""
    if not can_manage(caller, token):
        raise forbidden(
            "without the admin permission, you can create only a token that is limited to tenants "
            "or apps, with the permissions read, write or domains; add --tenant or --app"
        )
