"""Parses and validates app rules, including their plugins, headers and hostnames."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from smartgw.base.encryption import Encryptor, reveal
from smartgw.base.hostnames import canonical_label
from smartgw.base.secrets import MAX_REVEALED_BYTES, Reveal, Secret
from smartgw.proxy.plugins.plugin import Plugin
from smartgw.proxy.plugins.registry import read_plugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.routing.app_config import AppState
from smartgw.routing.rules.document import Rules, RulesRefused, RulesViolation
from smartgw.routing.rules.form import FieldReader
from smartgw.routing.rules.plugin_entry import POLICY, PluginEntry, check_policy_name
from smartgw.routing.rules.reader import Readers, read_plugins, read_rules
from smartgw.routing.rules.table import RouteTable
from smartgw.routing.table import AppUpdate, PlatformUpdate
from smartgw.settings.trusted_headers import FROM_PROXIES
from smartgw.transport import headers
from smartgw_hosts.http.heads import CAPTURED_AND_FORWARDED, MARK, PASS
from smartgw_hosts.protocol.strict_json import parse_object

_NAMES = headers.request_names(FROM_PROXIES)
_WITHHELD = RouteTable("", None)
_log = logging.getLogger(__name__)


def _is_forwarded_header(name: bytes) -> bool:
    kind = _NAMES[name]
    return kind in (PASS, MARK) or kind >= CAPTURED_AND_FORWARDED


def read(value: object, secrets: Reveal | None = None, *, strict: bool = True) -> Rules:
    """Parse app rules from a JSON value. Raises RulesRefused listing every error.

    Stored rules are parsed with `strict=False`, because they must keep loading when a later version
    adds write-time validation. Rules that will serve requests, and therefore come with `secrets`,
    must already have their policies expanded.
    """

    def plugin(entry: object, pointer: str, variables: frozenset[str]) -> PluginEntry:
        if secrets is None and isinstance(entry, dict) and entry.keys() == {POLICY}:
            return _policy_reference(entry[POLICY], pointer)
        # Only the expansion of a policy adds its name. In a write, it is an unknown field.
        entry, policy = (entry, "") if strict else _without_policy_name(entry)
        parsed = read_plugin(entry, pointer, variables, secrets, strict)
        if isinstance(parsed, SignInPlugin):
            parsed.policy = policy
        return parsed

    return read_rules(value, Readers(plugin, _is_forwarded_header, canonical_label, strict))


def _without_policy_name(entry: object) -> tuple[object, str]:
    """Return an entry as its policy has it, and the policy's name if it is a `sign_in`."""
    if not isinstance(entry, dict) or not isinstance(entry.get("sign_in"), dict):
        return entry, ""
    settings = dict(entry["sign_in"])
    name = check_policy_name(settings.pop(POLICY)) if POLICY in settings else ""
    return entry | {"sign_in": settings}, name


def _policy_reference(name: object, pointer: str) -> PluginEntry:
    try:
        text = f"{POLICY} {check_policy_name(name)}"
    except ValueError as error:
        raise RulesRefused(RulesViolation(f"{pointer}/{POLICY}", str(error))) from None
    reference = PluginEntry(text, text)
    reference.guard = True
    return reference


def check_policy(value: object) -> None:
    """Validate the content of a policy. Raises RulesRefused listing every error."""
    if not read_platform(value):
        raise RulesRefused(RulesViolation("/plugins", "must list at least one plugin"))


def read_platform(
    value: object, secrets: Reveal | None = None, *, strict: bool = True
) -> tuple[PluginEntry, ...]:
    """Parse the platform-wide plugins. Raises RulesRefused listing every error."""
    errors: list[RulesViolation] = []
    reader = FieldReader(value, "", errors)
    plugins = read_plugins(reader, partial(read_plugin, reveal=secrets, strict=strict))
    reader.end()
    if errors:
        raise RulesRefused(*errors)
    for plugin in plugins:
        cast("Plugin", plugin).is_platform = True
    return plugins


def _secret_resolver(encryptor: Encryptor | None, secrets: Sequence[Secret]) -> Reveal:
    """Return a function that decrypts a document's secrets, up to `MAX_REVEALED_BYTES`."""
    values: dict[str, str] = {}
    total = 0

    def resolve(name: str) -> str:
        nonlocal total
        if name not in values:
            values[name] = reveal(encryptor, secrets, name)
        total += len(values[name].encode())
        if total > MAX_REVEALED_BYTES:
            raise LookupError(
                f"the secrets in these rules expand to more than {MAX_REVEALED_BYTES} bytes; "
                "use fewer or shorter secrets"
            )
        return values[name]

    return resolve


def with_compiled_rules(update: AppUpdate, encryptor: Encryptor | None = None) -> AppUpdate:
    """Return the app update with its rules compiled into its config."""
    if update.rules is None:
        return update
    if not update.rules and update.config.state is AppState.SUSPENDED:
        # A suspended tenant's rules are withheld. This table refuses whatever still reaches it.
        return replace(update, config=replace(update.config, rules=_WITHHELD), rules=None)
    try:
        rules = read(
            parse_object(update.rules), _secret_resolver(encryptor, update.secrets), strict=False
        )
        table = RouteTable(update.app_id, rules)
    except Exception as error:
        # The rules come from another version or triggered a bug. Either way, other apps must not be
        # blocked.
        _log.error("failed to load the rules of app %r: %r", update.app_id, error)
        table = RouteTable(update.app_id, None)
    return replace(update, config=replace(update.config, rules=table), rules=None)


def platform_plugins(
    update: PlatformUpdate, encryptor: Encryptor | None
) -> tuple[PluginEntry, ...] | None:
    """Return the stored platform-wide plugins, or None if they cannot be parsed."""
    if update.rules is None:
        return ()
    try:
        secrets = _secret_resolver(encryptor, update.secrets)
        return read_platform(parse_object(update.rules), secrets, strict=False)
    except Exception as error:
        _log.error("failed to load the platform-wide plugins: %r", error)
        return None
