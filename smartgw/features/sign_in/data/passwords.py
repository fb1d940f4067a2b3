"""Finds the password hash for a name that a visitor has entered in the form."""

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data.tickets import digest
from smartgw.features.sign_in.data.topics import UserHash, UserQuery
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.proxy.worker.data_plane import LocalDataPlane


def find_user(plane: LocalDataPlane, query: UserQuery) -> UserHash | None:
    """Return the hash to check, or None if the app no longer has the entry."""
    vhost = plane.routes.snapshot.app(query.app_id)
    if vhost is None or (vhost.tenant or DEFAULT_TENANT) != query.tenant:
        return None
    rules = vhost.policy.rules
    filters = plane.proxy.filters
    plugins = [*(filters.platform or ()), *(() if rules is None else rules.sign_ins)]
    plugins += filters.rollout_sign_ins(query.app_id)
    applied = [*(filters.platform or ())]
    if rules is not None:
        applied += rules.rules.plugins
        for route in rules.rules.routes:
            if route.name == query.route:
                applied += route.plugins
    ip_filters = [plugin for plugin in applied if isinstance(plugin, IpFilterPlugin)]
    is_allowed = all(ip_filter.allows(query.client) for ip_filter in ip_filters)
    for rule in plugins:
        if isinstance(rule, SignInPlugin) and digest(rule.text) == query.rule:
            return UserHash(rule.passwords.check(query.name, b""), vhost.tenant, is_allowed)
    return None
