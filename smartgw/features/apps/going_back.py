"""What an app, its rules and its policies keep closed when they go back to an earlier version."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from smartgw.base.secrets import find_secret_references, secret_key
from smartgw.features.apps.combined_rules import (
    CLOSED_TEXT,
    Combiner,
    Json,
    dump,
    is_guard,
    without_new_code,
)
from smartgw.features.apps.deleted import get_marker
from smartgw.features.apps.expansion import UnusablePolicy
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.facts import with_narrower_facts
from smartgw.features.apps.guard_changes import (
    AutomaticNames,
    guard_changes,
    reopens_automatic_name,
)
from smartgw.features.apps.holders import LABELED_POLICY
from smartgw.features.apps.parsed import parse_rules, readable_rules
from smartgw.features.apps.policy_history import history_key
from smartgw.features.apps.queries import (
    apps_with_policies,
    deployments_of,
    effective_rules,
    expand_policies,
    get_app,
    get_rules,
    is_internal_app,
    is_tenant_suspended,
    policy_keys_of,
)
from smartgw.features.apps.records import (
    PLATFORM,
    App,
    Policy,
    app_key,
    app_of_key,
    app_of_rules_key,
    policy_key,
    rules_key,
)
from smartgw.features.apps.references import policy_names, upstream_apps
from smartgw.features.apps.rule_parts import rules_records
from smartgw.features.apps.shared_requests import Unmergeable
from smartgw.routing.app_config import AppState
from smartgw.routing.rules.plugin_entry import POLICY, PluginEntry
from smartgw.routing.rules.reader import MAX_BYTES
from smartgw.state.config_state import ConfigState, GoingBack, Index, Kept
from smartgw.state.kinds import Record, describe_key
from smartgw.state.parts import MAX_PART_BYTES

CLOSED_RECORDS: Final = Index[None]()
"""The keys of the rules and policies that return 503 in place of a guard."""
_NOT_MERGED: Final = "which cannot be merged with the earlier ones"
_CANNOT_RUN: Final = "503 in place of a Python plugin that may be a guard"


def is_closed(document: bytes | None) -> bool:
    """Return whether rules or a policy contain the stand-in for a guard."""
    return CLOSED_TEXT.encode() in (document or b"")


def keep_app_closed(back: GoingBack, key: str) -> Iterator[Kept]:
    """Yield what stays closed when the record or the rules of an app go back."""
    app_id = app_of_key(key) or app_of_rules_key(key)
    if app_id is None:
        return
    # A catalog is what makes its deployments internal.
    for each in (app_id, *sorted(deployments_of(back.newest.record(key)))):
        if (kept := _keep_app(back, each)) is not None:
            yield kept


def keep_policy_closed(back: GoingBack, key: str) -> Iterator[Kept]:
    """Yield what stays closed when a policy goes back."""
    old, (policy, is_merged) = back.older.get(key, Policy), _combined_policy(back, key)
    if old is None or policy is None or policy == old:
        return
    change = {key: policy, **_missing_secrets(back, old.tenant, policy.content)}
    what = "guards and passwords" if is_merged else f"plugins, {_NOT_MERGED}"
    message = f"{describe_key(key)} keeps its current {what}"
    if is_unavailable := is_closed(policy.content) and not back.runs_new_code:
        message = f"the apps of {describe_key(key)} return {_CANNOT_RUN}"
    yield Kept(key, message, change, is_unavailable)


def keeps_other_tenant(back: GoingBack, app_id: str) -> bool:
    """Return whether an app stays with the tenant that has had it since.

    With the earlier tenant, the same guards would accept that tenant's keys and policies.
    """
    old, new = get_app(back.older, app_id), get_app(back.newest, app_id)
    if old is None or new is None or old.effective_tenant == new.effective_tenant:
        return False
    return not _is_open_to_all(back.newest, new)


def _keep_app(back: GoingBack, app_id: str) -> Kept | None:
    older = back.older
    old, new = get_app(older, app_id), get_app(back.newest, app_id)
    old_rules = get_rules(older, app_id)
    app, rules, what = old, old_rules, ""
    if old is None and app_id != PLATFORM:
        return None  # an app that is not registered is not served
    if old is not None and new is None:
        app = _with_last_policy(back, old)
    elif new is not None and keeps_other_tenant(back, app_id):
        app, rules = new, _newest_rules(back, app_id)
        what = f"its current tenant {new.effective_tenant}, settings and rules"
    elif old is None or new is None or old.effective_tenant == new.effective_tenant:
        if old is not None and new is not None:
            app = _with_narrower_access(back, old, new)
        try:
            app, rules = _combined_rules(back, app_id, app, new)
        except Unmergeable:
            rules, what = _newest_rules(back, app_id), f"its current rules, {_NOT_MERGED}"
            if app is not None and new is not None:
                app = _with_policy_of(app, new)
    key = rules_key(PLATFORM) if app is None else app_key(app_id)
    change = _dependencies(back, app, rules) if (app, rules) != (old, old_rules) else {}
    if rules != old_rules:
        change |= rules_records(older, app_id, rules)
    if app is not None and app != old:
        change[key] = app
    if not change:
        return None
    if app is not None and old is not None and app.policy != old.policy:
        change[history_key(app_id)] = back.newest.record(history_key(app_id))
    policies = [record.content for record in change.values() if isinstance(record, Policy)]
    is_unavailable = not back.runs_new_code and any(map(is_closed, (rules, *policies)))
    if what:
        change = _upstream_apps(back, rules) | change
    keeps_guards = not what and not is_unavailable and rules != old_rules
    what = " and ".join(filter(None, (what, _describe(old, app, keeps_rules=keeps_guards))))
    clauses = [f"returns {_CANNOT_RUN}"] * is_unavailable + [f"keeps {what}"] * bool(what)
    subject = "every app" if app is None else f"app {app_id}"
    return Kept(
        key, f"{subject} {', and '.join(clauses)}" if clauses else "", change, is_unavailable
    )


def _describe(old: App | None, app: App | None, *, keeps_rules: bool) -> str:
    kept = ["the current guards of its rules"] if keeps_rules else []
    if old is not None and app is not None:
        if app.state != old.state:
            kept.append(f"the state {app.state}")
        if app.access != old.access:
            kept.append("its current callers and exposure")
        if app.policy != old.policy and app.policy is not None:
            kept.append(f"policy {app.policy}")
    return " and ".join(kept)


def _is_open_to_all(state: ConfigState, app: App) -> bool:
    is_active = app.state is AppState.ACTIVE and not is_tenant_suspended(
        state, app.effective_tenant
    )
    plugins = readable_rules(effective_rules(state, app.app_id)).all_plugins()
    is_public = direct_access(state, app.app_id).level is AccessLevel.PUBLIC
    return is_active and is_public and not any(map(is_guard, plugins))


def _with_last_policy(back: GoingBack, app: App) -> App:
    """Return a deleted app with the policy that it had when it was deleted."""
    marker = get_marker(back.newest, app.app_id)
    if marker is None or marker.policy is None or marker.tenant != app.effective_tenant:
        return app
    key = policy_key(marker.tenant, marker.policy)
    exists = key in back.older.records or key in back.newest.records
    return replace(app, policy=marker.policy) if exists else app


def _with_narrower_access(back: GoingBack, old: App, new: App) -> App:
    app = with_narrower_facts(old, new)
    if is_internal_app(back.newest, new.app_id) and not is_internal_app(back.older, old.app_id):
        return app.as_internal()
    return app


def _combined_rules(
    back: GoingBack, app_id: str, app: App | None, new: App | None
) -> tuple[App | None, bytes | None]:
    """Return an app and its older rules, with the newest guards. Raises Unmergeable.

    The platform has no app.
    """
    old_rules, new_rules = get_rules(back.older, app_id), get_rules(back.newest, app_id)
    old_policy = None if app is None else app.policy
    new_policy = None if new is None else new.policy
    if (old_rules, old_policy) == (new_rules, new_policy) or b"" in (old_rules, new_rules):
        return app, old_rules
    for key in policy_keys_of(back.older, app_id):
        if _has_guard_beyond(back.newest, back.older, key) and _uses_differ(back, app_id, key):
            raise Unmergeable  # the policy would bring its later guards to other requests
    # An app's policy runs like the first entry of its plugins, so it is combined as one.
    older = _with_policy(_load(old_rules), old_policy)
    combiner = _combiner(back, "" if app is None else app.effective_tenant)
    document = combiner.combine(older, _with_policy(_load(new_rules), new_policy))
    result = app
    if app is not None and new is not None:
        result, document = _without_policy(app, new, document)
    document = _runnable(back, document, older)
    rules = old_rules if _is_same(document, _load(old_rules)) else dump(document)
    try:
        combined = expand_policies(result, rules, lambda key: _combined_policy(back, key)[0])
    except UnusablePolicy:
        if (result, rules) == (app, old_rules):
            return app, rules  # the app is not served, and its status says why
        raise Unmergeable from None
    newest = effective_rules(back.newest, app_id)
    if len(rules or b"") > MAX_BYTES or _opens_spelling(newest, combined):
        raise Unmergeable
    names = AutomaticNames.of(back.newest, new)
    if reopens_automatic_name(readable_rules(newest), readable_rules(combined), names):
        raise Unmergeable
    return result, rules


def _opens_spelling(newest: bytes | None, combined: bytes | None) -> bool:
    """Return whether a route such as `/Admin` may lead past a guard on `/admin` that is gone."""
    rules = readable_rules(newest)
    remaining = {match for route in readable_rules(combined).routes for match in route.matches}
    is_gone = any(
        any(map(is_guard, route.plugins)) and not remaining.issuperset(route.matches)
        for route in rules.routes
    )
    if not is_gone or is_closed(combined):
        return False
    return any(change.needs_force for change in guard_changes("", newest, combined))


def _newest_rules(back: GoingBack, app_id: str) -> bytes | None:
    rules = get_rules(back.newest, app_id)
    document = _runnable(back, _load(rules), _load(get_rules(back.older, app_id)))
    return rules if document == _load(rules) else dump(document)


def _runnable(back: GoingBack, document: Json, older: Json) -> Json:
    is_runnable = back.runs_new_code or parse_rules(dump(document)) is None
    return document if is_runnable else without_new_code(document, older)


def _load(document: bytes | None) -> Json:
    try:
        return dict(json.loads(document or b"{}"))
    except TypeError, ValueError:
        return {"unreadable": True}


def _is_same(first: Json, second: Json) -> bool:
    no_plugins: Json = {"plugins": []}
    return no_plugins | first == no_plugins | second


def _with_policy(document: Json, name: str | None) -> Json:
    if name is None:
        return document
    return document | {"plugins": [{POLICY: name}, *document.get("plugins", ())]}


def _without_policy(app: App, new: App, document: Json) -> tuple[App, Json]:
    """Undo `_with_policy`. If both policies remain, the older one stays among the plugins."""
    plugins = list(document.get("plugins", ()))
    for source in (new, app):
        if source.policy is not None and {POLICY: source.policy} in plugins:
            plugins.remove({POLICY: source.policy})
            return _with_policy_of(app, source), document | {"plugins": plugins}
    return replace(app, policy=None), document


def _with_policy_of(app: App, source: App) -> App:
    if source.policy == app.policy:
        return app
    labels = {name: value for name, value in app.labels if name != LABELED_POLICY}
    if source.labeled_policy is not None:
        labels[LABELED_POLICY] = source.labeled_policy
    return replace(app, policy=source.policy, labels=tuple(sorted(labels.items())))


def _combiner(back: GoingBack, tenant: str) -> Combiner:
    def plugins_in(state: ConfigState, name: str) -> Sequence[PluginEntry]:
        policy = state.get(policy_key(tenant, name), Policy)
        return () if policy is None else readable_rules(policy.content).plugins

    return Combiner(partial(plugins_in, back.older), partial(plugins_in, back.newest))


def _combined_policy(back: GoingBack, key: str) -> tuple[Policy | None, bool]:
    """Return the older policy with the newest guards and True, or else the newest and False."""
    results = back.once(_policies)
    if key not in results:
        results[key] = _combine_policy(back, key)
    return results[key]


def _policies(_: GoingBack) -> dict[str, tuple[Policy | None, bool]]:
    return {}


def _combine_policy(back: GoingBack, key: str) -> tuple[Policy | None, bool]:
    old, new = back.older.get(key, Policy), back.newest.get(key, Policy)
    if new is None or new == old:
        return old, True
    older, newest = _load(None if old is None else old.content), _load(new.content)
    # The policy would bring its earlier guards to requests that never met them.
    has_new_uses = _has_guard_beyond(back.older, back.newest, key) and any(
        _uses_differ(back, app_id, key) for app_id in apps_with_policies(back.newest, [key])
    )
    if old is not None and not has_new_uses:
        with suppress(Unmergeable):
            combined = _runnable(back, _combiner(back, new.tenant).combine(older, newest), older)
            if len(content := dump(combined)) <= MAX_PART_BYTES:
                return old if combined == older else replace(old, content=content), True
    runnable = _runnable(back, newest, older)
    return new if runnable == newest else replace(new, content=dump(runnable)), False


def _has_guard_beyond(state: ConfigState, other: ConfigState, key: str) -> bool:
    """Return whether a policy has a guard that its other version lacks.

    Users do not count. They are credentials, which are revoked wherever the policy applies.
    """

    def guards(policy: Policy) -> list[Json]:
        pairs = zip(policy.plugins, readable_rules(policy.content).plugins, strict=False)
        return [
            {plugin.name: entry[plugin.name] | {"users": None}}
            for entry, plugin in pairs
            if is_guard(plugin)
        ]

    first, second = state.get(key, Policy), other.get(key, Policy)
    if first is None or second is None or first == second:
        return False
    known = guards(second)
    return any(guard not in known for guard in guards(first))


def _uses_differ(back: GoingBack, app_id: str, key: str) -> bool:
    """Return whether a policy may apply to other requests of an app in the two states."""

    def uses(state: ConfigState, app: App) -> object:
        entry = {POLICY: key.rpartition(".")[2]}
        rules = _with_policy(_load(get_rules(state, app_id)), app.policy)
        return entry in rules.get("plugins", ()) or [
            (route.get("match"), route.get("priority"), entry in route.get("plugins", ()))
            for route in rules.get("routes") or ()
        ]

    old, new = get_app(back.older, app_id), get_app(back.newest, app_id)
    return old is not None and new is not None and uses(back.older, old) != uses(back.newest, new)


def _upstream_apps(back: GoingBack, rules: bytes | None) -> dict[str, Record | None]:
    """Return the records of the apps that the newest rules lead to, and the older state lacks."""
    records: dict[str, Record | None] = {}
    pending = [*upstream_apps(rules).values()]
    while pending:
        app = get_app(back.newest, app_id := pending.pop())
        if app is not None and app_key(app_id) not in records and not get_app(back.older, app_id):
            own = _newest_rules(back, app_id)
            records |= _dependencies(back, app, own) | {app_key(app_id): app}
            records |= rules_records(back.older, app_id, own)
            pending += upstream_apps(own).values()
    return records


def _dependencies(
    back: GoingBack, app: App | None, rules: bytes | None
) -> dict[str, Record | None]:
    """Return the policies and secrets that kept guards need, and that the older state lacks."""
    if app is None:
        return _missing_secrets(back, None, rules)
    tenant = app.effective_tenant
    records = _missing_secrets(back, tenant, rules)
    for name in filter(None, (app.policy, *sorted(policy_names(rules)))):
        key = policy_key(tenant, name)
        if key not in back.older.records and (policy := _combined_policy(back, key)[0]):
            records |= {key: policy, **_missing_secrets(back, tenant, policy.content)}
    return records


def _missing_secrets(
    back: GoingBack, tenant: str | None, document: bytes | None
) -> dict[str, Record | None]:
    keys = (secret_key(tenant, name) for name in find_secret_references(document))
    return {key: back.newest.record(key) for key in keys if key not in back.older.records}
