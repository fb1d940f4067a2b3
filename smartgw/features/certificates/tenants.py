"""Decides what a tenant may see of certificates, and do with them."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.queries import name_holder, serving_app
from smartgw.features.certificates.probes.findings import CDN_FIXES
from smartgw.features.domains.proofs import ProofFailure
from smartgw.state.config_state import ConfigState

MAX_WEEKLY_ISSUES: Final = 3
"""A tenant cannot renew a certificate that was issued this often in a week. Public CAs allow 5."""

_OTHER_FAILURE: Final = "order_failed"
_POINT_DNS: Final = "point the domain's DNS records at the gateway, and remove all other addresses"
_FIX_DNS: Final = "fix the domain's DNS records, and make sure that all its name servers respond"
_WAIT: Final = "wait for the CA's rate limit, or upload your own certificate"
_HINTS: Final = MappingProxyType(
    {
        **CDN_FIXES,
        "off": "automatic certificates are turned off; upload your own certificate",
        "covered": "nothing to do, because another certificate covers this hostname",
        "retired": "resume the app",
        "busy": None,
        "no_challenge": (
            "add the _acme-challenge CNAME record that `smartgw domains show` lists for this "
            "domain; if it exists, ask the operator to set up delegation"
        ),
        "caa": "allow the CA in the domain's CAA records, or remove them",
        "limits": _WAIT,
        "rateLimited": _WAIT,
        "rejectedIdentifier": "the CA's policy forbids this name; upload your own certificate",
        "the CA cannot be reached": (
            "ask the operator to check the CA's status and the gateways' outbound connections"
        ),
        "connection": _POINT_DNS,
        "unauthorized": _POINT_DNS,
        ProofFailure.HTTP_UNREACHABLE.value: _POINT_DNS,
        ProofFailure.HTTP_ANSWER.value: _POINT_DNS,
        ProofFailure.ADDRESS_REFUSED.value: _POINT_DNS,
        "dns": _FIX_DNS,
        ProofFailure.NO_ANSWER.value: _FIX_DNS,
        ProofFailure.NOT_PROPAGATED.value: _FIX_DNS,
        _OTHER_FAILURE: (
            "the order is retried automatically; if it keeps failing, ask the operator, who can "
            "see the cause with `smartgw certs`"
        ),
    }
)


def redact_failure(reason: str) -> tuple[str, str | None]:
    """Return the code of an order's failure, and a fix that a tenant can apply.

    The rest of the text is dropped, because it may name gateways or ACME accounts.
    """
    code = reason.partition(":")[0].partition(" (")[0]
    if code not in _HINTS:
        code = _OTHER_FAILURE
    return code, _HINTS[code]


def for_tenant(certificate: Mapping[str, Any]) -> dict[str, Any]:
    """Return a certificate's status without the details of the platform."""
    reason, hint = redact_failure(certificate["reason"]) if certificate["reason"] else (None, None)
    return {**certificate, "gateway": None, "reason": reason, "hint": hint}


def app_of_custom_name(state: ConfigState, reserved: Reserved, hostname: str) -> str | None:
    """Return the app that holds exactly this hostname or verified domain, or None."""
    if reserved.has_hostname(hostname) or "." not in hostname:
        return None
    holder = name_holder(state, hostname)
    return holder if holder == serving_app(state, hostname) else None
