"""Describes what a change to an app exposes or removes."""

import re
from collections.abc import Iterator, Set
from string import ascii_lowercase
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.deleted import get_marker
from smartgw.features.apps.domain_keys import domains_of
from smartgw.features.apps.double_passwords import double_password_effects
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.queries import (
    app_names,
    bypasses_policy,
    deployments_of,
    get_app,
    is_internal_app,
    policy_keys_of,
    providers_of,
)
from smartgw.features.apps.records import App, app_key, rules_key
from smartgw.features.apps.rule_effects import (
    bypass_effect,
    cross_app_effects,
    guard_effects,
    spending_effects,
)
from smartgw.routing.access_config import BUDGET_SCOPES, OPEN_ACCESS, UnitBudgets
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import Intent

_TYPED_ID: Final = re.compile("[a-z-]{3,24}")
"""Longer IDs and those with digits are usually generated, and are similar on purpose."""
STOPPED_TRAFFIC: Final = (
    "get 503 within two seconds, and open downloads, streams and WebSockets are cut off"
)
"""What suspending or retiring does to requests."""


def app_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of creating, changing or deleting an app."""
    old, new = before.get(key, App), after.get(key, App)
    if new is None:
        if old is not None and (hostnames := app_names(before, old)[1]):
            message = f"app {old.app_id} is no longer served as {name_some(hostnames)}"
            yield Effect(key, "removed", message)
        return
    is_internal = is_internal_app(after, new.app_id)
    is_nameless = new.served_label is None and new.listener is None and not new.hostnames
    if is_nameless and not is_internal and (old is None or old.claims):
        message = (
            f"app {new.app_id} gets no URL, because its ID is not a lowercase DNS label; "
            "give it a label or a hostname"
        )
        yield Effect(key, "ineffective", message)
    yield from _catalog_effects(before, after, old, new)
    yield from spending_effects(before, after, [new.app_id])
    yield from cross_app_effects(before, after, new.app_id)
    if old is None or (old.policy, old.effective_tenant) != (new.policy, new.effective_tenant):
        yield from _policy_effects(before, after, new)
    if old is None:
        marker = get_marker(before, new.app_id)
        if marker is None or marker.tenant != new.effective_tenant:
            return
        access = direct_access(after, new.app_id)
        if marker.policy and not new.policy and access.is_open:
            message = f"app {new.app_id} had policy {marker.policy} when it was deleted"
            message += ", and this change gives it none"
            yield Effect(key, "exposed", message, needs_force=True)
        elif access.level is AccessLevel.PUBLIC:
            message = f"app {new.app_id} was deleted earlier, and this change opens it to anyone"
            yield Effect(key, "exposed", message)
        return
    if old.state is AppState.ACTIVE and new.state is not AppState.ACTIVE:
        yield Effect(key, "notice", f"requests to app {new.app_id} {STOPPED_TRAFFIC}")
    for text in _exposures(before, after, old, new):
        yield Effect(key, "exposed", f"app {new.app_id} {text}")
    for text in (*_lost_names(before, after, old, new), *_lost_settings(old, new)):
        yield Effect(key, "removed", f"app {new.app_id} {text}")
    if old.effective_tenant != new.effective_tenant:
        yield _move_effect(after, old, new)
    else:
        yield from _lost_callers(old, new)


def _policy_effects(before: ConfigState, after: ConfigState, app: App) -> Iterator[Effect]:
    if policy_keys_of(before, app.app_id) or policy_keys_of(after, app.app_id):
        yield from guard_effects(before, after, app_key(app.app_id), app.app_id)
        yield from double_password_effects(before, after, app_key(app.app_id), app.app_id)


def _exposures(before: ConfigState, after: ConfigState, old: App, new: App) -> Iterator[str]:
    drops_callers = (new.access or OPEN_ACCESS).anyone and not (old.access or OPEN_ACCESS).anyone
    if is_internal_app(before, old.app_id) and not is_internal_app(after, new.app_id):
        callers = (
            "anyone" if direct_access(after, new.app_id).is_open else "callers with a credential"
        )
        yield f"is no longer internal, so {callers} can reach it from outside"
    elif drops_callers and direct_access(after, new.app_id).level is not AccessLevel.PRIVATE:
        yield "no longer requires a credential"
    if new.plain_http and not old.plain_http:
        yield "is also served over unencrypted HTTP"
    if old.listener is not None and new.listener is None:
        yield f"moves from listener {old.listener} to the default listeners"


def _lost_names(before: ConfigState, after: ConfigState, old: App, new: App) -> Iterator[str]:
    old_label, old_hostnames = app_names(before, old)
    new_label, new_hostnames = app_names(after, new)
    if old_label not in (None, new_label):
        yield f"is no longer served under the label {old_label}"
    if hostnames := {*old_hostnames} - {*new_hostnames}:
        yield f"is no longer served as {name_some(hostnames)}"


def _lost_settings(old: App, new: App) -> Iterator[str]:
    old_access, new_access = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
    for scope in BUDGET_SCOPES:
        units = getattr(old_access.budget or UnitBudgets(), scope)
        if units is not None and getattr(new_access.budget or UnitBudgets(), scope) is None:
            yield f"loses its budget {scope}={units}"
    if old.limit is not None and new.limit is None:
        yield f"loses its own limit of {old.limit} requests per minute"
    if origins := {*old.origins} - {*new.origins}:
        yield f"loses the CORS origins {name_some(origins)}"
    if old_access.catalog is not None:
        kept = () if new_access.catalog is None else new_access.catalog.models
        if models := {*old_access.catalog.models} - {*kept}:
            yield f"no longer offers {name_some(models)}"
        elif lost := _destinations(old) - _destinations(new):
            yield f"no longer sends calls to {name_some(lost)}"


def _destinations(catalog: App) -> frozenset[str]:
    return deployments_of(catalog) | {provider.url for provider in providers_of(catalog)}


def _move_effect(after: ConfigState, old: App, new: App) -> Effect:
    """Require `force` for giving an app to another tenant, and name what goes with it."""
    label, hostnames = app_names(after, new)
    domains = [*domains_of(after, new.app_id)]
    belongings = {
        f"the label {label}": label is not None,
        f"the hostnames {name_some(hostnames)}": bool(hostnames),
        f"the domains {name_some(domains)}": bool(domains),
        "its rules": rules_key(new.app_id) in after.records,
    }
    moving = " and ".join(text for text, exists in belongings.items() if exists)
    message = (
        f"app {new.app_id} moves to tenant {new.effective_tenant}{moving and ' with '}{moving}, "
        f"so the credentials of tenant {old.effective_tenant} no longer work for it"
    )
    return Effect(app_key(new.app_id), "revoked", message, needs_force=True)


def _lost_callers(old: App, new: App) -> Iterator[Effect]:
    key = app_key(new.app_id)
    old_access, new_access = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
    if old_access.keys and not (new_access.keys or new_access.anyone):
        yield Effect(key, "revoked", f"app {new.app_id} no longer accepts API keys")


def _catalog_effects(
    before: ConfigState, after: ConfigState, old: App | None, new: App
) -> Iterator[Effect]:
    """Say who can reach the new deployments of a catalog."""
    for app_id in sorted(deployments_of(new) - deployments_of(old)):
        app = get_app(after, app_id)
        if bypasses_policy(new, app):
            yield bypass_effect(new.app_id, app_id)
        elif not is_internal_app(after, app_id):
            message = f"app {app_id} is public, so catalog {new.app_id} does not protect it"
            yield Effect(app_key(app_id), "exposed", message)
        elif get_app(before, app_id) is not None and not is_internal_app(before, app_id):
            message = f"app {app_id} is internal: outside callers reach it only through a catalog"
            yield Effect(app_key(app_id), "notice", message)
        if new.effective_tenant != (DEFAULT_TENANT if app is None else app.effective_tenant):
            message = (
                f"tenants that use app {app_id} share its prompt cache, unless its server "
                "supports cache_salt (vLLM does; llama.cpp and Ollama do not)"
            )
            yield Effect(app_key(app_id), "notice", message)
    added = _destinations(new) if old is None else _destinations(new) - _destinations(old)
    if added and direct_access(after, new.app_id).is_open:
        message = f"anyone can call catalog {new.app_id}, because its callers include anyone"
        yield Effect(app_key(new.app_id), "exposed", message)


def warn_about_omissions(state: ConfigState, new: App, fields: Set[str], intent: Intent) -> None:
    """Require `force` if an app loses a protection that is not among the request's `fields`."""
    if (old := get_app(state, new.app_id)) is None:
        return
    for name in sorted(_protections(old) - _protections(new) - fields):
        message = f'app {new.app_id} loses its "{name}" field, which the change omits'
        intent.warn(state, Effect(app_key(new.app_id), "exposed", message, needs_force=True))
    before, after = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
    if before.catalog is not None and before.anyone > after.anyone and "callers" not in fields:
        message = f"catalog {new.app_id} now requires API keys, because the change omits callers"
        intent.warn(state, Effect(app_key(new.app_id), "notice", message))


def _protections(app: App) -> set[str]:
    """Return the fields that restrict who can call or manage an app."""
    access = app.access or OPEN_ACCESS
    restricts = {
        "callers": not access.anyone,
        "exposure": access.internal,
        "policy": app.policy is not None,
        "tenant": app.effective_tenant != DEFAULT_TENANT,
    }
    return {name for name, is_set in restricts.items() if is_set}


def likely_typos(state: ConfigState, app_id: str) -> Iterator[Effect]:
    """Yield a warning for each app whose ID is one typing mistake away from that of a new app."""
    if not _TYPED_ID.fullmatch(app_id):
        return
    # Looking up every variant avoids a scan of all apps.
    variants = set()
    for index in range(len(app_id) + 1):
        head, tail = app_id[:index], app_id[index:]
        variants |= {head + tail[1:], head + tail[1:2] + tail[:1] + tail[2:]}
        variants |= {
            head + letter + rest for letter in ascii_lowercase for rest in (tail, tail[1:])
        }
    for other in sorted(variants - {app_id}):
        if app_key(other) in state.records:
            yield Effect(app_key(other), "notice", f"{app_id} is a new app; did you mean {other}?")
