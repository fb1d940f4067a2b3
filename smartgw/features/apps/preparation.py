"""Does the slow part of checking a change to rules in a thread.

The store checks and reviews a change on the event loop, so that nothing can come between the checks
and the write. Parsing and comparing large rules would stall it. Both depend only on the documents,
so they run here first, and the checks then find the results in their caches.
"""

from smartgw.base.secrets import SECRETS
from smartgw.features.apps.exposure import app_access
from smartgw.features.apps.loading import LoadEncryptor, apps_to_load, load_error
from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.queries import apps_of_keys, get_app, get_rules
from smartgw.features.apps.records import APPS, POLICIES, RULES, app_of_key, rules_key
from smartgw.state.config_state import ConfigState, StateChange, links_at
from smartgw.state.kinds import kind_of

_KINDS_WITH_PLUGINS = (RULES, POLICIES, SECRETS)


def needs_preparation(state: ConfigState, change: StateChange) -> bool:
    """Return whether checking a change may parse rules."""
    if any(kind_of(key) in _KINDS_WITH_PLUGINS for key in change):
        return True
    return any(rules_key(app_id) in state.records for app_id in _involved_apps(state, change))


def prepare(load_encryptor: LoadEncryptor, before: ConfigState, change: StateChange) -> None:
    """Fill the caches that the checks and the review of a change read."""
    after, _ = before.with_change(change)
    for app_id in apps_to_load(before, after, change):
        load_error(after, app_id, load_encryptor)
    for key in change:
        effects = links_at(key).effects
        if effects is not None and kind_of(key) in (APPS, RULES, POLICIES):
            list(effects(before, after, key))
    for app_id in _involved_apps(before, change):
        for state in (before, after):
            parse_rules(get_rules(state, app_id))
        if (app := get_app(after, app_id)) is not None:
            app_access(after, app)


def _involved_apps(state: ConfigState, change: StateChange) -> set[str]:
    """Return the apps that the reviewed records belong to or refer to."""
    reviewed = [key for key in change if links_at(key).effects is not None]
    apps = apps_of_keys(reviewed)
    for key in reviewed:
        if (record := change[key]) is not None:
            apps.update(filter(None, map(app_of_key, links_at(key).references(state, record))))
    return apps
