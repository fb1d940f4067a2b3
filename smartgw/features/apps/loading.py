"""Rejects a change after which workers could not load an app's rules.

Rules, policies and secrets can each be valid and still fail together, so this checks their
combination with the code that workers use.
"""

from collections.abc import Callable, Sequence
from typing import Final

from smartgw.base.encryption import Encryptor, reveal
from smartgw.base.secrets import Secret
from smartgw.features.apps.parsed import DocumentCache
from smartgw.features.apps.queries import (
    app_secrets,
    apps_to_validate,
    apps_using,
    effective_rules,
    secret_keys_of,
)
from smartgw.features.apps.records import PLATFORM, rules_key
from smartgw.proxy import app_rules
from smartgw.routing.rules.document import RulesRefused
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.protocol.strict_json import parse_object

type LoadEncryptor = Callable[[], Encryptor | None]
_ERRORS: Final = DocumentCache[str](1 << 19)


def check_loadable(load_encryptor: LoadEncryptor, before: ConfigState, change: StateChange) -> None:
    """Raise ChangeRefused if a change would keep an app from being served."""
    if not apps_to_validate(before, change) and not _secret_keys(change):
        return
    after, _ = before.with_change(change)
    for app_id in sorted(apps_to_load(before, after, change)):
        if not (error := load_error(after, app_id, load_encryptor)):
            continue
        # An app that is already broken must not block a change that others need.
        if rules_key(app_id) in change or not load_error(before, app_id, load_encryptor):
            subject = "the global plugins" if app_id == PLATFORM else f"the rules of app {app_id}"
            raise ChangeRefused("unusable_rules", f"gateways could not load {subject}: {error}")


def apps_to_load(before: ConfigState, after: ConfigState, change: StateChange) -> set[str]:
    """Return the apps, or `PLATFORM`, whose rules, policies or secrets a change affects."""
    secrets = _secret_keys(change)
    return apps_to_validate(before, change).union(apps_using(after, secrets) if secrets else ())


def load_error(state: ConfigState, app_id: str, load_encryptor: LoadEncryptor) -> str:
    """Return where and why an app's rules fail to load, or "" if they load.

    Missing policies, and secrets that are missing or cannot be decrypted, have their own checks.
    """
    document = effective_rules(state, app_id)
    if not document:
        return ""
    secrets = app_secrets(state, app_id)
    if len(secrets) < len(secret_keys_of(state, app_id)):
        secrets = ()

    def load() -> str:
        try:
            app_rules.read(parse_object(document), strict=False)
        except ValueError as error:
            return str(error)
        return _secret_error(document, secrets, load_encryptor()) if secrets else ""

    return _ERRORS.get([document, *(secret.sealed.encode() for secret in secrets)], load, len)


def _secret_error(document: bytes, secrets: Sequence[Secret], encryptor: Encryptor | None) -> str:
    try:
        values = {secret.name: reveal(encryptor, secrets, secret.name) for secret in secrets}
        app_rules.read(parse_object(document), values.__getitem__, strict=False)
    except LookupError:
        return ""
    except RulesRefused as refused:
        # The parser's own message might quote the secret.
        return (
            f"{refused.faults[0].pointer}: the value of its secret is not valid there; a header "
            "needs one line of text, and a password a hash from `smartgw secrets hash-password`"
        )
    return ""


def _secret_keys(change: StateChange) -> set[str]:
    return {key for key, record in change.items() if isinstance(record, Secret)}
