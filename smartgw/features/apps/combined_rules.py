"""Adds the guards of the newest rules to an earlier version of them. Does no I/O.

The result keeps the earlier routing and the earlier guards, so a request must pass the guards of
both versions. Passwords are the exception: a visitor sends only one, so the newest one counts.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import chain, count, product, takewhile
from typing import Any, Final, NamedTuple

from smartgw.features.apps.exposure import DEFAULT_ROUTE
from smartgw.features.apps.guard_changes import MAX_WORK, guard_changes
from smartgw.features.apps.overlap import overlap_of
from smartgw.features.apps.parsed import parse_rules, readable_rules
from smartgw.features.apps.references import plugin_owners
from smartgw.features.apps.route_analysis import covers
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.routing.rules.document import Route, RouteMatch, Rules
from smartgw.routing.rules.index import MatchRow, hostname_keys
from smartgw.routing.rules.plugin_entry import POLICY, PluginEntry
from smartgw.routing.rules.table import RouteTable

Json = dict[str, Any]

CLOSED_TEXT: Final = "This app is unavailable until its operator has reviewed its guards."
CLOSED: Final[Json] = {"respond": {"status": 503, "body": CLOSED_TEXT}}
"""The plugin that stands in for guards that cannot be combined."""
_DEFAULT_ROUTE: Final[Json] = {"name": "default", "match": [{"prefix": "/"}]}
_READS_PATH: Final = ("forward_auth", "python", "sign_in")
"""The guards whose decision may change if an earlier plugin rewrites the path."""
_MAX_PAIRS: Final = 2_000
"""Beyond this many pairs of rows, routes are assumed to overlap instead of being compared."""


class Entry(NamedTuple):
    """An entry of a plugin list, as it is stored and as it is parsed."""

    value: Json
    plugin: PluginEntry


def dump(document: Json) -> bytes:
    """Serialize rules or a policy for storage."""
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()


def closed(document: Json) -> Json:
    """Return rules that answer every request with 503."""
    return document | {"plugins": [CLOSED, *document.get("plugins", ())]}


def is_guard(plugin: PluginEntry) -> bool:
    """Return whether a plugin keeps anyone out. A maintenance page does, too."""
    return plugin.admits() is not None or plugin.fixed_status >= 400


def _entry(value: Json) -> Entry:
    return Entry(value, readable_rules(dump({"plugins": [value]})).plugins[0])


def _entries(owner: Json, plugins: Sequence[PluginEntry]) -> list[Entry]:
    return [Entry(*pair) for pair in zip(owner.get("plugins", ()), plugins, strict=True)]


def _with_plugins(owner: Json, entries: Iterable[Entry]) -> Json:
    values = [entry.value for entry in entries]
    return owner if values == owner.get("plugins", []) else owner | {"plugins": values}


@dataclass(frozen=True, slots=True)
class Combiner:
    """Combines the rules or the policies of one tenant.

    Attributes:
        older_policy, newest_policy: Return the plugins of a policy by its name.
        runs_new_code: See `GoingBack`.
    """

    older_policy: Callable[[str], Sequence[PluginEntry]]
    newest_policy: Callable[[str], Sequence[PluginEntry]]
    runs_new_code: bool

    def combine(self, older: Json, newest: Json) -> Json:
        """Return the older rules with the newest guards, or closed rules if that is impossible.

        If the routes differ, check the result with `keeps_guards`.
        """
        old_rules, new_rules = parse_rules(dump(older)), parse_rules(dump(newest))
        if old_rules is None:
            return older  # unreadable rules reject all requests
        if new_rules is None:
            return closed(older)
        old, new = _Routes(older, old_rules), _Routes(newest, new_rules)
        plugins = self.plugins(
            _entries(older, old_rules.plugins), _entries(newest, new_rules.plugins)
        )
        combined = self._with_routes(old, new)
        if combined is None:
            return closed(older)
        combined = _with_plugins(combined, plugins)
        exceeds_limits = parse_rules(dump(combined)) is None
        return closed(older) if exceeds_limits else combined

    # ---- plugin lists ----

    def plugins(self, older: Sequence[Entry], newest: Sequence[Entry]) -> list[Entry]:
        """Return the older plugins, together with each newest guard that they do not imply."""
        combined = list(older)
        for index, guard in enumerate(newest):
            if not any(map(is_guard, _expanded(guard, self.newest_policy))):
                continue
            if any(_implies(entry.plugin, guard.plugin) for entry in combined):
                continue
            earlier = newest[:index]
            if self._cannot_move(guard, earlier, combined):
                return [_entry(CLOSED), *combined]
            rivals = [entry for entry in combined if self._are_rivals(entry, guard, newest, older)]
            combined = [entry for entry in combined if entry not in rivals]
            combined.insert(_position(combined, earlier), _with_common_users(guard, rivals))
        return combined

    def runnable(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return newest plugins that are used as they are, or closed if they cannot run."""
        return [_entry(CLOSED) if self._is_new_code(entry) else entry for entry in entries]

    def _is_new_code(self, entry: Entry) -> bool:
        return entry.plugin.name == "python" and not self.runs_new_code

    def _cannot_move(self, guard: Entry, earlier: Sequence[Entry], older: Sequence[Entry]) -> bool:
        """Return whether a guard cannot run among the older plugins as it does among the newest."""
        if self._is_new_code(guard):
            return True
        rewrites = [entry for entry in earlier if entry.plugin.rewrites]
        present = {entry.plugin.text for entry in older}
        misses_rewrite = any(entry.plugin.text not in present for entry in rewrites)
        return misses_rewrite and guard.plugin.name in _READS_PATH

    def _are_rivals(
        self, entry: Entry, guard: Entry, newest: Sequence[Entry], older: Sequence[Entry]
    ) -> bool:
        """Return whether a newest guard replaces an older one, because nobody could pass both."""
        if entry not in older or any(_implies(entry.plugin, other.plugin) for other in newest):
            return False
        pairs = product(_expanded(entry, self.older_policy), _expanded(guard, self.newest_policy))
        return any(
            (old.prompts and (new.prompts or new.signs_in)) or (old.signs_in and new.prompts)
            for old, new in pairs
        )

    # ---- routes ----

    def _with_routes(self, old: _Routes, new: _Routes) -> Json | None:
        """Return the older rules with the guards of the newest routes, or None."""
        gates = new.gates(old)
        routes: dict[str, Json] = {}
        for route in old.routes:
            if (partner := new.covering(old.rows[route.name])) is not None:
                guards = new.guards(partner)
            elif _overlap(old.paths[route.name], gates):
                guards = [_entry({"respond": {"status": 404}})]
            else:
                continue
            own = old.entries(route)
            if not old.refusal(route) and (combined := self.plugins(own, guards)) != own:
                routes[route.name] = _with_plugins(old.values[route.name], combined)
        additions = self._additions(old, new, set(routes))
        document = old.document
        if document.get("literal_paths") and new.has_guarded_routes and not new.rules.literal_paths:
            document = document | {"literal_paths": False}
        if not routes and not additions:
            return document
        document = _with_upstreams(document, new.document, (each.plain for each in additions))
        plain = document | {"routes": [*(each.plain for each in additions), *old.values.values()]}
        changes = guard_changes("", dump(old.document), dump(plain)) if additions else ()
        if any(change.needs_force for change in changes):
            return None  # an added route would take requests away from an older guard
        added = (each.guarded for each in additions)
        return document | {"routes": [*added, *(old.values | routes).values()]}

    def _additions(self, old: _Routes, new: _Routes, changed: set[str]) -> list[_Addition]:
        """Return the newest routes that add a guard, and the exceptions to such a guard."""
        names = set(old.values)
        candidates = {
            route.name: self._addition(old, new, route, names)
            for route in new.routes
            if not old.matches.issuperset(route.matches)
        }
        # A route can take requests only from the routes that it precedes in the newest rules.
        old_paths = {
            name: _Paths(new.last_position(new.covering(rows)), old.paths[name])
            for name, rows in old.rows.items()
        }
        needed = {
            route.name: _Paths(new.last_position(route), new.paths[route.name])
            for route in new.routes
            if route.name in candidates and candidates[route.name].adds_guard
            if new.takes_from(route.name, old_paths.values())
        }
        guarded = [*(old_paths[name] for name in changed), *needed.values()]
        return [
            addition
            for name, addition in candidates.items()
            if name in needed or new.takes_from(name, guarded)
        ]

    def _addition(self, old: _Routes, new: _Routes, route: Route, names: set[str]) -> _Addition:
        """Turn a newest route into one that leads where its requests went under the older rules."""
        value = new.values[route.name]
        numbered = (f"{route.name[:40]}-{number}" for number in count(2))
        name = next(name for name in chain([route.name], numbered) if name not in names)
        names.add(name)
        pairs = zip(value.get("match") or _DEFAULT_ROUTE["match"], route.matches, strict=True)
        match = [text for text, parsed in pairs if parsed not in old.matches]
        base = old.covering(new.rows[route.name])
        guards = new.guards(route)
        if base is None or base.strip_path or any(plugin.rewrites for plugin in base.plugins):
            whole = value | {"name": name, "match": match}
            whole = _with_plugins(whole, self.runnable(new.entries(route)))
            return _Addition(whole, whole, bool(self.plugins([], guards)))
        plain = old.values[base.name] | {"name": name, "match": match}
        if priority := max(base.priority, route.priority):
            plain["priority"] = priority
        guarded = _with_plugins(plain, self.plugins(old.entries(base), guards))
        return _Addition(plain, guarded, guarded != plain)


class _Addition(NamedTuple):
    """A newest route for the older rules, without and with the guards that it adds."""

    plain: Json
    guarded: Json
    adds_guard: bool


class _Paths(NamedTuple):
    """The paths of a route, and the position of the newest route that matches all of them."""

    position: int
    rows: list[MatchRow]


class _Routes:
    """One version of an app's routes. All tables are by route name.

    Attributes:
        values: The routes as they are stored.
        paths: Like `rows`, but without the conditions that only some clients can meet.
    """

    def __init__(self, document: Json, rules: Rules) -> None:
        self.document = document
        self.rules = rules
        self.routes = rules.routes or (replace(DEFAULT_ROUTE, name=_DEFAULT_ROUTE["name"]),)
        self.values: dict[str, Json] = {
            route["name"]: route for route in document.get("routes") or [_DEFAULT_ROUTE]
        }
        self.matches = {match for route in self.routes for match in route.matches}
        self._table = RouteTable("", replace(rules, routes=self.routes))
        self.rows = _rows_by_route(self._table)
        public = tuple(
            replace(route, matches=tuple(map(_for_anyone, route.matches))) for route in self.routes
        )
        self.paths = _rows_by_route(RouteTable("", replace(rules, routes=public)))
        self.has_guarded_routes = any(
            is_guard(entry.plugin) for route in self.routes for entry in self.guards(route)
        )

    def entries(self, route: Route) -> list[Entry]:
        return _entries(self.values[route.name], route.plugins)

    def refusal(self, route: Route) -> int:
        """Return the 4xx status with which a route's upstreams answer every request, or 0."""
        statuses = self._table.error_statuses(route)
        return statuses[0] if statuses and max(statuses) < 500 else 0

    def guards(self, route: Route) -> list[Entry]:
        """Return a route's plugins, with an upstream that refuses all requests as the last one."""
        status = self.refusal(route)
        return self.entries(route) + ([_entry({"respond": {"status": status}})] if status else [])

    def covering(self, rows: Iterable[MatchRow]) -> Route | None:
        """Return the first route that matches every request of these rows, if it is the same."""
        found = [self._first_covering(row) for row in rows]
        return found[0] if found and all(route is found[0] for route in found) else None

    def _first_covering(self, row: MatchRow) -> Route | None:
        index, path = self._table.index, row.match.path
        candidates, _ = index.find_rows(path.segments, MAX_WORK)
        candidates += [rows for regex, rows in index.by_regex.items() if regex == path.regex]
        matching = (
            other
            for by_host in candidates
            for host in hostname_keys(row.host)
            for other in by_host.get(host, ())
            if (path.exact or not other.match.path.exact) and covers(other, row)
        )
        first = min(matching, key=lambda other: other.position, default=None)
        return None if first is None else first.route

    def last_position(self, route: Route | None) -> int:
        """Return the position of a route's last row. A missing route comes after all others."""
        return len(self._table.rows) if route is None else self.rows[route.name][-1].position

    def takes_from(self, name: str, others: Iterable[_Paths]) -> bool:
        """Return whether a route may get requests for some of these paths."""
        position = self.rows[name][0].position
        later = [row for other in others if other.position >= position for row in other.rows]
        return _overlap(self.paths[name], later)

    def gates(self, older: _Routes) -> list[MatchRow]:
        """Return the paths that have a route only for some clients, which makes that a guard."""
        return [
            row
            for route in self.routes
            if any(
                match.clients or (match != _for_anyone(match) and match not in older.matches)
                for match in route.matches
            )
            for row in self.paths[route.name]
            if self._first_covering(row) is None
        ]


def _rows_by_route(table: RouteTable) -> dict[str, list[MatchRow]]:
    rows: dict[str, list[MatchRow]] = {route.name: [] for route in table.rules.routes}
    for row in table.rows:
        rows[row.route.name].append(row)
    return rows


def _for_anyone(match: RouteMatch) -> RouteMatch:
    return replace(match, clients=(), headers=(), cookies=(), query=())


def _overlap(first: Sequence[MatchRow], second: Sequence[MatchRow]) -> bool:
    if len(first) * len(second) > _MAX_PAIRS:
        return True
    return any(overlap_of(*pair) is not None for pair in product(first, second))


def _with_upstreams(older: Json, newest: Json, routes: Iterable[Json]) -> Json:
    """Return the older rules with the newest upstreams that these routes need."""
    known, offered = older.get("upstreams", {}), newest.get("upstreams", {})
    targets = (route.get("to", ()) for route in routes)
    names = {name for to in targets for name in ([to] if isinstance(to, str) else to)}
    added = {name: offered[name] for name in sorted(names) if name in offered.keys() - known.keys()}
    if not added:
        return older
    urls = {*older.get("restricted_urls", ()), *newest.get("restricted_urls", ())}
    return (
        older | {"upstreams": known | added} | ({"restricted_urls": sorted(urls)} if urls else {})
    )


def _expanded(
    entry: Entry, policy: Callable[[str], Sequence[PluginEntry]]
) -> Sequence[PluginEntry]:
    """Return an entry's plugins. A policy that has none is missing, which closes its apps."""
    return (policy(entry.value[POLICY]) if POLICY in entry.value else ()) or (entry.plugin,)


def _position(entries: Sequence[Entry], earlier: Iterable[Entry]) -> int:
    """Return where a guard goes: before any plugin that it does not follow in the newest list.

    Such a plugin could answer or change the request before the guard sees it.
    """
    texts = {entry.plugin.text for entry in earlier}
    return len([*takewhile(lambda entry: entry.plugin.text in texts, entries)])


def _implies(older: PluginEntry, newest: PluginEntry) -> bool:
    """Return whether every request that passes an older plugin also passes a newest guard."""
    if older.text == newest.text:
        return True
    old, new = older.admits(), newest.admits()
    if older.name != newest.name or old is None or new is None:
        return False
    outlasts = _session_seconds(older) > _session_seconds(newest)
    return old.is_within(new) and old.passwords <= new.passwords and not outlasts


def _session_seconds(plugin: PluginEntry) -> int:
    return plugin.session_seconds if isinstance(plugin, SignInPlugin) else 0


def _with_common_users(guard: Entry, rivals: Iterable[Entry]) -> Entry:
    """Limit a guard to the users of the older guards that it replaces, if they share any."""
    name = guard.plugin.name
    replaced = [rival.value[name] for rival in rivals if name in rival.value]
    if any(settings.get("exempt") for settings in replaced):
        return guard  # on an exempt path, the older guard admitted the other users too
    known = {user for settings in replaced for user in settings.get("users", ())}
    users = guard.value[name].get("users", {}) if known else {}
    common = {user: hashed for user, hashed in users.items() if user in known}
    return _entry({name: guard.value[name] | {"users": common}}) if common else guard


def keeps_guards(newest: bytes | None, combined: bytes | None) -> bool:
    """Return whether it is certain that no request loses a guard. Policies must be expanded."""
    routes = [
        [(route.matches, route.priority) for route in readable_rules(document).routes]
        for document in (newest, combined)
    ]
    if routes[0] == routes[1]:
        return True  # each route has received the guards of its twin
    return not guard_changes("", _with_passwords(newest), _with_passwords(combined))


def _with_passwords(document: bytes | None) -> bytes:
    """Make each password part of its user's name, because `guard_changes` compares only names."""
    rules = json.loads(document or b"{}")
    rules.setdefault("plugins", [])
    for owner in plugin_owners(rules):
        for settings in (each for entry in owner["plugins"] for each in entry.values()):
            if isinstance(users := settings.get("users"), dict):
                settings["users"] = {
                    sha256(f"{name}:{hashed}".encode()).hexdigest(): hashed
                    for name, hashed in users.items()
                }
    return dump(rules)
