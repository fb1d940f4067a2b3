"""Describes which requests lose a guard when rules change.

Losing a guard needs `force`. Admitting more callers, such as a new colleague, is only a warning.

This runs on the event loop, so it compares the JSON documents instead of compiling them.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from smartgw.features.apps.exposure import AccessLevel, direct_access, is_guard
from smartgw.features.apps.holders import SITE_PREFIX
from smartgw.features.apps.queries import (
    apps_with_policies,
    bypasses_policy,
    effective_rules,
    get_app,
    get_rules,
    keyed_providers,
    policy_keys_of,
    policy_problem,
)
from smartgw.features.apps.records import (
    APPS,
    PLATFORM,
    App,
    Policy,
    app_key,
    app_of_rules_key,
    upstream_apps,
)
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect, name_some
from smartgw.state.kinds import describe_key
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

_DEFAULT_ROUTE: Final = "(default)"
_ALLOW_LISTS: Final = (
    "allow",
    "ids",
    "groups",
    "emails",
    "domains",
    "key_groups",
    "hostnames",
    "exempt",
)
_MAX_DEPTH: Final = 16
"""The number of path segments that are compared to find overlapping routes."""


@dataclass(frozen=True, slots=True)
class _Guard:
    """A guard's settings as text: the callers that it lists, those it denies, and all the rest.

    With `is_open`, the settings let callers in from anywhere without a credential.
    """

    name: str
    allowed: frozenset[str]
    denied: frozenset[str]
    other: str
    is_open: bool

    def is_as_strict_as(self, old: "_Guard") -> bool:
        is_comparable = (self.name, self.other) == (old.name, old.other)
        is_comparable &= old.is_open or not self.is_open
        return is_comparable and self.allowed <= old.allowed and self.denied >= old.denied


@dataclass(frozen=True, slots=True)
class _Route:
    """A route. `matches` are canonical JSON, and `guards` include those of the whole app."""

    name: str
    matches: frozenset[str]
    paths: tuple[tuple[str, ...], ...]
    priority: tuple[int, bool]
    """The priority, and whether there is a regular expression, which outranks other paths."""
    guards: frozenset[str]
    settings: frozenset[_Guard]


def rule_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of changing or deleting an app's rules, or the global plugins."""
    app_id = app_of_rules_key(key)
    if app_id is None or (app_id != PLATFORM and get_app(after, app_id) is None):
        return
    old, new = get_rules(before, app_id), get_rules(after, app_id)
    subject = "every app" if app_id == PLATFORM else f"app {app_id}"
    yield from guard_effects(before, after, key, app_id)
    listed = (app.app_id for app in after.listed_records(APPS, App))
    yield from spending_effects(before, after, listed if app_id == PLATFORM else [app_id])
    for target in sorted({*upstream_apps(new).values()} - {*upstream_apps(old).values()}):
        # A Kubernetes backend is internal only so that its site is the one way to reach it.
        if app_id.startswith(SITE_PREFIX) and target.startswith(BACKEND_PREFIX):
            continue
        if bypasses_policy(get_app(after, app_id), get_app(after, target)):
            yield bypass_effect(app_id, target)
        elif not direct_access(after, target).is_open and direct_access(after, app_id).is_open:
            message = f"the public {subject} sends requests to the protected app {target}"
            yield Effect(app_key(target), "exposed", message)


def spending_effects(
    before: ConfigState, after: ConfigState, app_ids: Iterable[str]
) -> Iterator[Effect]:
    """Require `force` if callers without a credential can newly spend a provider's key."""
    for app_id in app_ids:
        if not (providers := keyed_providers(get_app(after, app_id))):
            continue
        access = direct_access(after, app_id)
        if direct_access(before, app_id).level in (access.level, AccessLevel.PUBLIC):
            providers -= keyed_providers(get_app(before, app_id))
        if providers and access.is_open:
            message = (
                f"callers without a credential may spend a provider's key through app {app_id}; "
                "to prevent that, set its callers to keys"
            )
            yield Effect(app_key(app_id), "exposed", message, needs_force=True)


def bypass_effect(source: str, target: str) -> Effect:
    """Return the warning for two apps for which `bypasses_policy` is true."""
    message = f"app {source} cannot send requests to app {target} unless it has the same policy"
    return Effect(app_key(target), "ineffective", message)


def guard_effects(
    before: ConfigState, after: ConfigState, key: str, app_id: str
) -> Iterator[Effect]:
    """Yield the effects on the guards in an app's rules and policies, attributed to `key`."""
    subject = "every app" if app_id == PLATFORM else f"app {app_id}"
    if problem := policy_problem(after, app_id):
        yield Effect(key, "ineffective", f"{subject} is not served, because {problem}")
    elif problem := policy_problem(before, app_id):
        is_dropped = len(policy_keys_of(after, app_id)) < len(policy_keys_of(before, app_id))
        message = f"{subject} is served again; it was closed because {problem}"
        yield Effect(key, "exposed" if is_dropped else "notice", message, needs_force=is_dropped)
    elif (old := effective_rules(before, app_id)) is not None:
        yield from _exposures(key, subject, old, effective_rules(after, app_id))


def policy_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of creating or changing a policy that apps use."""
    old, new = before.get(key, Policy), after.get(key, Policy)
    if new is None or not (users := apps_with_policies(before, {key})):
        return
    yield from spending_effects(before, after, users)
    apps = name_some(users)
    if old is None:
        yield Effect(key, "notice", f"{describe_key(key)} now applies to {apps}")
    else:
        yield from _exposures(
            key, f"{describe_key(key)} (used by {apps})", old.content, new.content
        )


def _exposures(key: str, subject: str, old: bytes, new: bytes | None) -> list[Effect]:
    try:
        losses = [*lost_guards(subject, json.loads(old), json.loads(new or "{}"))]
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        losses = [(f"{subject} had unreadable rules, which may have had guards", True)]
    return [Effect(key, "exposed", message, needs_force=is_lost) for message, is_lost in losses]


def lost_guards(
    subject: str, old: Mapping[str, Any], new: Mapping[str, Any]
) -> Iterator[tuple[str, bool]]:
    """Yield a message for each guard that covers less in the new rules, and whether it is lost."""
    old_routes, new_routes = _routes(old), _routes(new)
    everywhere = frozenset.intersection(*(route.guards for route in new_routes))
    if lost := frozenset(guard.name for guard in _guards(old)) - everywhere:
        yield f"{subject} loses the guard {name_some(lost)}", True
    settled = lost | everywhere
    by_match = {match: route for route in new_routes for match in route.matches}
    for route in old_routes:
        successors = [by_match.get(match) for match in route.matches]
        kept = frozenset.intersection(
            *(other.guards if other else everywhere for other in successors)
        )
        if lost := route.guards - settled - kept:
            verb = "lose" if all(successors) else "may lose"
            requests = f"requests for route {route.name} of {subject}"
            yield f"{requests} {verb} the guard {name_some(lost)}", True
    for (name, opens), routes in sorted(_loosened(old_routes, by_match).items()):
        where = "" if routes == {_DEFAULT_ROUTE} else f" to route {name_some(routes)}"
        callers = "anyone" if opens else "more callers"
        yield f"the changed guard {name} of {subject} may admit {callers}{where}", opens
    known = {(match, route.priority) for route in old_routes for match in route.matches}
    for route, other in _overlaps(old_routes, new_routes):
        is_new = any((match, other.priority) not in known for match in other.matches)
        if is_new and (lost := route.guards - settled - other.guards):
            message = (
                f"route {other.name} of {subject} may take requests from route {route.name} "
                f"without the guard {name_some(lost)}"
            )
            yield message, True


def _loosened(
    old: list[_Route], by_match: Mapping[str, _Route]
) -> dict[tuple[str, bool], set[str]]:
    """Return the old routes whose guard may be looser, by guard and by whether it becomes open."""
    shared = frozenset.intersection(*(route.settings for route in by_match.values()))
    is_as_strict = cache(_Guard.is_as_strict_as)  # the app's guards recur in every route
    routes = defaultdict(set)
    for route in old:
        for new in {
            by_match[match].settings if match in by_match else shared for match in route.matches
        }:
            for guard in route.settings:
                others = [other for other in new if other.name == guard.name]
                if others and not any(is_as_strict(other, guard) for other in others):
                    opens = not guard.is_open and all(other.is_open for other in others)
                    routes[guard.name, opens].add(route.name)
    return routes


def _overlaps(old: list[_Route], new: list[_Route]) -> list[tuple[_Route, _Route]]:
    """Pair guarded old routes with new routes that outrank them for some path."""
    guarded = {path: route for route in old if route.guards for path in route.paths}
    ranked = sorted(new, key=lambda route: route.priority)
    highest = {path: route for route in ranked for path in route.paths}
    pairs = {}
    for other in new:
        for route in _routes_above(other, guarded):
            if other.priority[0] >= route.priority[0]:
                pairs[route.name, other.name] = route, other
    for route in old:
        for other in _routes_above(route, highest):
            if other.priority > route.priority:
                pairs[route.name, other.name] = route, other
    return [*pairs.values()]


def _routes_above(route: _Route, by_path: Mapping[tuple[str, ...], _Route]) -> Iterator[_Route]:
    for path in route.paths:
        yield from filter(None, (by_path.get(path[:depth]) for depth in range(len(path) + 1)))


def _routes(rules: Mapping[str, Any]) -> list[_Route]:
    shared = _guards(rules)
    routes = []
    # Rules without routes behave like one route that matches everything.
    for route in rules.get("routes") or [{}]:
        matches = route.get("match") or [{}]
        paths = (match.get("path") or match.get("prefix") or "" for match in matches)
        guards = shared | _guards(route)
        routes.append(
            _Route(
                name=route.get("name", _DEFAULT_ROUTE),
                matches=frozenset(json.dumps(match, sort_keys=True) for match in matches),
                paths=tuple(tuple(filter(None, path.split("/")))[:_MAX_DEPTH] for path in paths),
                priority=(route.get("priority") or 0, any("regex" in match for match in matches)),
                guards=frozenset(guard.name for guard in guards),
                settings=guards,
            )
        )
    return routes


def _guard(name: str, settings: Mapping[str, Any]) -> _Guard:
    # Neither the content of a refusal nor the realm decides who gets in.
    other = {} if name == "respond" else {**settings, "realm": None}
    allowed = {f"user {user}" for user in other.pop("users", None) or ()}
    for field in _ALLOW_LISTS:
        allowed.update(f"{field} {item}" for item in other.pop(field, None) or ())
    if other.pop("any", False) or not allowed:
        allowed.add("anyone")
    denied = frozenset(other.pop("deny", None) or ())
    rest = json.dumps(other, sort_keys=True)
    return _Guard(name, frozenset(allowed), denied, rest, _is_open(name, settings))


def _is_open(name: str, settings: Mapping[str, Any]) -> bool:
    networks = settings.get("allow") or settings.get("except") or ()
    if not networks:
        return name == "ip_filter" or "/" in (settings.get("exempt") or ())
    return any(network.endswith("/0") for network in networks)


def _guards(owner: Mapping[str, Any]) -> frozenset[_Guard]:
    """Return the plugins of an app or route that keep callers out."""
    return frozenset(
        _guard(name, settings)
        for entry in owner.get("plugins") or ()
        for name, settings in entry.items()
        if is_guard(name, settings)
    )
