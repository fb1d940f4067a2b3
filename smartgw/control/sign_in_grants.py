"""Keeps a forgotten `tenant` from making a customer's staff operators of the whole installation."""

from typing import Any, Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import all_kinds
from smartgw.state.lookups import BY_TENANT
from smartgw.state.settings import SharedSettings, stored_settings

_GRANTS: Final = "oidc.grants"
_ALL_TENANTS: Final = "*"


class _AmbiguousGrant(ChangeRefused):
    status = 400


def with_checked_grants(state: ConfigState, requested: SharedSettings) -> SharedSettings:
    """Return the settings to store, in which a grant for all tenants has no `tenant`.

    Raises:
        ChangeRefused: The installation has tenants, and a new grant does not say whom it covers.
    """
    old, new = _grants(stored_settings(state)), _grants(requested)
    existing = [_subject(grant) for grant in old if grant.get("tenant") is None]
    for grant in new:
        is_implicit = grant.get("tenant") is None and _subject(grant) not in existing
        if is_implicit and _has_tenants(state, old):
            raise _AmbiguousGrant(
                "invalid_settings",
                f"{_GRANTS}: the grant for {str(grant.get('value'))[:80]} names no tenant; add "
                f'tenant = "NAME", or tenant = "{_ALL_TENANTS}" to cover the whole installation',
            )
    if all(grant.get("tenant") != _ALL_TENANTS for grant in new):
        return requested
    stored = [
        dict(item for item in grant.items() if item != ("tenant", _ALL_TENANTS)) for grant in new
    ]
    return requested.updated({_GRANTS: stored})


def _grants(settings: SharedSettings) -> list[dict[str, Any]]:
    """Return no grants if the value is malformed, which the validation of the settings reports."""
    grants = settings.values.get(_GRANTS)
    is_valid = isinstance(grants, list) and all(isinstance(grant, dict) for grant in grants)
    return list(grants or ()) if is_valid else []


def _subject(grant: dict[str, Any]) -> tuple[object, object]:
    return grant.get("claim"), grant.get("value")


def _has_tenants(state: ConfigState, grants: list[dict[str, Any]]) -> bool:
    if any(grant.get("tenant") for grant in grants):
        return True
    # A tenant needs no record of its own.
    owners = (
        name
        for kind in all_kinds()
        for listed in state.lookups.names(BY_TENANT, kind.prefix)
        for key in state.find_keys(kind.prefix, BY_TENANT, listed)
        if listed != DEFAULT_TENANT
        for name in state.tenants_of(state.record(key))
    )
    return any(name != DEFAULT_TENANT for name in owners)
