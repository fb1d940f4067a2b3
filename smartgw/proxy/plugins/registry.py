"""Parses the plugin entries in rules (contract 15.13)."""

import json
from collections.abc import Mapping
from typing import Final

from smartgw.base.secrets import Reveal, secrets_in
from smartgw.proxy.plugins.addresses import AddressesPlugin
from smartgw.proxy.plugins.basic_auth import BasicAuthPlugin
from smartgw.proxy.plugins.body import BodyPlugin, TimeoutPlugin
from smartgw.proxy.plugins.compress import CompressPlugin
from smartgw.proxy.plugins.consumers import ConsumersPlugin
from smartgw.proxy.plugins.forward_auth import ForwardAuthPlugin
from smartgw.proxy.plugins.headers import HeadersPlugin
from smartgw.proxy.plugins.limit import LimitPlugin
from smartgw.proxy.plugins.plugin import Plugin, PluginForm
from smartgw.proxy.plugins.python.plugin import PythonPlugin
from smartgw.proxy.plugins.respond import ErrorPlugin, RespondPlugin
from smartgw.proxy.plugins.rewrite import RedirectPlugin, RewritePlugin
from smartgw.routing.rules.document import RulesFault, RulesRefused
from smartgw.routing.rules.form import shown

PLUGINS: Final[Mapping[str, type[Plugin]]] = {
    "ip_filter": AddressesPlugin,
    "basic_auth": BasicAuthPlugin,
    "body_limit": BodyPlugin,
    "compress": CompressPlugin,
    "require_caller": ConsumersPlugin,
    "error": ErrorPlugin,
    "forward_auth": ForwardAuthPlugin,
    "headers": HeadersPlugin,
    "rate_limit": LimitPlugin,
    "python": PythonPlugin,
    "redirect": RedirectPlugin,
    "respond": RespondPlugin,
    "rewrite": RewritePlugin,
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
        raise RulesRefused(RulesFault(pointer, message))
    name, settings = next(iter(value.items()))
    if name not in PLUGINS:
        message = f"unknown plugin {shown(name)}; the available plugins are {', '.join(PLUGINS)}"
        raise RulesRefused(RulesFault(pointer, message))
    entry = json.dumps(value, sort_keys=True, separators=(",", ":"))
    form = PluginForm(
        name,
        value=settings,
        place=f"{pointer}/{name}",
        entry=entry,
        variables=variables,
        reveal=reveal,
        strict=strict,
    )
    plugin = PLUGINS[name](form)
    form.end()
    if not form.faults and form.secrets != len(secrets_in(entry.encode())):
        places = "headers.request, basic_auth.users and python.settings"
        form.refuse("", f"would expose a secret; secrets are allowed only in {places}")
    if form.faults:
        raise RulesRefused(*form.faults)
    return plugin
