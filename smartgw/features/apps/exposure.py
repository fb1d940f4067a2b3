"""Decides whether callers without a credential can reach an app.

Each plugin says whom it admits (`PluginEntry.admits`), and `direct_access` combines that with the
app's route table. Every warning, problem and report about access asks this module. In doubt, an app
counts as more public than it is.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from sys import getsizeof
from threading import Lock
from typing import Final, NamedTuple

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.context import Context
from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.queries import (
    SENDERS,
    bypasses_policy,
    deployments_of,
    effective_rules,
    get_app,
    get_rules,
    is_internal_app,
    policy_problem,
)
from smartgw.features.apps.records import PLATFORM, App, app_of_key, app_of_rules_key
from smartgw.features.apps.route_analysis import shadowed_routes
from smartgw.routing.rules.document import AppUpstream, Route, RouteMatch
from smartgw.routing.rules.paths import PathPattern
from smartgw.routing.rules.plugin_entry import NOBODY, PluginEntry
from smartgw.routing.rules.table import RouteTable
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
    label: str = Field(
        examples=["Partly public"],
        description="What to call the level on a page. An app that serves nobody is `Closed`.",
    )
    message: str = Field(examples=["Route hooks has no guard."])


class Access(NamedTuple):
    """The values of an `AccessView`."""

    level: AccessLevel
    message: str

    @property
    def is_open(self) -> bool:
        """Whether a request without a credential may be served."""
        return self.level in (AccessLevel.PUBLIC, AccessLevel.PARTLY_PUBLIC)


class _Reach(NamedTuple):
    """How far requests without a credential get through a list of plugins.

    Attributes:
        text: The credential that they need, or which of them get through.
        is_final: Whether later plugins make no difference.
    """

    level: AccessLevel
    text: str = ""
    is_final: bool = False

    def then(self, later: _Reach) -> _Reach:
        """Return the result of running more plugins after these."""
        if self.is_final:
            return self
        if later.level is AccessLevel.PUBLIC:
            return self._replace(is_final=later.is_final)
        return later


@dataclass(frozen=True, slots=True)
class _Route:
    """A route that gets requests.

    Attributes:
        apps: The other apps that it sends requests to.
    """

    name: str
    reach: _Reach
    apps: frozenset[str] = frozenset()


DEFAULT_ROUTE: Final = Route("(default)", (RouteMatch(PathPattern()),))
"""Rules without routes behave like this one route, which matches everything."""
_UNGUARDED: Final = _Reach(AccessLevel.PUBLIC)
_FIXED_ERROR: Final = _Reach(AccessLevel.PRIVATE, "a fixed error", is_final=True)
_UNUSABLE_POLICY: Final = Access(
    AccessLevel.PRIVATE, "It is not served, because a policy is unusable."
)
_ONLY_ERRORS: Final = Access(AccessLevel.PRIVATE, "Every request gets a fixed error.")
_UNREADABLE: Final = _Reach(
    AccessLevel.PARTLY_PUBLIC, "this gateway cannot read the rules", is_final=True
)
MAX_UNUSED_BYTES: Final = 2 << 20
"""How much the cached routes may grow before those of replaced rules are removed."""


class _CachedRoutes(NamedTuple):
    app_id: str
    routes: tuple[_Route, ...]
    size: int


class _RouteCache:
    """The routes of the rules that are in use, and of a few recent or proposed ones. Thread-safe.

    A fixed limit would not do, because reports that cover all apps would parse all rules each time.
    """

    def __init__(self) -> None:
        self._entries: dict[bytes, _CachedRoutes] = {}
        self._size = 0
        self._max_size = MAX_UNUSED_BYTES
        self._lock = Lock()

    def get(self, state: ConfigState, app_id: str, document: bytes) -> tuple[_Route, ...]:
        """Return the routes of `document`, which is the result of `_document` for this app."""
        if (cached := self._entries.get(document)) is not None:
            return cached.routes
        routes = tuple(_read_routes(document))
        size = 300 + 3 * len(document) + sum(map(_route_size, routes))
        with self._lock:
            if document not in self._entries:
                # A platform's apps mostly have the same routes, which then share their memory.
                latest = next(reversed(self._entries.values()), None)
                if latest is not None and latest.routes == routes:
                    routes = latest.routes
                is_full = self._size > self._max_size
                self._entries[document] = _CachedRoutes(app_id, routes, size)
                self._size += size
                if is_full:
                    self._remove_unused(state)
        return routes

    def _remove_unused(self, state: ConfigState) -> None:
        self._entries = {
            document: cached
            for document, cached in self._entries.items()
            if _document(state, cached.app_id) == document
        }
        self._size = sum(cached.size for cached in self._entries.values())
        self._max_size = self._size + MAX_UNUSED_BYTES


def _route_size(route: _Route) -> int:
    return 200 + getsizeof(route.apps)


_ROUTES: Final = _RouteCache()


def other_states(context: Context, state: ConfigState) -> list[ConfigState]:
    """Return the versions of the current `state` that are being served, apart from itself."""
    if state is not context.state:
        return []
    served = (context.applier.active_state, *context.applier.staged_states)
    return [other for other in served if other is not state]


def access_view(state: ConfigState, app: App, others: Iterable[ConfigState]) -> dict[str, str]:
    """Return an `AccessView`, which also covers the versions of the app in `other_states`."""
    access = app_access(state, app)
    for other in () if access.is_open else others:
        version = get_app(other, app.app_id)
        if version is not None and app_access(other, version).is_open:
            message = "Some requests are unguarded until a change or its rollout is complete."
            access = Access(AccessLevel.PARTLY_PUBLIC, message)
    is_closed = access in (_UNUSABLE_POLICY, _ONLY_ERRORS)
    label = "Closed" if is_closed else access.level.replace("_", " ").capitalize()
    return {"level": access.level.value, "label": label, "message": access.message}


def app_access(state: ConfigState, app: App) -> Access:
    """Return who can reach an app, directly or through another app's route or catalog.

    Other apps' requests must pass the app's guards, so they can only open an internal app.
    """
    access = direct_access(state, app.app_id)
    if access.level is not AccessLevel.INTERNAL:
        return access
    reaches = (reach for _, reach in _reach_by_route(state, app.app_id))
    if all(reach.level is AccessLevel.PRIVATE for reach in reaches):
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
    is_open = direct_access(state, sender.app_id).is_open
    if not is_open or bypasses_policy(sender, get_app(state, target)):
        return False
    is_deployed = target in deployments_of(sender)
    return any(
        reach.level is not AccessLevel.PRIVATE and (is_deployed or target in route.apps)
        for route, reach in _reach_by_route(state, sender.app_id)
    )


def apps_routing_to(state: ConfigState, target: str) -> list[str]:
    """Return the IDs of a limited number of apps whose rules name an app as an upstream."""
    keys = sorted(state.index(SENDERS).get(target) or ())
    return [app_id for key in keys if (app_id := app_of_rules_key(key))][:_MAX_SENDERS]


def direct_access(state: ConfigState, app_id: str) -> Access:
    """Return who can reach an app under its own hostnames."""
    if is_internal_app(state, app_id):
        return Access(AccessLevel.INTERNAL, "Its hostnames are not reachable from outside.")
    app = get_app(state, app_id)
    if app is not None and app.access is not None and not app.access.anyone:
        accepts_jwts = app.access.sessions or app.access.issuers
        accepted = {"an API key": app.access.keys, "a JWT": accepts_jwts}
        return _private(name for name, is_accepted in accepted.items() if is_accepted)
    routes = list(_reach_by_route(state, app_id))
    if not routes:
        return _UNUSABLE_POLICY
    # A route that only sends an error is neither a way in nor a guard of the other routes.
    routes = [(route, reach) for route, reach in routes if reach != _FIXED_ERROR]
    if not routes:
        return _ONLY_ERRORS
    unguarded = {route.name for route, reach in routes if reach.level is AccessLevel.PUBLIC}
    if len(unguarded) == len(routes):
        return Access(AccessLevel.PUBLIC, "Anyone can reach it.")
    gaps = sorted({reach.text for _, reach in routes if reach.level is AccessLevel.PARTLY_PUBLIC})
    if unguarded:
        noun = "route" if len(unguarded) == 1 else "routes"
        gaps.insert(0, f"anyone can reach {noun} {name_some(unguarded)}")
    if gaps:
        message = "; ".join(gaps)
        return Access(AccessLevel.PARTLY_PUBLIC, f"{message[0].upper()}{message[1:]}.")
    return _private(reach.text for _, reach in routes)


def _private(credentials: Iterable[str]) -> Access:
    needed = " or ".join(dict.fromkeys(credentials))
    return Access(AccessLevel.PRIVATE, f"Every request needs {needed}.")


def _reach_by_route(state: ConfigState, app_id: str) -> Iterator[tuple[_Route, _Reach]]:
    """Yield each route that is served, with the result of all plugins, including global ones."""
    document = _document(state, app_id)
    if document == b"" and policy_problem(state, app_id) is not None:
        return
    platform = _routes(state, PLATFORM, _document(state, PLATFORM))[0].reach
    for route in _routes(state, app_id, document):
        yield route, platform.then(route.reach)


def _document(state: ConfigState, app_id: str) -> bytes | None:
    return get_rules(state, PLATFORM) if app_id == PLATFORM else effective_rules(state, app_id)


def _routes(state: ConfigState, app_id: str, document: bytes | None) -> tuple[_Route, ...]:
    if document is None:
        return (_Route(DEFAULT_ROUTE.name, _UNGUARDED),)
    return _ROUTES.get(state, app_id, document)


def _read_routes(document: bytes) -> Iterator[_Route]:
    if (rules := parse_rules(document)) is None:
        yield _Route("", _UNREADABLE)
        return
    table = RouteTable("", rules)
    shared = _reach(rules.plugins)
    shadowed = shadowed_routes(table)
    for route in rules.routes or (DEFAULT_ROUTE,):
        if route.name in shadowed:
            continue
        reach = shared.then(_reach(route.plugins))
        if table.error_statuses(route):
            reach = reach.then(_FIXED_ERROR)
        upstreams = (table.upstreams.get(name) for name, _ in route.to)
        apps = frozenset(each.app_id for each in upstreams if isinstance(each, AppUpstream))
        yield _Route(route.name, reach, apps)


def _reach(plugins: Iterable[PluginEntry]) -> _Reach:
    result = _UNGUARDED
    for plugin in plugins:
        result = result.then(_reach_through(plugin))
    return result


def _reach_through(plugin: PluginEntry) -> _Reach:
    admits = plugin.admits()
    if admits is None:
        # Anyone gets a redirect or a fixed page, whereas a maintenance page is temporary.
        return _Reach(AccessLevel.PUBLIC, is_final=0 < plugin.fixed_status < 400)
    if admits == NOBODY:
        return _FIXED_ERROR
    if admits.anyone:
        return _UNGUARDED
    if admits.anonymous_callers:
        return _Reach(AccessLevel.PARTLY_PUBLIC, admits.anonymous_callers, admits.may_respond)
    return _Reach(AccessLevel.PRIVATE, admits.credential or "a credential", is_final=True)
