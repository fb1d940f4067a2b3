"""Reads the entries of plugins in rules (contract 15.13)."""

import json
from collections.abc import Mapping
from typing import Final

from smartgw.plugins.addresses import AddressesPlugin
from smartgw.plugins.basic_auth import BasicAuthPlugin
from smartgw.plugins.body import BodyPlugin
from smartgw.plugins.compress import CompressPlugin
from smartgw.plugins.consumers import ConsumersPlugin
from smartgw.plugins.error import ErrorPlugin
from smartgw.plugins.forward_auth import ForwardAuthPlugin
from smartgw.plugins.headers import HeadersPlugin
from smartgw.plugins.limit import LimitPlugin
from smartgw.plugins.plugin import Plugin, PluginForm
from smartgw.plugins.python import PythonPlugin
from smartgw.plugins.respond import RespondPlugin
from smartgw.plugins.rewrite import RedirectPlugin, RewritePlugin
from smartgw.plugins.timeout import TimeoutPlugin
from smartgw.rules.document import RulesFault, RulesRefused
from smartgw.rules.form import shown
from smartgw.tenants.secret_names import Reveal, secrets_in

PLUGINS: Final[Mapping[str, type[Plugin]]] = {
    "addresses": AddressesPlugin,
    "basic_auth": BasicAuthPlugin,
    "body": BodyPlugin,
    "compress": CompressPlugin,
    "consumers": ConsumersPlugin,
    "error": ErrorPlugin,
    "forward_auth": ForwardAuthPlugin,
    "headers": HeadersPlugin,
    "limit": LimitPlugin,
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
    """Return the plugin of an entry, such as `{"body": {"most": 1000}}`.

    `variables`: those that all paths of its route have. `strict`: see `PluginForm`.
    Raises RulesRefused with all faults.
    """
    if not isinstance(value, Mapping) or len(value) != 1:
        message = 'must be one plugin with its settings, such as {"body": {"most": 1000}}'
        raise RulesRefused(RulesFault(pointer, message))
    name, settings = next(iter(value.items()))
    if name not in PLUGINS:
        message = f"there is no plugin {shown(name)}; there are {', '.join(PLUGINS)}"
        raise RulesRefused(RulesFault(pointer, message))
    entry = json.dumps(value, sort_keys=True, separators=(",", ":"))
    form = PluginForm(name, settings, f"{pointer}/{name}", entry, variables, reveal, strict)
    plugin = PLUGINS[name](form)
    form.end()
    if not form.faults and form.secrets != len(secrets_in(entry.encode())):
        places = "request fields of headers, users of basic_auth, and settings of python"
        form.refuse("", f"would show a secret; secrets can stand in {places}")
    if form.faults:
        raise RulesRefused(*form.faults)
    return plugin
