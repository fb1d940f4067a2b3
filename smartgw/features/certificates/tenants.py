"""Decides what a tenant may see of certificates, and do with them."""

from collections.abc import Mapping
from typing import Any, Final

from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.queries import name_holder, serving_app
from smartgw.features.certificates.advice import advise
from smartgw.state.config_state import ConfigState

MAX_WEEKLY_ISSUES: Final = 3
"""A tenant cannot renew a certificate that was issued this often in a week. Public CAs allow 5."""


def for_tenant(certificate: Mapping[str, Any]) -> dict[str, Any]:
    """Return a certificate's status without the details of the platform."""
    reason, hint = advise(certificate["reason"] or "", for_operator=False)
    return {**certificate, "gateway": None, "reason": reason or None, "hint": hint}


def app_of_custom_name(state: ConfigState, reserved: Reserved, hostname: str) -> str | None:
    """Return the app that holds exactly this hostname or verified domain, or None."""
    if reserved.has_hostname(hostname) or "." not in hostname:
        return None
    holder = name_holder(state, hostname)
    return holder if holder == serving_app(state, hostname) else None
