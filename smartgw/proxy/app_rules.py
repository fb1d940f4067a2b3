"""Reads the rules of apps with all that the gateway knows: plugins, header fields, hostnames."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from smartgw.base.hostnames import canonical_label
from smartgw.base.secrets import MAX_REVEALED_BYTES, Reveal, Secret
from smartgw.base.settings.trusted_headers import FROM_PROXIES
from smartgw.base.vault import Vault, reveal
from smartgw.proxy.plugins.plugin import Plugin
from smartgw.proxy.plugins.registry import read_plugin
from smartgw.routing.rules.document import Rules, RulesFault, RulesRefused
from smartgw.routing.rules.form import RulesForm
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.reader import Readers, read_plugins, read_rules
from smartgw.routing.rules.table import RouteTable
from smartgw.routing.table import AppUpdate, PlatformUpdate
from smartgw.transport import headers
from smartgw_hosts.http.heads import HOST, KEPT, MARK, PASS
from smartgw_hosts.protocol.strict_json import parse_object

_NAMES = headers.request_names(FROM_PROXIES)
_log = logging.getLogger(__name__)


def _passes(name: bytes) -> bool:
    kind = _NAMES[name]
    return kind in (PASS, MARK, HOST) or kind >= KEPT


def read(value: object, secrets: Reveal | None = None, *, strict: bool = True) -> Rules:
    """Return the rules of a JSON value. Raises RulesRefused with all faults.

    Stored rules are read without `strict`, because they must keep loading when a later version
    rejects more mistakes at write time.
    """
    plugin = partial(read_plugin, reveal=secrets, strict=strict)
    return read_rules(value, Readers(plugin, _passes, canonical_label, strict))


def read_platform(
    value: object, secrets: Reveal | None = None, *, strict: bool = True
) -> tuple[PluginEntry, ...]:
    """Return the plugins for all apps. Raises RulesRefused with all faults."""
    faults: list[RulesFault] = []
    form = RulesForm(value, "", faults)
    plugins = read_plugins(form, partial(read_plugin, reveal=secrets, strict=strict))
    form.end()
    if faults:
        raise RulesRefused(*faults)
    for plugin in plugins:
        cast("Plugin", plugin).of_platform = True
    return plugins


def _revealer(vault: Vault | None, secrets: Sequence[Secret]) -> Reveal:
    """Return a function that reveals the secrets of one document, up to `MAX_REVEALED_BYTES`."""
    values: dict[str, str] = {}
    total = 0

    def value_of(name: str) -> str:
        nonlocal total
        if name not in values:
            values[name] = reveal(vault, secrets, name)
        total += len(values[name].encode())
        if total > MAX_REVEALED_BYTES:
            raise LookupError(
                f"the secrets in these rules expand to more than {MAX_REVEALED_BYTES} bytes; "
                "use fewer or shorter secrets"
            )
        return values[name]

    return value_of


def ruled(update: AppUpdate, vault: Vault | None = None) -> AppUpdate:
    """Return the update of an app with its rules in its policy."""
    if update.rules is None:
        return update
    try:
        rules = read(parse_object(update.rules), _revealer(vault, update.secrets), strict=False)
        table = RouteTable(update.app_id, rules)
    except Exception as error:
        # Another version wrote them, or it is an error of ours, which must not hold up other apps.
        _log.error("the rules of app %r cannot be read: %r", update.app_id, error)
        table = RouteTable(update.app_id, None)
    return replace(update, policy=replace(update.policy, rules=table), rules=None)


def platform_plugins(update: PlatformUpdate, vault: Vault | None) -> tuple[PluginEntry, ...] | None:
    """Return the stored plugins for all apps, or None if they cannot be read."""
    if update.rules is None:
        return ()
    try:
        secrets = _revealer(vault, update.secrets)
        return read_platform(parse_object(update.rules), secrets, strict=False)
    except Exception as error:
        _log.error("the plugins for all apps cannot be read: %r", error)
        return None
