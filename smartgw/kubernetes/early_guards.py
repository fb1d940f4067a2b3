"""Adds the guards that one cluster wants to the routes that all clusters have agreed on.

The result sends every request where the stored routes do, past all of their plugins. It can only
refuse more requests, so it needs nobody's consent.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from http import HTTPStatus
from typing import NamedTuple

from smartgw.kubernetes.compiler import Json, is_guard
from smartgw.routing.rules.reader import MAX_PRIORITY


class AddedGuard(NamedTuple):
    """A guard that the stored routes lack, and the name of the wanted route that has it."""

    route: str
    description: str


@dataclass(frozen=True, slots=True)
class _Match:
    """One match of a route, in a form that is quick to compare.

    Attributes:
        segments: The segments of the path or prefix. A regular expression has none.
        conditions: Everything else that a request must meet, including a regular expression.
    """

    fields: Json
    key: str
    segments: tuple[str, ...]
    is_exact: bool
    conditions: Json

    @classmethod
    def of(cls, match: Json) -> _Match:
        path = match.get("path") or match.get("prefix") or "/"
        is_exact = "path" in match
        return cls(
            fields=match,
            key=json.dumps(match, sort_keys=True),
            segments=tuple((path if is_exact else path.rstrip("/")).split("/")[1:]),
            is_exact=is_exact,
            conditions={name: match[name] for name in match.keys() - {"path", "prefix"}},
        )

    def covers(self, other: _Match) -> bool:
        """Return whether this is certain to match every request that `other` matches."""
        if any(other.conditions.get(name) != value for name, value in self.conditions.items()):
            return False
        if self.is_exact:
            return other.is_exact and other.segments == self.segments
        return other.segments[: len(self.segments)] == self.segments

    def may_overlap(self, other: _Match) -> bool:
        """Return False only if no request can match both."""
        shorter, longer = (
            (self, other) if len(self.segments) <= len(other.segments) else (other, self)
        )
        if shorter.is_exact and len(shorter.segments) < len(longer.segments):
            return False
        # A route for GET never includes HEAD.
        methods, other_methods = self.conditions.get("methods"), other.conditions.get("methods")
        if methods and other_methods and set(methods).isdisjoint(other_methods):
            return False
        pairs = zip(shorter.segments, longer.segments, strict=False)
        return all(first == second or "{" in first + second for first, second in pairs)


@dataclass(frozen=True, slots=True)
class _WantedRoute:
    name: str
    match: _Match
    guards: Sequence[Json]


@dataclass(slots=True)
class _Merge:
    """The routes so far, in order of precedence, and the keys of their matches."""

    routes: list[Json] = field(default_factory=list)
    matched: set[str] = field(default_factory=set)
    added: dict[AddedGuard, None] = field(default_factory=dict)

    def append(self, route: Json) -> None:
        self.routes.append(route)
        self.matched.update(_Match.of(match).key for match in route.get("match", ()))

    def split(self, stored: Json, wanted: Sequence[_WantedRoute]) -> None:
        """Append a stored route, after a copy for each part of it that needs other guards."""
        match = _Match.of(stored["match"][0])
        parts = []
        rest = stored
        is_changed = False
        for route in wanted:
            if route.match.key in self.matched or not route.match.may_overlap(match):
                continue
            guarded = self._with_guards(rest, route)
            is_changed |= guarded is not rest
            if route.match.covers(match):
                rest = guarded
                break
            if match.covers(route.match):
                digest = sha256((stored["name"] + route.match.key).encode()).hexdigest()[:16]
                parts.append(guarded | {"name": f"guarded-{digest}", "match": [route.match.fields]})
            else:
                rest = guarded  # no match describes the overlap, so the guards cover more
        for part in (*parts, rest) if is_changed else (stored,):
            self.append(part)

    def _with_guards(self, stored: Json, wanted: _WantedRoute) -> Json:
        plugins = stored.get("plugins", [])
        missing = [guard for guard in wanted.guards if guard not in plugins]
        match = wanted.match.fields
        path = match.get("path") or match.get("regex") or match["prefix"]
        for (name,) in missing:
            text = f"the block on {path}" if name == "respond" else f"{name} on {path}"
            self.added[AddedGuard(wanted.name, text)] = None
        return stored | {"plugins": [*missing, *plugins]} if missing else stored


def with_wanted_guards(stored: Json, wanted: Json) -> tuple[Json, list[AddedGuard]]:
    """Return the stored rules with the guards that the wanted rules have for the same requests.

    Both documents must come from a controller. The second result lists the guards that were added.
    """
    wanted_routes = [*_wanted_routes(wanted)]
    merge = _Merge()
    for route in stored.get("routes", ()):
        upstream = stored["upstreams"].get(route["to"]) if isinstance(route.get("to"), str) else {}
        if "match" in route and "to" in route and "status" not in upstream:
            merge.split(route, wanted_routes)
        else:
            merge.append(route)  # it reaches no backend
    if not merge.added:
        return stored, []
    routes = [
        route | {"priority": MAX_PRIORITY - index} if "match" in route else route
        for index, route in enumerate(merge.routes)
    ]
    return stored | {"routes": routes}, [*merge.added]


def _wanted_routes(rules: Json) -> Iterator[_WantedRoute]:
    """Yield the routes in order of precedence, without those that an equal match shadows."""
    seen: set[str] = set()
    for route in rules.get("routes", ()):
        guards = [*filter(_refuses_requests, route.get("plugins", ()))]
        for match in map(_Match.of, route.get("match", ())):
            if match.key not in seen:
                seen.add(match.key)
                yield _WantedRoute(route["name"], match, guards)


def _refuses_requests(entry: Json) -> bool:
    """Return whether a plugin is a guard, other than a fixed answer such as to a preflight."""
    if "respond" in entry:
        return bool(entry["respond"]["status"] >= HTTPStatus.BAD_REQUEST)
    return is_guard(entry)
