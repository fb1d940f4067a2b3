"""Rejects changes that would leave the `sign_in` plugin without a provider."""

import json
from collections.abc import Iterable, Iterator

from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import Policy, RulesHead
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import describe_key
from smartgw.state.settings import SETTINGS_KEY, SharedSettings, stored_settings


def check_provider(before: ConfigState, change: StateChange) -> None:
    """Raise ChangeRefused if a change adds `sign_in` without a provider, or removes one in use."""
    has_plugins = any(isinstance(record, Policy | RulesHead) for record in change.values())
    if not has_plugins and SETTINGS_KEY not in change:
        return
    old = stored_settings(before)
    if _has_provider(change.get(SETTINGS_KEY, old)):
        return
    after, _ = before.with_change(change)
    for key in _using_sign_in(after, after.records if _has_provider(old) else change):
        raise ChangeRefused(
            "oidc_disabled",
            f"{describe_key(key)}: the sign_in plugin needs an identity provider, which the "
            "operator sets with: smartgw config set oidc.issuer=URL oidc.client_id=ID",
        )


def _has_provider(settings: object) -> bool:
    return isinstance(settings, SharedSettings) and "oidc.issuer" in settings.values


def _using_sign_in(state: ConfigState, keys: Iterable[str]) -> Iterator[str]:
    for key in keys:
        record = state.record(key)
        content = record.content if isinstance(record, Policy) else None
        if isinstance(record, RulesHead):
            content = get_rules(state, record.app_id)
        if content and b'"sign_in"' in content:
            rules = json.loads(content)
            owners = (rules, *(rules.get("routes") or ()))
            if any("sign_in" in entry for owner in owners for entry in owner.get("plugins") or ()):
                yield key
