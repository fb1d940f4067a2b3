"""Decides whether callers without a credential can reach an app.

In doubt, an app counts as more public than it is. This runs on the event loop, so it reads the JSON
of the rules instead of compiling them.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import lru_cache
from typing import Any, Final, NamedTuple

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.context import Context
from smartgw.features.apps.queries import (
    SENDERS,
    bypasses_policy,
    deployments_of,
    effective_rules,
    get_app,
    get_rules,
    is_closed_app,
    is_internal_app,
    policy_problem,
)
from smartgw.features.apps.records import PLATFORM, App, app_of_key, app_of_rules_key
from smartgw.routing.access_policy import ACCESS_PLUGINS
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import name_some

_MAX_SENDERS: Final = 32
"""The number of other apps whose routes to an app are examined."""


class AccessLevel(StrEnum):
    """`public`: no request needs a credential. `partly_public`: some requests may not need one.
    `private`: every request does. `internal`: the app is served only on the private listener.
    """

    PUBLIC = "public"
    PARTLY_PUBLIC = "partly_public"
    PRIVATE = "private"
    INTERNAL = "internal"


class AccessView(Model):
    """Who can reach an app from outside, according to its settings, rules and policies."""

    level: AccessLevel = Field(examples=["partly_public"])
    message: str = Field(examples=["Route hooks has no guard."])


class Access(NamedTuple):
    """The values of an `AccessView`."""

    level: AccessLevel
    message: str

    @property
    def is_open(self) -> bool:
        """Whether a request without a credential may be served."""
        return self.level in (AccessLevel.PUBLIC, AccessLevel.PARTLY_PUBLIC)


class _Action(Enum):
    """What a plugin does with requests that have no credential."""

    REFUSES_ALL = auto()
    REFUSES_SOME = auto()
    ANSWERS = auto()
    ANYTHING = auto()


class _Step(NamedTuple):
    action: _Action
    text: str


@dataclass(frozen=True, slots=True)
class _Route:
    """A route, with the steps of the app's plugins and its own, and the apps that it sends to."""

    name: str
    steps: tuple[_Step, ...]
    apps: frozenset[str] = frozenset()


_UNREADABLE: Final = _Route("", (_Step(_Action.ANYTHING, "this gateway cannot read the rules"),))
_FIXED_ERROR: Final = _Step(_Action.REFUSES_ALL, "a fixed error")
_CREDENTIALS: Final = {
    "basic_auth": "a password",
    "require_caller": "an API key or a JWT",
    "sign_in": "single sign-on",
}
"""What a request needs in order to pass each plugin."""


def is_guard(name: str, settings: Mapping[str, Any]) -> bool:
    """Return whether a plugin keeps callers out."""
    return name in ACCESS_PLUGINS or (name == "respond" and (settings.get("status") or 0) >= 400)


def access_view(context: Context, state: ConfigState, app: App) -> dict[str, str]:
    """Return an `AccessView`, which also covers other versions of the app that are being served."""
    access = app_access(state, app)
    if state is context.state and not access.is_open:
        for other in (context.applier.active_state, *context.applier.staged_states):
            version = None if other is state else get_app(other, app.app_id)
            if version is not None and app_access(other, version).is_open:
                message = "Some requests are unguarded until a change or its rollout is complete."
                access = Access(AccessLevel.PARTLY_PUBLIC, message)
    return {"level": access.level.value, "message": access.message}


def app_access(state: ConfigState, app: App) -> Access:
    """Return who can reach an app, directly or through another app's route or catalog."""
    access = direct_access(state, app.app_id)
    if access.is_open:
        return access
    keys = state.index(SENDERS).get(app.app_id) or frozenset()
    if len(keys) > _MAX_SENDERS:
        message = f"More than {_MAX_SENDERS} apps send requests to it, and some may be public."
        return Access(AccessLevel.PARTLY_PUBLIC, message)
    for key in sorted(keys):
        sender = get_app(state, app_of_key(key) or app_of_rules_key(key) or "")
        if sender is not None and _sends_anonymous_requests(state, sender, app.app_id):
            # A tenant must not learn the names of other tenants' apps.
            is_own = sender.effective_tenant == app.effective_tenant
            name = f"app {sender.app_id}" if is_own else "another tenant's app"
            message = f"Requests without a credential can reach it through {name}."
            return Access(AccessLevel.PARTLY_PUBLIC, message)
    return access


def _sends_anonymous_requests(state: ConfigState, sender: App, target: str) -> bool:
    """Return whether an app may pass requests without a credential to the hosts of `target`."""
    if is_closed_app(state, sender.app_id) or bypasses_policy(sender, get_app(state, target)):
        return False
    is_deployed = target in deployments_of(sender)
    return any(
        level is not AccessLevel.PRIVATE and (is_deployed or target in route.apps)
        for route, level, _ in _route_levels(state, sender.app_id)
    )


def direct_access(state: ConfigState, app_id: str) -> Access:
    """Return who can reach an app under its own hostnames."""
    if is_internal_app(state, app_id):
        return Access(AccessLevel.INTERNAL, "Its hostnames are not reachable from outside.")
    app = get_app(state, app_id)
    if app is not None and app.access is not None and not app.access.anyone:
        accepts_jwts = app.access.sessions or app.access.issuers
        accepted = {"an API key": app.access.keys, "a JWT": accepts_jwts}
        return _private(name for name, is_accepted in accepted.items() if is_accepted)
    routes = list(_route_levels(state, app_id))
    if not routes:
        return Access(AccessLevel.PRIVATE, "It is not served, because a policy is unusable.")
    # A route that only sends an error is neither a way in nor a guard of the other routes.
    routes = [(route, level, text) for route, level, text in routes if text != _FIXED_ERROR.text]
    if not routes:
        return Access(AccessLevel.PRIVATE, "Every request gets a fixed error.")
    unguarded = {route.name for route, level, _ in routes if level is AccessLevel.PUBLIC}
    if len(unguarded) == len(routes):
        return Access(AccessLevel.PUBLIC, "Anyone can reach it.")
    gaps = sorted({text for _, level, text in routes if level is AccessLevel.PARTLY_PUBLIC})
    if unguarded:
        gaps.insert(0, f"anyone can reach route {name_some(unguarded)}")
    if gaps:
        message = "; ".join(gaps)
        return Access(AccessLevel.PARTLY_PUBLIC, f"{message[0].upper()}{message[1:]}.")
    return _private(text for _, _, text in routes)


def _private(credentials: Iterable[str]) -> Access:
    needed = " or ".join(dict.fromkeys(credentials))
    return Access(AccessLevel.PRIVATE, f"Every request needs {needed}.")


def _route_levels(state: ConfigState, app_id: str) -> Iterator[tuple[_Route, AccessLevel, str]]:
    """Yield each route that is served, with the result of `_level`."""
    document = effective_rules(state, app_id)
    if document == b"" and policy_problem(state, app_id) is not None:
        return
    platform = _read_routes(get_rules(state, PLATFORM))[0].steps
    for route in _read_routes(document):
        yield route, *_level((*platform, *route.steps))


def _level(steps: Iterable[_Step]) -> tuple[AccessLevel, str]:
    """Follow a request without a credential. Return the level, and the deciding step's text."""
    result = AccessLevel.PUBLIC, ""
    for action, text in steps:
        if action is _Action.REFUSES_ALL:
            return AccessLevel.PRIVATE, text
        if action is not _Action.ANSWERS:
            result = AccessLevel.PARTLY_PUBLIC, text
        if action is not _Action.REFUSES_SOME:
            break  # Later guards may never run.
    return result


@lru_cache(maxsize=2 * _MAX_SENDERS)
def _read_routes(document: bytes | None) -> tuple[_Route, ...]:
    """Return the routes. Rules without routes behave like one route that matches everything."""
    try:
        rules = {} if document is None else json.loads(document)
        shared = _steps(rules)
        upstreams = rules.get("upstreams") or {}
        routes = []
        for route in rules.get("routes") or [{}]:
            to = route.get("to") or ()
            names = [to] if isinstance(to, str) else to
            apps = frozenset(filter(None, (upstreams.get(name, {}).get("app") for name in names)))
            steps = shared + _steps(route)
            if names and all("status" in upstreams.get(name, {}) for name in names):
                steps += (_FIXED_ERROR,)
            routes.append(_Route(str(route.get("name")), steps, apps))
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return (_UNREADABLE,)
    return tuple(routes)


def _steps(owner: Mapping[str, Any]) -> tuple[_Step, ...]:
    """Return the distinct steps of an app's or a route's plugins, in order."""
    entries = owner.get("plugins") or ()
    steps = (_step(name, settings) for entry in entries for name, settings in entry.items())
    return tuple(dict.fromkeys(filter(None, steps)))


def _step(name: str, settings: Mapping[str, Any]) -> _Step | None:
    match name:
        case "respond" if "status" not in settings:
            return None  # A maintenance page is temporary.
        case "redirect" | "respond" if not is_guard(name, settings):
            return _Step(_Action.ANSWERS, name)
        case "respond" if settings.get("except"):
            return _network_step(name, settings["except"])
        case "ip_filter":
            return _network_step(name, settings.get("allow") or [])
        case "sign_in" if settings.get("exempt"):
            return _Step(_Action.REFUSES_SOME, "anyone can reach the paths that sign_in exempts")
        case "sign_in" if settings.get("key_groups"):
            return _Step(_Action.REFUSES_ALL, "single sign-on or an API key")
        case "respond":
            return _FIXED_ERROR
        case "basic_auth" | "require_caller" | "sign_in":
            return _Step(_Action.REFUSES_ALL, _CREDENTIALS[name])
        case "forward_auth":
            return _Step(_Action.REFUSES_SOME, "the forward_auth service decides who gets in")
        case "python":
            return _Step(_Action.ANYTHING, "a python plugin decides who gets in")
    return None


def _network_step(name: str, allowed: list[str]) -> _Step | None:
    if not allowed or any(network.endswith("/0") for network in allowed):
        return None
    return _Step(_Action.REFUSES_SOME, f"the networks that {name} admits need no credential")
