"""Parses the plugin entries in rules."""

import json
from collections.abc import Mapping
from typing import Final

from smartgw.base.secrets import Reveal, find_secret_references
from smartgw.proxy.plugins.basic_auth import BasicAuthPlugin
from smartgw.proxy.plugins.body import BodyLimitPlugin, TimeoutPlugin
from smartgw.proxy.plugins.compress import CompressPlugin
from smartgw.proxy.plugins.consumers import RequireCallerPlugin
from smartgw.proxy.plugins.forward_auth import ForwardAuthPlugin
from smartgw.proxy.plugins.headers import HeadersPlugin
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.plugin import Plugin, PluginSettings
from smartgw.proxy.plugins.python.plugin import PythonPlugin
from smartgw.proxy.plugins.rate_limit import RateLimitPlugin
from smartgw.proxy.plugins.respond import ErrorPlugin, RespondPlugin
from smartgw.proxy.plugins.rewrite import HttpsRedirectPlugin, RedirectPlugin, RewritePlugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.routing.rules.document import RulesRefused, RulesViolation
from smartgw.routing.rules.form import format_value
from smartgw.routing.rules.plugin_entry import POLICY

PLUGINS: Final[Mapping[str, type[Plugin]]] = {
    "ip_filter": IpFilterPlugin,
    "basic_auth": BasicAuthPlugin,
    "body_limit": BodyLimitPlugin,
    "compress": CompressPlugin,
    "require_caller": RequireCallerPlugin,
    "error": ErrorPlugin,
    "forward_auth": ForwardAuthPlugin,
    "headers": HeadersPlugin,
    "https_redirect": HttpsRedirectPlugin,
    "rate_limit": RateLimitPlugin,
    "python": PythonPlugin,
    "redirect": RedirectPlugin,
    "respond": RespondPlugin,
    "rewrite": RewritePlugin,
    "sign_in": SignInPlugin,
    "timeout": TimeoutPlugin,
}


def read_plugin(
    value: object,
    pointer: str,
    variables: frozenset[str] = frozenset(),
    reveal: Reveal | None = None,
    strict: bool = True,
) -> Plugin:
    """Parse a plugin entry, such as `{"body_limit": {"max_bytes": 1000}}`.

    `variables` are the path variables common to all of the route's paths. For `strict`, see
    `PluginSettings`. Raises RulesRefused listing every error.
    """
    if not isinstance(value, Mapping) or len(value) != 1:
        message = (
            'must be one plugin with its settings, such as {"body_limit": {"max_bytes": 1000}}'
        )
        raise RulesRefused(RulesViolation(pointer, message))
    name, settings = next(iter(value.items()))
    if name == POLICY:
        message = "only an app's rules can name a policy; list the policy's plugins here instead"
        raise RulesRefused(RulesViolation(pointer, message))
    if name not in PLUGINS:
        message = (
            f"unknown plugin {format_value(name)}; the available plugins are {', '.join(PLUGINS)}"
        )
        raise RulesRefused(RulesViolation(pointer, message))
    entry = json.dumps(value, sort_keys=True, separators=(",", ":"))
    reader = PluginSettings(
        name,
        value=settings,
        pointer=f"{pointer}/{name}",
        entry=entry,
        variables=variables,
        reveal=reveal,
        strict=strict,
    )
    plugin = PLUGINS[name](reader)
    reader.end()
    if not reader.errors and reader.secrets != len(find_secret_references(entry.encode())):
        allowed_fields = "headers.request, basic_auth.users, sign_in.users and python.settings"
        reader.refuse("", f"would expose a secret; secrets are allowed only in {allowed_fields}")
    if reader.errors:
        raise RulesRefused(*reader.errors)
    plugin.is_selective = plugin.admits_only_some()
    admits = plugin.admits()
    plugin.needs_credential = admits is not None and bool(admits.credential)
    return plugin
