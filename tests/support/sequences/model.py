"""The configurations that the state machine generates, its probes, and what each probe should get.

Nothing here uses the product's parser, router or analysis. Every condition and guard is listed
together with the probes that it accepts.
"""

import base64
import re
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from functools import cached_property
from typing import Any, Literal, NamedTuple

import bcrypt
from hypothesis import strategies as st

from tests.support.gateways.gateway import BASE_DOMAIN, BROWSER_DOMAIN

APPS = ("shop", "blog")
POLICIES = ("staff", "office")
HOME, OFFICE, CAFE = "127.0.0.1", "127.0.0.2", "127.0.0.3"
BLOCKED_STATUS = 451
BROKEN_STATUS = 507
PASSWORD = b"secret"
_HASH = bcrypt.hashpw(PASSWORD, b"$2b$04$" + b"." * 22).decode()

Json = dict[str, Any]
Namer = Callable[[str], str]
"""Returns the name that an app or a policy has on the gateway in this example."""


class Probe(NamedTuple):
    """A request, which is sent to every app after each step."""

    path: str
    method: str = "GET"
    client: str = HOME
    domain: str = BASE_DOMAIN
    header: bool = False
    cookie: bool = False
    query: bool = False
    user: str = ""
    key: bool = False

    @property
    def is_anonymous(self) -> bool:
        return not (self.user or self.key)

    def encode(self, app_id: str, api_key: str) -> bytes:
        """Return the request for an app."""
        password = base64.b64encode(self.user.encode() + b":" + PASSWORD).decode()
        lines = {
            f"{self.method} {self.path}{'?beta=1' if self.query else ''} HTTP/1.1": True,
            f"Host: {app_id}.{self.domain}": True,
            "Content-Length: 0": self.method == "POST",
            "X-Beta: 1": self.header,
            "Cookie: beta=1": self.cookie,
            f"Authorization: Basic {password}": self.user,
            f"Authorization: Bearer {api_key}": self.key,
        }
        return "".join(f"{line}\r\n" for line, used in lines.items() if used).encode() + b"\r\n"


PROBES = (
    *(
        probe
        for path in ("/", "/admin/export", "/orgs/acme/admin", "/orgs/other/admin")
        for probe in (
            Probe(path),
            Probe(path, "POST", OFFICE, BROWSER_DOMAIN, header=True),
            Probe(path, "GET", CAFE, cookie=True, query=True),
        )
    ),
    Probe("/admin", "POST", cookie=True),
    Probe("/orgs/acme/admin/export", header=True, query=True),
    Probe("/admin/export", user="anna"),
    Probe("/orgs/acme/admin", client=OFFICE, user="bo"),
    Probe("/orgs/other/admin", key=True),
    Probe("/admin/export", domain=BROWSER_DOMAIN, user="anna"),
    Probe("/orgs/acme/admin", "POST", OFFICE, BROWSER_DOMAIN, user="bo"),
)


class Verdict(StrEnum):
    """What happened to a probe."""

    SERVED = auto()
    NO_HOST = auto()
    NO_APP = auto()
    NO_ROUTE = auto()
    BROKEN = auto()
    BYPASSES_POLICY = auto()
    NEEDS_CREDENTIAL = auto()
    WRONG_NETWORK = auto()
    BLOCKED = auto()
    UNEXPECTED = auto()


ADMITTED = {Verdict.SERVED, Verdict.NO_HOST}
"""No guard is in the way of these requests."""
REFUSED = {Verdict.NEEDS_CREDENTIAL, Verdict.WRONG_NETWORK, Verdict.BLOCKED}
"""A guard refused these requests."""


class Outcome(NamedTuple):
    """A verdict. A served probe also has the app of the host, and the mark of its route."""

    verdict: Verdict
    app: str = ""
    detail: str = ""


@dataclass(frozen=True)
class Condition:
    """Some fields of a match."""

    fields: Json
    holds: Callable[[Probe], object] = field(repr=False)


def _path(kind: str, text: str, pattern: str) -> Condition:
    return Condition({kind: text}, lambda probe: re.fullmatch(pattern, probe.path))


PATHS = (
    _path("prefix", "/", ".*"),
    _path("prefix", "/orgs/{org}/admin", "/orgs/[^/]+/admin(/.*)?"),
    _path("prefix", "/orgs/acme", "/orgs/acme(/.*)?"),
    _path("prefix", "/admin", "/admin(/.*)?"),
    _path("path", "/admin/export", "/admin/export"),
    _path("path", "/orgs/{id}/admin/export", "/orgs/[^/]+/admin/export"),
    _path("path", "/orgs/a{rest}/admin", "/orgs/a[^/]+/admin"),
    _path("regex", "/orgs/[a-z]+/admin", "/orgs/[a-z]+/admin"),
    _path("regex", ".*/export", ".*/export"),
)
ALWAYS = Condition({}, lambda probe: True)
CONDITIONS = (
    Condition({"methods": ["GET"]}, lambda probe: probe.method == "GET"),
    Condition({"methods": ["POST"]}, lambda probe: probe.method == "POST"),
    Condition({"headers": {"X-Beta": "1"}}, lambda probe: probe.header),
    Condition({"headers": {"X-Beta": False}}, lambda probe: not probe.header),
    Condition({"headers": {"X-Beta": {"regex": "[0-9]+"}}}, lambda probe: probe.header),
    Condition({"cookies": {"beta": "*"}}, lambda probe: probe.cookie),
    Condition({"query": {"beta": "1"}}, lambda probe: probe.query),
    Condition({"clients": [OFFICE]}, lambda probe: probe.client == OFFICE),
    Condition({"clients": ["127.0.0.2/31"]}, lambda probe: probe.client in (OFFICE, CAFE)),
    Condition({"hostnames": [f"*.{BROWSER_DOMAIN}"]}, lambda probe: probe.domain == BROWSER_DOMAIN),
    Condition({"sni": ["tls.example"]}, lambda probe: False),  # Probes don't use TLS.
)


@dataclass(frozen=True)
class Guard:
    """A plugin entry. To cover another kind of guard, add it to `GUARDS`.

    Attributes:
        refusal: What the probes get that it does not admit.
        has_exceptions: Whether it admits some anonymous requests, but not all.
    """

    entry: Json
    admits: Callable[[Probe], object] = field(repr=False)
    refusal: Verdict = field(repr=False)
    has_exceptions: bool = field(default=False, repr=False)

    @property
    def form_users(self) -> list[str]:
        """Who can sign in with the form."""
        return list(self.entry.get("sign_in", {}).get("users", ()))


class Login(NamedTuple):
    """A password that the browser has entered. `record` is the key of the guard's record."""

    record: str
    user: str


def _password(*users: str) -> Guard:
    entry = {"basic_auth": {"users": dict.fromkeys(users, _HASH)}}
    return Guard(entry, lambda probe: probe.user in users, Verdict.NEEDS_CREDENTIAL)


def _sign_in(*users: str, exempt: str = "") -> Guard:
    def admits(probe: Probe) -> bool:
        # Over plain HTTP, only a localhost name accepts passwords.
        has_password = probe.user in users and probe.domain == BROWSER_DOMAIN
        return has_password or bool(exempt and probe.path.startswith(exempt))

    settings = {"users": dict.fromkeys(users, _HASH), "exempt": [exempt] if exempt else []}
    entry = {"sign_in": _without_empty(settings)}
    return Guard(entry, admits, Verdict.NEEDS_CREDENTIAL, has_exceptions=bool(exempt))


def _without_empty(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value}


def _allow(*clients: str) -> Guard:
    entry = {"ip_filter": {"allow": list(clients)}}
    return Guard(entry, lambda probe: probe.client in clients, Verdict.WRONG_NETWORK, True)


def _block(*exceptions: str) -> Guard:
    entry = {"respond": {"status": BLOCKED_STATUS, "except": list(exceptions)}}
    return Guard(entry, lambda probe: probe.client in exceptions, Verdict.BLOCKED, True)


GUARDS = (
    _password("anna"),
    _password("anna", "bo"),
    Guard({"require_caller": {"any": True}}, lambda probe: probe.key, Verdict.NEEDS_CREDENTIAL),
    _allow(OFFICE),
    _allow(OFFICE, CAFE),
    Guard({"ip_filter": {"allow": ["0.0.0.0/0", "::/0"]}}, ALWAYS.holds, Verdict.WRONG_NETWORK),
    _block(OFFICE),
    _block(OFFICE, HOME),
    _sign_in("anna"),
    _sign_in("anna", "bo"),
    _sign_in("anna", exempt="/orgs/acme"),
)
Plugins = tuple[Guard | str, ...]
"""A string is the name of a policy."""


@dataclass(frozen=True)
class Route:
    """A route. `to` is `hosts`, `broken` for a fixed error, or `other` for the other app."""

    matches: tuple[tuple[Condition, Condition], ...]
    plugins: Plugins = ()
    priority: int = 0
    to: Literal["hosts", "other", "broken"] = "hosts"
    is_marked: bool = True

    @cached_property
    def mark(self) -> str:
        """What the route tells the host in `X-Route`, which differs between its versions."""
        return f"{zlib.crc32(repr(self).encode()):x}" if self.is_marked else ""

    def applies_to(self, probe: Probe) -> bool:
        return any(path.holds(probe) and extra.holds(probe) for path, extra in self.matches)


CATCH_ALL = Route(((PATHS[0], ALWAYS),), is_marked=False)


@dataclass(frozen=True)
class Rules:
    """An app's routes by name, and the plugins for all of them."""

    routes: Mapping[str, Route] = field(default_factory=dict)
    plugins: Plugins = ()


@dataclass(frozen=True)
class App:
    """The settings of an app that decide who can reach it."""

    policy: str | None = None
    needs_key: bool = False


Record = App | Rules | tuple[Guard, ...]
Change = Mapping[str, Record | None]
"""Records by key, such as `apps/shop`, `rules/shop` or `policies/staff`. None deletes a record."""


def other_app(app: str) -> str:
    """Return the app that a route with `to="other"` sends to."""
    return APPS[1 - APPS.index(app)]


def document_of(key: str, record: Record, name_of: Namer) -> Json:
    """Return a record in the form that the API takes."""

    def entries(plugins: Plugins) -> list[Json]:
        return [{"policy": name_of(it)} if isinstance(it, str) else it.entry for it in plugins]

    if isinstance(record, App):
        callers = ["keys"] if record.needs_key else ["anyone"]
        return {"policy": record.policy and name_of(record.policy), "callers": callers}
    if isinstance(record, tuple):
        return {"plugins": entries(record)}
    known = {
        "other": {"app": name_of(other_app(key.partition("/")[2]))},
        "broken": {"status": BROKEN_STATUS},
    }
    routes = []
    for name, route in record.routes.items():
        mark = [{"headers": {"request": {"set": {"X-Route": route.mark}}}}] if route.mark else []
        fields = {
            "name": name,
            "match": [path.fields | extra.fields for path, extra in route.matches],
            "priority": route.priority,
            "to": route.to,
            "plugins": entries(route.plugins) + mark,
        }
        routes.append(_without_empty(fields))
    upstreams = {route.to: known[route.to] for route in record.routes.values() if route.to in known}
    plugins = entries(record.plugins)
    return _without_empty({"routes": routes, "upstreams": upstreams, "plugins": plugins})


@dataclass(frozen=True)
class Config:
    """All the records of one example."""

    records: Mapping[str, Record] = field(default_factory=dict)

    def with_change(self, change: Change) -> Config:
        merged = {**self.records, **change}
        return Config({key: record for key, record in merged.items() if record is not None})

    def app(self, name: str) -> App | None:
        record = self.records.get(f"apps/{name}")
        return record if isinstance(record, App) else None

    def rules(self, name: str) -> Rules:
        record = self.records.get(f"rules/{name}")
        return record if isinstance(record, Rules) else Rules()

    def routes(self, name: str) -> list[Route]:
        return list(self.rules(name).routes.values()) or [CATCH_ALL]

    def guards(self, name: str, route: Route) -> Iterator[Guard]:
        """Yield the guards of a route, in the order in which they run."""
        return (guard for _, guard in self._guards_by_record(name, route))

    def barrier(
        self, name: str, route: Route, probe: Probe, logins: Collection[Login]
    ) -> tuple[str, Guard] | None:
        """Return the first guard that stops a browser, after the key of the record that has it."""
        for record, guard in self._guards_by_record(name, route):
            is_signed_in = any(Login(record, user) in logins for user in guard.form_users)
            if not (is_signed_in or guard.admits(probe)):
                return record, guard
        return None

    def _guards_by_record(self, name: str, route: Route) -> Iterator[tuple[str, Guard]]:
        policy = (self.app(name) or App()).policy
        # The app's policy runs only once, even if the rules name it too.
        listed = (it for it in (*self.rules(name).plugins, *route.plugins) if it != policy)
        for plugin in (*filter(None, [policy]), *listed):
            if isinstance(plugin, Guard):
                yield f"rules/{name}", plugin
            else:
                guards = self.records[f"policies/{plugin}"]
                assert isinstance(guards, tuple)
                yield from ((f"policies/{plugin}", guard) for guard in guards)

    def candidates(self, name: str, probe: Probe) -> list[Route]:
        """Return the routes that may take a probe. The routing tests cover which of them wins."""
        routes = [route for route in self.routes(name) if route.applies_to(probe)]
        highest = max((route.priority for route in routes), default=0)
        return [route for route in routes if route.priority == highest]

    def outcomes(self, name: str, probe: Probe) -> set[Outcome]:
        """Return what a probe may get while every app has a host."""
        if (app := self.app(name)) is None:
            return {Outcome(Verdict.NO_APP)}
        routes = self.candidates(name, probe)
        outcomes = {self._outcome(name, app, route, probe) for route in routes}
        if self.meets_other_guards(name, probe):
            # Which of the two apps' guards answers first is left to the tests of the proxy.
            other = other_app(name)
            if not self._may_arrive(other, probe):
                outcomes = {outcome for outcome in outcomes if outcome.app != other}
            outcomes |= set(map(Outcome, (*REFUSED, Verdict.NO_ROUTE, Verdict.NO_HOST)))
        return outcomes or {Outcome(Verdict.NO_ROUTE)}

    def meets_other_guards(self, name: str, probe: Probe) -> bool:
        """Return whether a probe may be routed to the other app, which may then refuse it."""
        if all(route.to != "other" for route in self.candidates(name, probe)):
            return False
        other = other_app(name)
        guards = [guard for route in self.routes(other) for guard in self.guards(other, route)]
        return (
            ((self.app(other) or App()).needs_key and not probe.key)
            or not all(guard.admits(probe._replace(user="")) for guard in guards)
            or {route.to for route in self.candidates(other, probe)} != {"hosts"}
        )

    def _may_arrive(self, name: str, probe: Probe) -> bool:
        """Return False if an app's guards must keep a probe from its hosts, wherever it began."""
        if (self.app(name) or App()).needs_key and not probe.key:
            return False
        routes = self.candidates(name, probe)
        if not routes:
            return not any(any(self.guards(name, route)) for route in self.routes(name))
        return any(
            route.to != "broken" and all(guard.admits(probe) for guard in self.guards(name, route))
            for route in routes
        )

    def _outcome(self, name: str, app: App, route: Route, probe: Probe) -> Outcome:
        guards = list(self.guards(name, route))
        # Where keys are checked, a password counts as an invalid key, before any plugin runs.
        has_invalid_key = probe.user and any("require_caller" in guard.entry for guard in guards)
        if has_invalid_key or (app.needs_key and not probe.key):
            return Outcome(Verdict.NEEDS_CREDENTIAL)
        remaining = probe
        is_denied = any(
            guard.refusal is Verdict.WRONG_NETWORK and not guard.admits(probe) for guard in guards
        )
        for guard in guards:
            is_sign_in = "sign_in" in guard.entry
            is_exempt = guard.admits(probe._replace(user=""))
            needs_password = (is_sign_in or "basic_auth" in guard.entry) and not is_exempt
            if needs_password and is_denied:  # Address filters apply before any password.
                return Outcome(Verdict.WRONG_NETWORK)
            if not guard.admits(probe if is_sign_in else remaining):
                return Outcome(guard.refusal)
            # sign_in removes the password that it used, and only another sign_in still sees it.
            if is_sign_in and not is_exempt:
                remaining = probe._replace(user="")
        if route.to == "broken":
            return Outcome(Verdict.BROKEN)
        target = other_app(name) if route.to == "other" else name
        if (self.app(target) or App()).policy not in (None, app.policy):
            return Outcome(Verdict.BYPASSES_POLICY)
        return Outcome(Verdict.SERVED, target, route.mark)


app_names = st.sampled_from(APPS)
policy_names = st.sampled_from(POLICIES)
route_names = st.sampled_from(("a", "b", "c", "d"))
guards = st.sampled_from(GUARDS)
policies = st.lists(guards, min_size=1, max_size=2).map(tuple)
plugins = st.lists(guards | policy_names, max_size=2).map(tuple)
priorities = st.sampled_from((0, 0, 0, 1, -1))
matches = st.lists(
    st.tuples(st.sampled_from(PATHS), st.just(ALWAYS) | st.sampled_from(CONDITIONS)),
    min_size=1,
    max_size=2,
    unique_by=repr,
).map(tuple)
routes = st.builds(
    Route,
    matches,
    st.just(()) | plugins,
    priorities,
    st.sampled_from(("hosts", "hosts", "hosts", "hosts", "other", "broken")),
    st.booleans(),
)
# Guards on whole apps are rare, because they hide what the routes do.
rules = st.builds(
    lambda named, rest, shared: Rules(named | rest, shared),
    st.dictionaries(route_names, routes, min_size=1, max_size=3),
    st.sampled_from(({"rest": replace(CATCH_ALL, is_marked=True)}, {})),
    st.sampled_from(((),) * 8 + ((GUARDS[0],), (GUARDS[3],), (POLICIES[0],))),
)
apps = st.builds(
    App, st.sampled_from((None, None, *POLICIES)), st.sampled_from((False, False, False, True))
)
