"""Looks up the visitors of the API hostname's pages in the rules of an app."""

from collections.abc import Iterable

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.sign_in.data.tickets import digest
from smartgw.features.sign_in.data.topics import PersonQuery, UserHash, UserQuery
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.proxy.worker.data_plane import LocalDataPlane


def find_user(plane: LocalDataPlane, query: UserQuery) -> UserHash | None:
    """Return the hash to check, or None if the app no longer has the entry."""
    vhost = plane.routes.snapshot.app(query.app_id)
    if vhost is None or (vhost.tenant or DEFAULT_TENANT) != query.tenant:
        return None
    rules = vhost.config.rules
    filters = plane.proxy.filters
    applied = [*(filters.platform or ())]
    if rules is not None:
        applied += rules.rules.plugins
        for route in rules.rules.routes:
            if route.name == query.route:
                applied += route.plugins
    ip_filters = [plugin for plugin in applied if isinstance(plugin, IpFilterPlugin)]
    is_allowed = all(ip_filter.allows(query.client) for ip_filter in ip_filters)
    rule = _unchanged_entry(plane, query) or _edited_entry(applied, query)
    if rule is None:
        return None
    check = rule.passwords.check(rule.listed_name(query.name), b"")
    listed = (account for account in query.accounts if account in rule.accounts)
    names = {account: rule.accounts[account].decode() for account in listed}
    return UserHash(check, vhost.tenant, is_allowed, rule.is_platform, rule.session_seconds, names)


def _unchanged_entry(plane: LocalDataPlane, query: UserQuery) -> SignInPlugin | None:
    for rule in _sign_ins(plane, query.app_id):
        if rule.realm == query.realm and digest(rule.text) == query.rule:
            return rule
    return None


def _edited_entry(applied: Iterable[object], query: UserQuery) -> SignInPlugin | None:
    """Return the entry that guards the route now, if its people changed while the form was open.

    Choosing the wrong one of several admits nobody, because each entry checks a session's account.
    """
    entries = [
        rule
        for rule in applied
        if isinstance(rule, SignInPlugin) and rule.users and rule.realm == query.realm
    ]
    with_user = [rule for rule in entries if rule.listed_name(query.name) in rule.users]
    return next(iter(with_user or entries), None)


def admits_person(plane: LocalDataPlane, query: PersonQuery) -> bool:
    """Return whether any entry of an app lists a person of the provider."""
    return any(rule.allows(query.email, query.groups) for rule in _sign_ins(plane, query.app_id))


def _sign_ins(plane: LocalDataPlane, app_id: str) -> list[SignInPlugin]:
    vhost = plane.routes.snapshot.app(app_id)
    rules = None if vhost is None else vhost.config.rules
    filters = plane.proxy.filters
    plugins = [*(filters.platform or ()), *(() if rules is None else rules.sign_ins)]
    plugins += filters.rollout_sign_ins(app_id)
    return [plugin for plugin in plugins if isinstance(plugin, SignInPlugin)]
