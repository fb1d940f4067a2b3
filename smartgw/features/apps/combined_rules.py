"""Adds the guards of the newest rules to an earlier version of them. Does no I/O.

The result keeps the earlier routing and the earlier guards, so a request must pass the guards of
both versions, and no others. Passwords are the exception: a visitor sends only one, so the newest
one counts.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, count, product, takewhile
from typing import Any, Final, NamedTuple

from smartgw.features.apps.exposure import DEFAULT_ROUTE
from smartgw.features.apps.parsed import parse_rules, readable_rules
from smartgw.features.apps.references import plugin_owners
from smartgw.features.apps.shared_requests import Routes, Unmergeable
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.routing.rules.document import Route, Rules, StatusUpstream
from smartgw.routing.rules.plugin_entry import NOBODY, POLICY, PluginEntry

Json = dict[str, Any]

CLOSED_TEXT: Final = "This app is unavailable until its operator has reviewed its guards."
CLOSED: Final[Json] = {"respond": {"status": 503, "body": CLOSED_TEXT}}
"""The plugin that stands in for a Python plugin that a gateway cannot run."""
_DEFAULT_ROUTE: Final[Json] = {"name": "default", "match": [{"prefix": "/"}]}
_ROUTING: Final = ("routes", "upstreams", "literal_paths")
_READS_PATH: Final = ("forward_auth", "python", "sign_in")
"""The guards whose decision may change if an earlier plugin rewrites the path."""
_MAX_ROUNDS: Final = 4
"""How deeply guarded routes and the exceptions to them may be nested."""


class Entry(NamedTuple):
    """An entry of a plugin list, as it is stored and as it is parsed."""

    value: Json
    plugin: PluginEntry


def dump(document: Json) -> bytes:
    """Serialize rules or a policy for storage."""
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()


def without_new_code(document: Json, older: Json) -> Json:
    """Return rules with 503 in place of each Python plugin that the older ones lack."""
    known = [entry for owner in plugin_owners(older) for entry in owner["plugins"]]
    result: Json = json.loads(dump(document))
    for owner in plugin_owners(result):
        owner["plugins"] = [
            CLOSED if "python" in entry and entry not in known else entry
            for entry in owner["plugins"]
        ]
    return result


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
    """

    older_policy: Callable[[str], Sequence[PluginEntry]]
    newest_policy: Callable[[str], Sequence[PluginEntry]]

    def combine(self, older: Json, newest: Json) -> Json:
        """Return the older rules with the newest guards. Raises Unmergeable."""
        old_rules, new_rules = parse_rules(dump(older)), parse_rules(dump(newest))
        if old_rules is None:
            return older  # unreadable rules reject all requests
        if new_rules is None:
            raise Unmergeable
        old, new = _Version(older, old_rules), _Version(newest, new_rules)
        if self._has_rivals_across_lists(old, new):
            raise Unmergeable
        combined = _with_plugins(self._with_routes(old, new), self.plugins(old.shared, new.shared))
        if parse_rules(dump(combined)) is None:
            raise Unmergeable  # it exceeds a limit
        return combined

    # ---- plugin lists ----

    def plugins(self, older: Sequence[Entry], newest: Sequence[Entry]) -> list[Entry]:
        """Return the older plugins, together with each newest guard that they do not imply."""
        combined = list(older)
        for index, guard in enumerate(newest):
            if not self._is_guard(guard):
                continue
            if any(_implies(entry.plugin, guard.plugin) for entry in combined):
                continue
            earlier = newest[:index]
            if _misses_rewrite(guard, earlier, combined):
                raise Unmergeable
            rivals = [entry for entry in combined if self._are_rivals(entry, guard, newest, older)]
            combined = [entry for entry in combined if entry not in rivals]
            combined.insert(_position(combined, earlier), _with_common_users(guard, rivals))
        return combined

    def _is_guard(self, newest: Entry) -> bool:
        return any(map(is_guard, _expanded(newest, self.newest_policy)))

    def _are_rivals(
        self, entry: Entry, guard: Entry, newest: Sequence[Entry], older: Sequence[Entry]
    ) -> bool:
        """Return whether a newest guard replaces an older one, because nobody could pass both."""
        if entry not in older or any(_implies(entry.plugin, other.plugin) for other in newest):
            return False
        pairs = product(_expanded(entry, self.older_policy), _expanded(guard, self.newest_policy))
        return any(_exclude_each_other(old, new) for old, new in pairs)

    def _has_rivals_across_lists(self, old: _Version, new: _Version) -> bool:
        """Return whether a guard has moved between the app and a route, and changed as well."""
        older, newest = old.distinct_entries(), new.distinct_entries()
        added = {entry.plugin.text for entry in newest} - {entry.plugin.text for entry in older}
        guards = [entry for entry in newest if entry.plugin.text in added and self._is_guard(entry)]
        return any(
            self._are_rivals(entry, guard, newest, older)
            for guard in guards
            for entry in (older[len(old.shared) :] if guard in new.shared else old.shared)
        )

    # ---- routes ----

    def _with_routes(self, old: _Version, new: _Version) -> Json:
        """Return the older rules with the guards of the newest routes. Raises Unmergeable.

        A route can take those guards only if all of its requests had the same ones. Otherwise, the
        newest routes that tell its requests apart are added, and lead where it does.
        """
        if all(old.document.get(name) == new.document.get(name) for name in _ROUTING):
            return old.document
        old_routes, new_routes = Routes([*old.routes.values()]), Routes([*new.routes.values()])
        gates = new_routes.gates(old_routes)
        guards = {name: new.guards(name) for name in new.routes}
        if not gates and not any(map(self._is_guard, chain(*guards.values()))):
            return old.document
        if old.rules.literal_paths != new.rules.literal_paths:
            raise Unmergeable  # they disagree about the other spellings of a guarded path
        added: dict[str, _Addition] = {}
        for _ in range(_MAX_ROUNDS):
            routes = Routes([*(each.route for each in added.values()), *old.routes.values()])
            bases, gated = routes.counterparts(old_routes), routes.overlapping(gates)
            additions = {each.route.name: each for each in added.values()}
            values, needed = [], list[str | None]()
            for name, counterparts in routes.counterparts(new_routes).items():
                if name in additions:
                    value, own = additions[name].leading_to(bases[name], old, new)
                else:
                    value, own = old.values[name], old.entries(name)
                if name in additions or not old.refuses_all(name):
                    unrouted = [_refusal(404)] if name in gated else []
                    lists = [
                        self.plugins(own, unrouted if each is None else guards[each])
                        for each in counterparts
                    ]
                    own = lists[-1] if lists else own
                    pairs = zip(counterparts, lists, strict=True)
                    needed += (each for each, plugins in pairs if _texts(plugins) != _texts(own))
                values.append(_with_plugins(value, own))
            if not needed:
                is_same = values == [*old.values.values()]
                return old.document if is_same else old.document | {"routes": values}
            names = {*old.routes, *additions}
            more = {
                name: addition
                for name in new.routes
                if name in needed and name not in added
                if (addition := _Addition.of(name, old, new, names)).route.matches
            }
            if not more:
                break
            added |= more
            added = {name: added[name] for name in new.routes if name in added}
        raise Unmergeable


class _Version:
    """The older or the newest rules.

    Attributes:
        shared: The plugins of the whole app.
        routes, values: The routes by name, as they are parsed and as they are stored.
    """

    def __init__(self, document: Json, rules: Rules) -> None:
        self.document = document
        self.rules = rules
        self.shared = _entries(document, rules.plugins)
        routes = rules.routes or (replace(DEFAULT_ROUTE, name=_DEFAULT_ROUTE["name"]),)
        self.routes = {route.name: route for route in routes}
        self.values: dict[str, Json] = {
            route["name"]: route for route in document.get("routes") or [_DEFAULT_ROUTE]
        }
        self.matches = {match for route in routes for match in route.matches}
        self._statuses = {
            name: upstream.status
            for name, upstream in rules.upstreams
            if isinstance(upstream, StatusUpstream) and upstream.status < 500
        }

    def entries(self, name: str) -> list[Entry]:
        return _entries(self.values[name], self.routes[name].plugins)

    def distinct_entries(self) -> list[Entry]:
        """Return the plugins of the whole app, followed by one of each plugin that a route has."""
        own = {entry.plugin.text: entry for name in self.routes for entry in self.entries(name)}
        return [*self.shared, *own.values()]

    def guards(self, name: str) -> list[Entry]:
        """Return a route's plugins, with an upstream that refuses all requests as the last one."""
        route = self.routes[name]
        statuses = [self._statuses.get(upstream, 0) for upstream, _ in route.to]
        reaches_upstream = not any(plugin.fixed_status for plugin in route.plugins)
        refuses = reaches_upstream and all(statuses)
        return self.entries(name) + ([_refusal(statuses[0])] if refuses else [])

    def refuses_all(self, name: str) -> bool:
        return any(entry.plugin.admits() == NOBODY for entry in self.guards(name)[:1])


class _Addition(NamedTuple):
    """The matches of the newest route `source` that the older rules lack."""

    source: str
    route: Route
    match: list[Json]

    @classmethod
    def of(cls, source: str, old: _Version, new: _Version, taken: set[str]) -> _Addition:
        """Build an addition, with a name that is then `taken` too."""
        numbered = (f"{source[:40]}-{number}" for number in count(2))
        taken.add(name := next(each for each in chain([source], numbered) if each not in taken))
        route, texts = new.routes[source], new.values[source].get("match")
        pairs = zip(route.matches, texts or _DEFAULT_ROUTE["match"], strict=True)
        matches = {parsed: text for parsed, text in pairs if parsed not in old.matches}
        return cls(source, Route(name, tuple(matches), route.priority), [*matches.values()])

    def leading_to(
        self, bases: Sequence[str | None], old: _Version, new: _Version
    ) -> tuple[Json, list[Entry]]:
        """Return the route to store and its plugins, given the older routes of its requests."""
        value: Json = {"name": self.route.name, "match": self.match}
        if self.route.priority:
            value["priority"] = self.route.priority
        if len(bases) != 1 or (base := bases[0]) is None:
            if new.refuses_all(self.source):
                return value, []
            raise Unmergeable
        if old.routes[base].strip_path or any(each.rewrites for each in old.routes[base].plugins):
            raise Unmergeable  # what these do to a path depends on the match
        rest = {key: item for key, item in old.values[base].items() if key != "priority"}
        return rest | value, old.entries(base)


def _refusal(status: int) -> Entry:
    return _entry({"respond": {"status": status}})


def _texts(entries: Iterable[Entry]) -> list[str]:
    return [entry.plugin.text for entry in entries]


def _misses_rewrite(guard: Entry, earlier: Sequence[Entry], older: Sequence[Entry]) -> bool:
    """Return whether a guard would see another path among the older plugins."""
    rewrites = {entry.plugin.text for entry in earlier if entry.plugin.rewrites}
    return guard.plugin.name in _READS_PATH and not rewrites.issubset(_texts(older))


def _exclude_each_other(old: PluginEntry, new: PluginEntry) -> bool:
    if isinstance(old, IpFilterPlugin) and isinstance(new, IpFilterPlugin):
        # Of two networks that overlap, one contains the first address of the other.
        pairs = ((old.admits(), new), (new.admits(), old))
        return not any(admits.anyone for admits, _ in pairs) and not any(
            other.allows(network.partition("/")[0])
            for admits, other in pairs
            for network in admits.allowed or ()
        )
    return (old.prompts and (new.prompts or new.signs_in)) or (old.signs_in and new.prompts)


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
