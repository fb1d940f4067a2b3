"""The shared settings that decide who gets in, and which of two values is the stricter one."""

from collections.abc import Callable, Mapping
from typing import Any, Final


def _is_subset(older: Any, newest: Any) -> bool:
    return all(entry in (newest or ()) for entry in older or ())


def _is_at_most(default: float) -> Callable[[Any, Any], bool]:
    return lambda older, newest: bool(
        (default if older is None else older) <= (default if newest is None else newest)
    )


_ALLOW_LISTS: Final = (
    "auth.issuer",
    "auth.trusted_terminators",
    "dashboard.origins",
    "domains.private_networks",
    "oidc.grants",
)
_IDENTITY_SOURCES: Final = (
    "oidc.client_id",
    "oidc.client_secret",
    "oidc.groups_claim",
    "oidc.issuer",
    "oidc.tls_ca",
    "oidc.username_claim",
    "proxy.cdns",
    "proxy.trusted_proxies",
    "tunnels.verifier_token",
    "tunnels.verifier_url",
)
"""These say who a caller is, so any other value can admit someone who is refused now."""
_IS_AS_STRICT: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    **dict.fromkeys(_ALLOW_LISTS, _is_subset),
    **dict.fromkeys(_IDENTITY_SOURCES, lambda _older, _newest: False),
    "access.max_staleness": _is_at_most(86_400),
    "apps": lambda older, newest: older == "registered" or newest != "registered",
    "auth.control_on_hostnames": _is_at_most(True),
    "auth.max_clock_skew": _is_at_most(30),
    "dashboard.public": _is_at_most(False),
    "domains.allow_sessions": _is_at_most(False),
    "host_networks": lambda older, newest: newest is None or _is_subset(older, newest),
    "oidc.trust_unverified_email": _is_at_most(False),
    "rollouts.approvals": lambda older, newest: (older or 0) >= (newest or 0),
    "rollouts.require_rollout": lambda older, newest: _is_subset(newest, older),
}
"""Whether an older value admits nobody whom the newest one refuses. None stands for the default."""


def reopening_settings(older: Mapping[str, Any], newest: Mapping[str, Any]) -> list[str]:
    """Return the dotted keys whose older value may admit someone whom the newest one refuses."""
    return sorted(key for key in _IS_AS_STRICT if _reopens(key, older.get(key), newest.get(key)))


def _reopens(key: str, older: Any, newest: Any) -> bool:
    try:
        return bool(older != newest and not _IS_AS_STRICT[key](older, newest))
    except TypeError:  # stored values are validated only when they are applied
        return True


def safe_fallbacks(last_good: Mapping[str, Any], newest: Mapping[str, Any]) -> dict[str, Any]:
    """Return the last good values that may stand in for newest values that cannot be used.

    A list keeps the entries that both have. Any other value that would reopen access is left out.
    """
    fallbacks = dict(last_good)
    for key in reopening_settings(last_good, newest):
        older, wanted = fallbacks.pop(key, None), newest.get(key)
        if isinstance(older, list) and isinstance(wanted, list):
            fallbacks[key] = [entry for entry in older if entry in wanted]
    return fallbacks
