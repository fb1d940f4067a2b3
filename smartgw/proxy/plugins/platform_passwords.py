"""Keeps the passwords of a platform-wide `sign_in` or `basic_auth` from tenants."""

from collections.abc import Sequence

from smartgw.base.header_names import LINE_NAMES
from smartgw.proxy.plugins.basic_auth import BasicAuthPlugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.proxy.plugins.users import basic_credentials
from smartgw.routing.rules.plugin_entry import PluginEntry


def without_platform_password(lines: list[bytes], plugins: Sequence[PluginEntry]) -> list[bytes]:
    """Remove Basic credentials that name a user of the platform. Returns `lines` if there are none.

    The name alone decides, because even a mistyped or outdated password would tell a tenant much.
    """
    for plugin in plugins:
        if not (isinstance(plugin, (BasicAuthPlugin, SignInPlugin)) and plugin.is_platform):
            continue
        if plugin.users and basic_credentials(lines)[0] in plugin.users:
            return [line for line in lines if LINE_NAMES[line] != b"authorization"]
    return lines
