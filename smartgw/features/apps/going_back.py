"""What an app, its rules and its policies keep closed when they go back to an earlier version."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from smartgw.base.secrets import find_secret_references, secret_key
from smartgw.features.apps.combined_rules import (
    CLOSED_TEXT,
    Combiner,
    Entry,
    Json,
    closed,
    dump,
    is_guard,
    keeps_guards,
)
from smartgw.features.apps.deleted import get_marker
from smartgw.features.apps.expansion import UnusablePolicy
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.facts import with_narrower_facts
from smartgw.features.apps.holders import LABELED_POLICY
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.policy_history import history_key
from smartgw.features.apps.queries import (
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
from smartgw.features.apps.references import policy_names
from smartgw.features.apps.rule_parts import rules_records
from smartgw.routing.app_config import AppState
from smartgw.routing.rules.plugin_entry import POLICY, PluginEntry
from smartgw.routing.rules.reader import MAX_BYTES
from smartgw.state.config_state import ConfigState, GoingBack, Index, Kept
from smartgw.state.effects import name_some
from smartgw.state.kinds import Record, describe_key
from smartgw.state.parts import MAX_PART_BYTES

CLOSED_RECORDS: Final = Index[None]()
"""The keys of the rules and policies that return 503, because guards could not be combined."""
_NOT_COMBINED: Final = "its earlier and its current guards cannot be combined"


def is_closed(document: bytes | None) -> bool:
    """Return whether rules or a policy contain the stand-in for guards that were not combined."""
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
    old = back.older.get(key, Policy)
    if old is None or (policy := _combined_policy(back, key)) is None or policy == old:
        return
    change = {key: policy, **_missing_secrets(back, old.tenant, policy.content)}
    if is_closed(policy.content):
        message = f"the apps of {describe_key(key)} return 503, because {_NOT_COMBINED}"
    else:
        message = f"{describe_key(key)} keeps its current guards and passwords"
        # The policy is the same for all of its apps, so it cannot be combined for each of them.
        if apps := back.once(_reassigned_apps).get(key):
            message += (
                f" (the guards of both versions also apply to {name_some(apps)}, which may refuse "
                "callers whom each version alone admitted)"
            )
    yield Kept(key, message, change, is_unavailable=is_closed(policy.content))


def _reassigned_apps(back: GoingBack) -> dict[str, list[str]]:
    """Return, by a policy's key, the apps that use it in only one of the two states."""
    apps: dict[str, list[str]] = {}
    for app in back.older.all_of(App):
        if get_app(back.newest, app.app_id) is not None:
            old, new = (policy_keys_of(state, app.app_id) for state in (back.older, back.newest))
            for key in old ^ new:
                apps.setdefault(key, []).append(app.app_id)
    return apps


def _keep_app(back: GoingBack, app_id: str) -> Kept | None:
    older = back.older
    old, new = get_app(older, app_id), get_app(back.newest, app_id)
    old_rules = get_rules(older, app_id)
    if app_id == PLATFORM:
        app, rules = _combined_rules(back, PLATFORM, None, None)
    elif old is None:
        return None  # an app that is not registered is not served
    elif new is None:
        app, rules = _with_last_policy(back, old), old_rules
    elif new.effective_tenant != old.effective_tenant:
        # The same guards would accept the keys and the policies of another tenant.
        is_open = _is_open_to_all(back.newest, new)
        app, rules = old, old_rules if is_open else dump(closed(_load(old_rules)))
    else:
        app, rules = _combined_rules(back, app_id, _with_narrower_access(back, old, new), new)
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
    subject = "every app" if app is None else f"app {app_id}"
    policies = [record.content for record in change.values() if isinstance(record, Policy)]
    if any(map(is_closed, (rules, *policies))):
        return Kept(
            key, f"{subject} returns 503, because {_NOT_COMBINED}", change, is_unavailable=True
        )
    what = _describe(old, app, keeps_rules=rules != old_rules)
    return Kept(key, what and f"{subject} keeps {what}", change)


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
    """Return an app and its older rules, with the newest guards. The platform has no app."""
    old_rules, new_rules = get_rules(back.older, app_id), get_rules(back.newest, app_id)
    old_policy = None if app is None else app.policy
    new_policy = None if new is None else new.policy
    if (old_rules, old_policy) == (new_rules, new_policy) or b"" in (old_rules, new_rules):
        return app, old_rules
    # An app's policy runs like the first entry of its plugins, so it is combined as one.
    older = _with_policy(_load(old_rules), old_policy)
    combiner = _combiner(back, "" if app is None else app.effective_tenant)
    combined = combiner.combine(older, _with_policy(_load(new_rules), new_policy))
    result, document = app, combined
    if app is not None and new is not None:
        result, document = _without_policy(app, new, combined)
    rules = old_rules if _is_same(document, _load(old_rules)) else dump(document)
    if len(rules or b"") > MAX_BYTES or not _keeps_guards(back, app_id, result, rules):
        return app, dump(closed(_load(old_rules)))
    return result, rules


def _keeps_guards(back: GoingBack, app_id: str, app: App | None, rules: bytes | None) -> bool:
    newest = effective_rules(back.newest, app_id)
    try:
        combined = expand_policies(app, rules, partial(_combined_policy, back))
    except UnusablePolicy:
        return True  # the app is not served, and its status says why
    return newest == b"" or is_closed(combined) or keeps_guards(newest, combined)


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
            if source.policy != app.policy:
                labels = {name: value for name, value in app.labels if name != LABELED_POLICY}
                if source.labeled_policy is not None:
                    labels[LABELED_POLICY] = source.labeled_policy
                app = replace(app, policy=source.policy, labels=tuple(sorted(labels.items())))
            return app, document | {"plugins": plugins}
    return replace(app, policy=None), document


def _combiner(back: GoingBack, tenant: str) -> Combiner:
    def plugins_in(state: ConfigState, name: str) -> Sequence[PluginEntry]:
        policy = state.get(policy_key(tenant, name), Policy)
        return () if policy is None else readable_rules(policy.content).plugins

    return Combiner(
        partial(plugins_in, back.older), partial(plugins_in, back.newest), back.runs_new_code
    )


def _combined_policy(back: GoingBack, key: str) -> Policy | None:
    """Return the older policy with the newest guards, or whichever of the two exists."""
    old, new = back.older.get(key, Policy), back.newest.get(key, Policy)
    if new is None or new == old:
        return old
    combiner = _combiner(back, new.tenant)
    if old is None:
        entries = map(Entry, new.plugins, readable_rules(new.content).plugins, strict=False)
        plugins = [entry.value for entry in combiner.runnable(entries)]
        is_same = not plugins or plugins == new.plugins
        return new if is_same else replace(new, content=dump({"plugins": plugins}))
    combined = combiner.combine(_load(old.content), _load(new.content))
    if combined == _load(old.content):
        return old
    content = dump(combined)
    return replace(old, content=dump(closed({})) if len(content) > MAX_PART_BYTES else content)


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
        if key not in back.older.records and (policy := _combined_policy(back, key)) is not None:
            records |= {key: policy, **_missing_secrets(back, tenant, policy.content)}
    return records


def _missing_secrets(
    back: GoingBack, tenant: str | None, document: bytes | None
) -> dict[str, Record | None]:
    keys = (secret_key(tenant, name) for name in find_secret_references(document))
    return {key: back.newest.record(key) for key in keys if key not in back.older.records}
